"""Cancels the timers that no longer matter.

A change writes the request into the outbox, so a failure to cancel neither fails nor delays it. A
timer can fire before its cancellation, so each handler of a timer still checks its order.
"""

from sqlalchemy import Connection, select
from trypact.outbox import Message

from trypact_shop.participants.order.storage.tables import order_operate_log, outbox


def cancel(connection: Connection, xid: str, branch_id: str = "timer", key: str = "") -> None:
    """Request the cancellation of a timer; after its start, if that message has the same `key`."""
    timer = {"xid": xid, "branch_id": branch_id}
    outbox.add(connection, Message("order.cancel_timer", timer, key=key))


def cancel_of_operation(connection: Connection, shop_order_id: int, operation: str) -> None:
    """Cancel the timer that the last "ship" or "receive" of a shop's order has started."""
    log = order_operate_log.c
    query = select(log.xid).where(log.order_id == shop_order_id, log.operate_type == operation)
    if xid := connection.scalar(query.order_by(log.id.desc()).limit(1)):
        cancel(connection, xid)
