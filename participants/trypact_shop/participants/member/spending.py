"""Sums what each buyer has spent, from the events of orders at the message broker.

An event that is added twice would falsify the sum, so the inbox discards duplicates. The two topics
may overtake each other, which does not change a sum.
"""

from sqlalchemy import Connection, func, select, update
from trypact.outbox import Message

from trypact_shop.contracts import topics
from trypact_shop.contracts.events import Event
from trypact_shop.participants.member.tables import spending
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.v1 import member_pb2


def add_event(message: Message, connection: Connection) -> None:
    """Add a paid order, or subtract a refund."""
    event = message.read(Event)
    is_paid = message.topic == topics.ORDER_PAID
    cents = event.amount_cents if is_paid else -event.amount_cents
    insert_all(connection, spending, [{"user_id": event.buyer_user_id}], skip_existing=True)
    connection.execute(
        update(spending)
        .where(spending.c.user_id == event.buyer_user_id)
        .values(
            paid_orders=spending.c.paid_orders + int(is_paid),
            spent_cents=spending.c.spent_cents + cents,
        )
    )


def of_user(connection: Connection, user_id: int) -> member_pb2.GetSpendingResponse:
    """Return the sums of a user, or for 0 those of all users."""
    query = select(func.sum(spending.c.paid_orders), func.sum(spending.c.spent_cents))
    if user_id:
        query = query.where(spending.c.user_id == user_id)
    orders, cents = connection.execute(query).one()
    return member_pb2.GetSpendingResponse(paid_orders=int(orders or 0), spent_cents=int(cents or 0))
