"""Changing an unpaid order: a new order is placed first, and the old one is withdrawn last.

While both exist, the new order's column `replaces` names the old one, and its page stays hidden.
"""

from fastapi import HTTPException
from service import client, sql
from sqlalchemy import Connection
from trypact import Refuse, errors


def borrow(db: Connection, old_xid: str, item: str, pieces: int) -> int:
    """Return how many pieces the old order already holds for the new one."""
    old = sql(db, "SELECT * FROM orders WHERE xid = :xid FOR UPDATE", xid=old_xid).first()
    if old is None or old.state != "unpaid":
        raise Refuse("not_unpaid")
    if old.replaces or sql(db, "SELECT 1 FROM orders WHERE replaces = :xid", xid=old_xid).first():
        raise Refuse("change_in_progress")
    return min(int(old.pieces), pieces) if old.item == item else 0


def withdraw_old(old_xid: str, new_xid: str) -> None:
    """End one of the two orders. The coordinator decides the race with the old order's payment."""
    try:
        client.cancel(old_xid, "changed")
    except errors.AlreadyConfirmed:
        client.cancel(new_xid, "the old order was authorized first")
        raise HTTPException(409, "not_unpaid") from None


def hand_over(db: Connection, old_xid: str) -> int:
    """Let the successor of a cancelled order keep its borrowed pieces, and return their number."""
    select = "SELECT borrowed FROM orders WHERE replaces = :xid FOR UPDATE"
    borrowed: int = sql(db, select, xid=old_xid).scalar() or 0
    sql(db, "UPDATE orders SET replaces = NULL, borrowed = 0 WHERE replaces = :xid", xid=old_xid)
    return borrowed
