"""Events: the changes of an order's status, for the consumers of a message broker.

An event is written into the table `order_event` in the local transaction of the change. Its key is
the number of the payment order, so the relay publishes the events of an order one after another.
Without a message broker, events are only logged: a row costs 3 % of the CPU time of an order.
"""

import logging
import os
from collections.abc import Iterator, Sequence
from typing import Any

from sqlalchemy import Connection
from trypact import derived_id
from trypact.outbox import Message

from trypact_shop.contracts import events
from trypact_shop.contracts.events import Event
from trypact_shop.participants.order.storage.tables import Status, Visible, order_event
from trypact_shop.runtime.process.endpoints import EVENTS_VARIABLE

logger = logging.getLogger(__name__)

# The topics for new statuses of a payment order (level 1) and of a shop's order (level 2).
_TOPICS = {
    (1, Status.CREATED): events.CREATED,
    (1, Status.CANCELLED): events.CANCELLED,
    (2, Status.SHIPPED): events.SHIPPED,
    (2, Status.RECEIVED): events.RECEIVED,
    (2, Status.COMPLETED): events.COMPLETED,
}
_UNPAID = (None, Status.CREATED)
# The payment can also deliver the goods; see `deliveries.py`.
_PAID = (Status.PAID, Status.SHIPPED, Status.RECEIVED)


def message(topic: str, event: Event, message_id: str = "") -> Message:
    """Return the message to publish."""
    return Message(topic, event, key=str(event.order_id), group="order", id=message_id)


def write(connection: Connection, messages: Sequence[Message]) -> None:
    """Write events into the outbox, or into the log if no message broker is configured."""
    if os.environ.get(EVENTS_VARIABLE):
        order_event.add_many(connection, messages)
    else:
        for each in messages:
            logger.info("%s %s", each.topic, each.payload.decode())


def of_change(old: Any, new: Any, xid: str) -> Iterator[Message]:
    """Return the events for a change of an order, given by its rows before and after."""
    if topic := _topic(old, new):
        # Orders are created in batches, where the outbox cannot derive an id from a single call.
        is_new = _status(old) is None
        message_id = derived_id("created", xid, str(new.order_id)) if is_new else ""
        yield message(topic, _event(new, sum(_amounts(new))), message_id)
    refunded_cents = new.refunded_cents - old.refunded_cents
    if new.level == 1 and refunded_cents:
        yield message(events.REFUNDED, _event(new, refunded_cents))


def _topic(old: Any, new: Any) -> str | None:
    before, after = _status(old), _status(new)
    if new.level == 1 and before in _UNPAID and after in _PAID:
        return events.PAID
    if before != after:
        return None if after is None else _TOPICS.get((new.level, after))
    is_repriced = after == Status.CREATED and _amounts(old) != _amounts(new)
    return events.REPRICED if is_repriced else None


def _amounts(order: Any) -> tuple[int, int]:
    """Return the price after all discounts and the shipping fee, in cents."""
    return order.cost_cents, order.ship_expense_cents


def _status(order: Any) -> Status | None:
    """Return the status, or None for an order whose creation was not confirmed."""
    return None if order.visible == Visible.INITIAL else Status(order.status)


def _event(order: Any, amount_cents: int) -> Event:
    shop_order_id = order.order_id if order.level == 2 else 0
    return Event(order.payment_order_id, order.buyer_user_id, shop_order_id, amount_cents)
