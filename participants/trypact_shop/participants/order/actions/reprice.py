"""The action `order.reprice`: Try marks the payment order, and Confirm writes the new prices."""

from dataclasses import fields
from typing import Any

from sqlalchemy import Connection, bindparam, update
from trypact import Call

from trypact_shop.contracts.order import OrderPrice, RepriceRequest
from trypact_shop.participants.order.storage import queries, snapshots
from trypact_shop.participants.order.storage.marks import (
    ONLY_THIS,
    check_version,
    illegal,
    lock,
    logged,
    mark,
    settle,
    settling,
    with_version,
)
from trypact_shop.participants.order.storage.shards import by_order
from trypact_shop.participants.order.storage.tables import Status, StatusEx, orders
from trypact_shop.runtime.persistence.database import must_change
from trypact_shop.v1.order_pb2 import Order

_MARKED = {"status_ex": StatusEx.REPRICING}
_RELEASE = settling(_MARKED, {"status_ex": StatusEx.NONE}, ONLY_THIS)
_COLUMNS = [each.name for each in fields(OrderPrice) if each.name != "order_id"]
_RECORD = (
    update(orders)
    .where(ONLY_THIS, orders.c.status_ex == bindparam("mark"))
    .values(
        with_version({name: bindparam(f"new_{name}") for name in _COLUMNS})
        | {"status_ex": StatusEx.NONE}
    )
)


class Reprice:
    """Try marks an unpaid order; Confirm changes the prices of all levels."""

    def try_(self, call: Call[RepriceRequest], connection: Connection) -> None:
        """Mark the order; refuse if it is paid or has changed since the prices were calculated."""
        order = lock(connection, call.request.order_id)
        if order.status != Status.CREATED:
            raise illegal("reprice", order)
        check_version(order, call.request.version)
        mark(connection, by_order(orders.c.order_id, order.order_id), _MARKED)

    def confirm(self, call: Call[RepriceRequest], connection: Connection) -> None:
        """Write the prices."""
        order_id, prices = call.request.order_id, call.request.prices
        with logged(connection, "reprice", order_id, call.xid, call.request.actor):
            changed = connection.execute(_RECORD, [_row(order_id, price) for price in prices])
            must_change(changed, len(prices), f"order {order_id}")
        (repriced,) = queries.get_orders(connection, [order_id])
        if isinstance(repriced, Order):
            snapshots.write(connection, [repriced])

    def cancel(self, call: Call[RepriceRequest], connection: Connection) -> None:
        """Remove the mark."""
        order_id, actor = call.request.order_id, call.request.actor
        settle(connection, "reprice", order_id, call.xid, actor, _RELEASE, expected=1)


def _row(payment_order_id: int, price: OrderPrice) -> dict[str, Any]:
    """Return the parameters of `_RECORD`. Only the payment order is marked."""
    is_payment_order = price.order_id == payment_order_id
    mark = StatusEx.REPRICING if is_payment_order else StatusEx.NONE
    values = {f"new_{name}": getattr(price, name) for name in _COLUMNS}
    return {"this": price.order_id, "mark": mark} | values
