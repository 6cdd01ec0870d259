"""Divides the tables of orders into shards: `orders_0`, `orders_1` and so on.

The last three digits of an order's number are those of its buyer. They are the same for all orders
of a purchase and for all purchases of a buyer, so `number % 1000 % shards` keeps these together.

The shards are partitions of one table, so statements do not name them. A statement reads all
partitions of a table unless it has a condition of this module for that table. SQLite has no
partitions and keeps one table.
"""

import os
from collections.abc import Sequence
from typing import Any

from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
    FromClause,
    SmallInteger,
    Table,
    and_,
    bindparam,
    event,
    text,
)

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import Invalid
from trypact_shop.runtime.persistence.database import MYSQL

SHARDS_VARIABLE = "TRYPACT_SHOP_SHARDS"
SHARDS = 2
SHARDS_MAX = 64
_BUYERS = 1_000


def shard_column() -> Column[int]:
    """Return the column with the buyer's digits; see `with_shard`."""
    return Column("buyer_digits", SmallInteger, primary_key=True, autoincrement=False)


def with_shard(row: dict[str, Any]) -> dict[str, Any]:
    """Return a new row of a sharded table with the buyer's digits of its order."""
    return row | {"buyer_digits": row["order_id"] % _BUYERS}


def in_shard(table: FromClause, number: Any) -> ColumnElement[bool]:
    """Return the condition for the shard of an order or a buyer, given as a number or parameter."""
    is_in_shard: ColumnElement[bool] = table.c.buyer_digits == number % _BUYERS
    return is_in_shard


def by_order(column: ColumnElement[Any], order_id: Any) -> ColumnElement[bool]:
    """Return the condition `column == order_id`, limited to the shard of that order."""
    return and_(column == order_id, in_shard(column.table, order_id))


def in_shard_of_batch(table: Table) -> ColumnElement[bool]:
    """Return the condition for the shard of one buyer's orders; see `batch_parameters`.

    Orders of several buyers are searched in all shards. With a list of digits, the database would
    search the index for each pair of an order and digits.
    """
    digits = bindparam("digits", type_=SmallInteger)
    return digits.is_(None) | (table.c.buyer_digits == digits)


def batch_parameters(order_ids: Sequence[int]) -> dict[str, Any]:
    """Return the parameter `order_ids`, and the parameter of `in_shard_of_batch`."""
    digits = {order_id % _BUYERS for order_id in order_ids}
    return {"order_ids": list(order_ids), "digits": digits.pop() if len(digits) == 1 else None}


def shard_count() -> int:
    """Return the number of shards of new databases, from the environment. Raises Invalid."""
    count = os.environ.get(SHARDS_VARIABLE) or str(SHARDS)
    if not (count.isascii() and count.isdigit()):
        raise Invalid(
            SHARDS_VARIABLE, f"must be a whole number from 1 to {SHARDS_MAX}, got {count!r}"
        )
    checks.whole(SHARDS_VARIABLE, int(count), 1, SHARDS_MAX)
    return int(count)


def divide(table: Table) -> None:
    """Create the table in shards."""
    table.dialect_options["postgresql"]["partition_by"] = "LIST (buyer_digits)"

    @event.listens_for(table, "before_create")
    def set_partitions(target: Table, connection: Connection, **_: Any) -> None:
        if connection.dialect.name in MYSQL:
            options = target.dialect_options[connection.dialect.name]
            options.update(partition_by="HASH (buyer_digits)", partitions=str(shard_count()))

    @event.listens_for(table, "after_create")
    def create_partitions(target: Table, connection: Connection, **_: Any) -> None:
        if connection.dialect.name != "postgresql":
            return
        count = shard_count()
        for shard in range(count):
            digits = ", ".join(map(str, range(shard, _BUYERS, count)))
            partition = f"CREATE TABLE {target.name}_{shard} PARTITION OF {target.name}"
            connection.execute(text(f"{partition} FOR VALUES IN ({digits})"))
