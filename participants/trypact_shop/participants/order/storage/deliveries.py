"""The effects of payment, shipment and receipt for each kind of delivery.

| delivery | paid | shipped | received |
| --- | --- | --- | --- |
| parcel | | by a parcel | the buyer confirms it, or a timer |
| direct | delivered by an action | | with the payment |
| code | the order has a code | | with the payment |
| voucher | the order has a code | with the payment | the seller redeems the code |
| booking | | the seller accepts it; the order has a code | the buyer checks in with the code |
"""

import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, insert, select, update
from trypact import Call, forbid_replay
from trypact.outbox import Message

from trypact_shop.contracts.business import Delivery
from trypact_shop.contracts.validation import ID_MAX
from trypact_shop.participants.order.storage.marks import expire_time, lock
from trypact_shop.participants.order.storage.shards import by_order, with_shard
from trypact_shop.participants.order.storage.tables import Status, order_ship, orders, outbox

_SECRET_CHARACTERS = 8
# Without characters that look alike.
_ALPHABET = "ABCDEFGHJKLMNPQRSTUVWXYZ23456789"


@dataclass(frozen=True, slots=True)
class Rules:
    """The status after the payment, and the statuses in which goods can be refunded.

    A refund in a later status needs a return of the goods.
    """

    paid: Status
    refundable: frozenset[Status]


RULES = {
    Delivery.PARCEL: Rules(Status.PAID, frozenset({Status.PAID})),
    Delivery.DIRECT: Rules(Status.RECEIVED, frozenset({Status.RECEIVED})),
    Delivery.CODE: Rules(Status.RECEIVED, frozenset()),
    Delivery.VOUCHER: Rules(Status.SHIPPED, frozenset({Status.SHIPPED})),
    Delivery.BOOKING: Rules(Status.PAID, frozenset({Status.PAID, Status.SHIPPED})),
}


def complete_payment(connection: Connection, call: Call[Any]) -> None:
    """Deliver goods that need no shipment, and start the period in which they are refunded."""
    order_id, delivery = call.request.order_id, call.request.delivery
    if delivery in (Delivery.CODE, Delivery.VOUCHER):
        query = select(orders.c.order_id).where(
            by_order(orders.c.payment_order_id, order_id), orders.c.level == 2
        )
        issue_codes(connection, connection.scalars(query).all())
    if RULES[delivery].paid is Status.RECEIVED:
        timer = Message(
            "order.settle_timer",
            {"order_id": order_id},
            key=str(order_id),
            id=call.derived_id("settle"),
        )
        outbox.add(connection, timer)


def record_settle_timer(connection: Connection, order_id: int, seconds: float) -> None:
    """Record when the shops' orders of a payment order are settled, unless that is recorded."""
    lock(connection, order_id)
    connection.execute(
        update(orders)
        .where(by_order(orders.c.payment_order_id, order_id), orders.c.level > 1)
        .where(orders.c.status == Status.RECEIVED, orders.c.expire_time == 0)
        .values(expire_time=expire_time(seconds))
    )


def issue_codes(connection: Connection, shop_order_ids: Iterable[int]) -> None:
    """Give each of these shops' orders a code."""
    rows = (
        {"order_id": order_id, "express_company": "", "parcel_number": "", "code": _code(order_id)}
        for order_id in shop_order_ids
    )
    connection.execute(insert(order_ship), [with_shard(row) for row in rows])


def _code(shop_order_id: int) -> str:
    """Return a code that starts with the number of its order and cannot be guessed."""
    forbid_replay("draws a code that the buyer may have received")
    secret = "".join(secrets.choice(_ALPHABET) for _ in range(_SECRET_CHARACTERS))
    return f"{shop_order_id}-{secret}"


def order_of(code: str) -> int:
    """Return the shop's order that a code belongs to; 0 for a malformed code."""
    number, separator, _ = code.partition("-")
    is_number = separator and number.isascii() and number.isdecimal()
    return int(number) if is_number and int(number) <= ID_MAX else 0
