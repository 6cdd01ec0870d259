"""Delayed messages. They request flows, which the relay of the outbox runs."""

from sqlalchemy import Connection, update
from trypact import Call
from trypact.outbox import Message

from trypact_shop.contracts.order import ExpireRequest, ReceiveRequest, ReturnDueRequest
from trypact_shop.participants.order.actions.shop_order import shop_order_of
from trypact_shop.participants.order.storage import returns
from trypact_shop.participants.order.storage.marks import lock
from trypact_shop.participants.order.storage.shards import by_order
from trypact_shop.participants.order.storage.tables import Reverse, Status, orders, outbox


def expire(call: Call[ExpireRequest], connection: Connection) -> None:
    """Request the cancellation of an order that is not paid in time."""
    order = lock(connection, call.request.order_id)
    if order.status == Status.CREATED:
        request = {"order_id": order.order_id, "reason": "not paid in time"}
        outbox.add(connection, Message("order.cancel", request, key=str(order.order_id)))


def receive_due(call: Call[ReceiveRequest], connection: Connection) -> None:
    """Request the receipt of a shop's order whose buyer has not confirmed it in time."""
    request = call.request
    lock(connection, request.order_id)
    shop_order = shop_order_of(connection, request.order_id, request.shop_order_id)
    if shop_order.status == Status.SHIPPED:
        receive = {"shop_order_id": shop_order.order_id}
        outbox.add(connection, Message("order.receive", receive, key=str(shop_order.order_id)))


def settle_due(call: Call[ReceiveRequest], connection: Connection) -> None:
    """Request the settlement of a received order; an open return delays it until its end."""
    request = call.request
    lock(connection, request.order_id)
    shop_order = shop_order_of(connection, request.order_id, request.shop_order_id)
    if shop_order.status != Status.RECEIVED:
        return
    this = by_order(orders.c.order_id, shop_order.order_id)
    connection.execute(update(orders).where(this).values(is_settle_due=True))
    if shop_order.reverse_status not in (Reverse.OPEN, Reverse.REFUNDING):
        returns.request_settlement(connection, shop_order.order_id)


def return_due(call: Call[ReturnDueRequest], connection: Connection) -> None:
    """Continue a return whose buyer or seller has not answered in time."""
    returns.continue_overdue(connection, call.request.return_id, call.request.version)
