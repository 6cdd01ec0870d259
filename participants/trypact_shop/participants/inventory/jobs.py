"""Releases reserved stock whose order is cancelled or missing.

Normally the transactions of an order release its stock. This job finds stock that was locked by
hand, or whose order was deleted from a restored database. The order service decides whether
the stock is released.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

from grpc.aio import Channel
from sqlalchemy import Engine, select

from trypact_shop.clock import now_us
from trypact_shop.participants.inventory.tables import stock_work_detail
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.runtime.process.jobs import logging_errors
from trypact_shop.v1 import order_pb2, order_pb2_grpc

logger = logging.getLogger(__name__)

# Unpaid orders are cancelled before that.
CHECK_STOCK_AFTER_S = 3_000
# The time between two checks in seconds.
INTERVAL_S = 600.0
_TIMEOUT_S = 60.0

# Releases the stock of an order, and returns whether it was released. Raises AioRpcError.
Release = Callable[[int], Awaitable[bool]]


async def check_stock(engine: Engine, release: Release, check_after_s: int) -> None:
    """Call `release_cancelled` at each interval."""
    while True:
        await asyncio.sleep(min(INTERVAL_S, check_after_s))
        locked_before = datetime.fromtimestamp(now_us() / 1e6 - check_after_s, UTC)
        with logging_errors("the stock check"):
            await release_cancelled(engine, release, locked_before)


async def release_cancelled(engine: Engine, release: Release, locked_before: datetime) -> list[int]:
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
    locked = await in_thread(engine, lambda connection: connection.scalars(query).all())
    released = []
    for order_id in locked:
        if await release(order_id):
            logger.warning("the stock of the cancelled or missing order %d was released", order_id)
            released.append(order_id)
    return released


def release_by(orders: Channel) -> Release:
    """Return a function that calls the order service."""
    stub = order_pb2_grpc.OrderServiceStub(orders)

    async def release(order_id: int) -> bool:
        request = order_pb2.ReleaseStockRequest(order_id=order_id)
        return bool((await stub.ReleaseStock(request, timeout=_TIMEOUT_S)).released)

    return release
