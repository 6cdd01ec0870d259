"""Releases reserved stock whose order is cancelled or missing.

Normally the transactions of an order release its stock. This job finds stock that was locked by
hand, or whose order was deleted from a restored database.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta

import grpc
import trypact
from grpc.aio import AioRpcError, Channel
from sqlalchemy import Engine, select
from sqlalchemy.exc import SQLAlchemyError
from trypact.clock import now_us

from trypact_shop.flows.release import Release
from trypact_shop.inventory.tables import stock_work_detail
from trypact_shop.v1 import order_pb2, order_pb2_grpc

logger = logging.getLogger(__name__)

# Unpaid orders are cancelled before that.
CHECK_STOCK_AFTER_S = 3_000
# The time between two checks in seconds.
INTERVAL_S = 600.0
_TIMEOUT_S = 5.0

# Returns whether an order is cancelled or missing. Raises AioRpcError.
IsCancelled = Callable[[int], Awaitable[bool]]


async def check_stock(
    engine: Engine, client: trypact.Client, is_cancelled: IsCancelled, check_after_s: int
) -> None:
    """Call `release_cancelled` at each interval."""
    while True:
        await asyncio.sleep(min(INTERVAL_S, check_after_s))
        locked_before = datetime.fromtimestamp(now_us() / 1e6, UTC) - timedelta(
            seconds=check_after_s
        )
        try:
            await release_cancelled(engine, client, is_cancelled, locked_before)
        except (SQLAlchemyError, AioRpcError, trypact.TrypactError) as error:
            logger.warning("the check of the stock is repeated later: %s", error)


async def release_cancelled(
    engine: Engine, client: trypact.Client, is_cancelled: IsCancelled, locked_before: datetime
) -> list[int]:
    """Release the stock of cancelled and missing orders; return these orders.

    Stock of an undecided transaction is "reserved", not "locked", and stays so. The release has no
    effect if a late cancellation is first.
    """
    query = (
        select(stock_work_detail.c.order_id)
        .distinct()
        .where(stock_work_detail.c.state == "locked")
        .where(stock_work_detail.c.update_time < locked_before)
    )

    def find() -> list[int]:
        with engine.connect() as connection:
            return list(connection.scalars(query))

    released = []
    for order_id in await asyncio.to_thread(find):
        if await is_cancelled(order_id):
            logger.warning("the stock of order %d is released: it is cancelled", order_id)
            # The inventory does not store the buyer.
            await Release(order_id, buyer_user_id=0).run(client)
            released.append(order_id)
    return released


def cancelled_orders(orders: Channel) -> IsCancelled:
    """Return a function that calls the order service."""
    stub = order_pb2_grpc.OrderServiceStub(orders)

    async def is_cancelled(order_id: int) -> bool:
        request = order_pb2.GetOrderRequest(order_id=order_id)
        try:
            order = (await stub.GetOrder(request, timeout=_TIMEOUT_S)).order
        except AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                return True
            raise
        return order.status == order_pb2.ORDER_STATUS_CANCELLED

    return is_cancelled
