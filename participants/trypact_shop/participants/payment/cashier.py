"""Opens a payment for the open amount of an order at a gateway."""

from typing import Any

import grpc
from sqlalchemy import Engine, Row
from sqlalchemy.exc import IntegrityError

from trypact_shop.clock import now_us
from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import NotAnswering, NotFound, PreconditionFailed
from trypact_shop.participants.payment import payments
from trypact_shop.participants.payment.gateways import Gateways, Page, choose
from trypact_shop.runtime.persistence.database import in_thread
from trypact_shop.v1 import order_pb2, order_pb2_grpc

_TIMEOUT_S = 5.0


def now_s() -> int:
    """Return seconds since 1970."""
    return now_us() // 1_000_000


class Cashier:
    """Opens payments.

    Args:
        engine: of the payment participant's database.
        orders: the order service.
        gateways: by their names.
    """

    def __init__(self, engine: Engine, orders: grpc.aio.Channel, gateways: Gateways) -> None:
        self._engine = engine
        self._gateways = gateways
        self._orders = order_pb2_grpc.OrderServiceStub(orders)

    async def open(
        self, order_id: int, gateway: str = "", only_trade: str = ""
    ) -> tuple[Row[Any], Page]:
        """Return the open payment of an order, and its page; create it if there is none.

        With the number `only_trade`, no other payment is returned or created. Raises Invalid,
        NotFound, PreconditionFailed or NotAnswering.
        """
        name = choose(self._gateways, gateway)
        order = await self._unpaid_order(order_id)
        arguments = (payments.open_payment, order, name, now_s(), only_trade)
        try:
            row = await in_thread(self._engine, *arguments)
        except IntegrityError:
            # A concurrent request has created it.
            row = await in_thread(self._engine, *arguments)
        subject = f"Order {order_id}"
        page = await self._gateways[name].page(row.out_trade_no, row.amount_cents, subject)
        return row, page

    async def _unpaid_order(self, order_id: int) -> order_pb2.Order:
        checks.identity("order_id", order_id)
        request = order_pb2.GetOrderRequest(order_id=order_id)
        try:
            order = (await self._orders.GetOrder(request, timeout=_TIMEOUT_S)).order
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                raise NotFound(error.details() or f"there is no order {order_id}") from None
            raise NotAnswering(f"order does not respond: {error.details()}") from None
        if order.status != order_pb2.ORDER_STATUS_CREATED:
            status = order_pb2.OrderStatus.Name(order.status).removeprefix("ORDER_STATUS_")
            raise PreconditionFailed.in_status("order", order_id, status, "it must be CREATED")
        if order.change:
            raise PreconditionFailed(f"order {order_id} is being cancelled")
        return order
