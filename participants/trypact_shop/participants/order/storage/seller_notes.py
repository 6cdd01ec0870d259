"""Notes of a seller about an order of its shop: a comment, tags, and a number in another system.

Buyers do not see them.
"""

from typing import Any

from sqlalchemy import Connection, and_, select, update

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid, NotFound
from trypact_shop.participants.order.storage.marks import logged
from trypact_shop.participants.order.storage.shards import by_order
from trypact_shop.participants.order.storage.tables import orders
from trypact_shop.runtime.calls.callers import Caller
from trypact_shop.v1 import order_pb2

TAGS_MAX = 10
_TAG_CHARACTERS_MAX = 32
_SEPARATOR = ","


def save(connection: Connection, request: order_pb2.SetSellerNotesRequest, caller: Caller) -> None:
    """Replace the notes about a shop's order. Raises Invalid, NotFound or Forbidden."""
    notes = request.notes
    checks.text("notes.comment", notes.comment, least=0)
    checks.text("notes.external_id", notes.external_id, least=0, most=128)
    checks.whole("notes.tags (count)", len(notes.tags), 0, TAGS_MAX)
    for tag in notes.tags:
        checks.text("notes.tags", tag, most=_TAG_CHARACTERS_MAX)
        if _SEPARATOR in tag:
            raise Invalid("notes.tags", f"must not contain a comma, got {tag!r}")
    order_id = request.shop_order_id
    this = and_(by_order(orders.c.order_id, order_id), orders.c.level == 2)
    # Without the lock, the log would repeat a concurrent change of the status and its event.
    shop_id = connection.scalar(select(orders.c.seller_shop_id).where(this).with_for_update())
    if shop_id is None:
        raise NotFound(f"there is no shop order {order_id}")
    caller.check_shop(shop_id, f"order {order_id}")
    values = {
        "seller_comment": notes.comment,
        "tags": _SEPARATOR.join(notes.tags),
        "external_id": notes.external_id,
    }
    # No global transaction changes the notes.
    with logged(connection, "note", order_id, xid="", actor=caller.actor):
        connection.execute(update(orders).where(this).values(values))


def notes_of(row: Any) -> order_pb2.SellerNotes | None:
    """Return the notes of a row of `orders`, if it has any."""
    if not (row.seller_comment or row.tags or row.external_id):
        return None
    return order_pb2.SellerNotes(
        comment=row.seller_comment,
        tags=row.tags.split(_SEPARATOR) if row.tags else [],
        external_id=row.external_id,
    )
