"""Snapshots of orders: goods, discounts and prices as the buyer saw them.

The first one is written with the order, and another one with each new price. Goods and coupons can
change later, so a dispute needs them. Each snapshot is a compressed `Order` message.
"""

import hashlib
import zlib
from collections.abc import Sequence
from typing import Any

from sqlalchemy import Connection, insert, select

from trypact_shop.contracts.errors import PreconditionFailed
from trypact_shop.participants.order.storage.tables import order_snapshot
from trypact_shop.runtime.persistence.database import time_s
from trypact_shop.v1 import order_pb2


def write(connection: Connection, orders: Sequence[order_pb2.Order]) -> None:
    """Write a snapshot of the current version of each payment order."""
    rows = []
    for order in orders:
        content = order.SerializeToString()
        key = {"order_id": order.order_id, "version": order.version}
        rows.append(key | {"detail": zlib.compress(content), "md5": _md5(content)})
    connection.execute(insert(order_snapshot), rows)


def read(connection: Connection, order_id: int) -> list[order_pb2.OrderSnapshot]:
    """Return the snapshots of a payment order, oldest first.

    Raises PreconditionFailed if one was changed in the database.
    """
    query = select(order_snapshot).where(order_snapshot.c.order_id == order_id)
    rows = connection.execute(query.order_by(order_snapshot.c.version))
    return [
        order_pb2.OrderSnapshot(
            version=row.version,
            time_s=time_s(row.create_time),
            md5=row.md5,
            order=order_pb2.Order.FromString(_content(row)),
        )
        for row in rows
    ]


def _content(row: Any) -> bytes:
    """Return the message of a row. Raises PreconditionFailed if it does not match its hash."""
    try:
        content = zlib.decompress(row.detail)
    except zlib.error:
        content = b""
    if _md5(content) != row.md5:
        raise PreconditionFailed(f"the snapshot {row.version} of order {row.order_id} is damaged")
    return content


def _md5(content: bytes) -> str:
    return hashlib.md5(content, usedforsecurity=False).hexdigest()
