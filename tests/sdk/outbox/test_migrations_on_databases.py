"""Upgrades of the tables that an earlier version has created."""

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Column, Index, MetaData, String, Table, inspect, text
from trypact.inbox import Inbox, inbox_table
from trypact.outbox import Message, Outbox, outbox_table

from tests.support.outbox import OutboxDatabase

pytestmark = pytest.mark.long

MAKERS: list[tuple[Callable[[MetaData], Table], Callable[[Table], Any]]] = [
    (outbox_table, lambda table: Outbox(table=table)),
    (inbox_table, lambda table: Inbox("shipping", table=table)),
]


@pytest.mark.parametrize(("table_of", "owner_of"), MAKERS, ids=["outbox", "inbox"])
def test_create_tables_adds_missing_columns_and_indexes(
    shop: OutboxDatabase, table_of: Callable[[MetaData], Table], owner_of: Callable[[Table], Any]
) -> None:
    # The current table plays the earlier version; the later one has an invented column.
    earlier, later = table_of(MetaData()), table_of(MetaData())
    later.append_column(Column("shard", String(16), nullable=False, server_default="none"))
    Index(f"{later.name}_shard", later.c.shard)
    for table in (earlier, later, later):
        with shop.engine.begin() as connection:
            owner_of(table).create_tables(connection)

    seen = inspect(shop.engine)
    assert "shard" in {column["name"] for column in seen.get_columns(later.name)}
    assert f"{later.name}_shard" in {index["name"] for index in seen.get_indexes(later.name)}


async def test_messages_written_before_an_upgrade_are_published(shop: OutboxDatabase) -> None:
    later = outbox_table(MetaData())
    later.append_column(Column("shard", String(16), nullable=False, server_default="none"))
    with shop.engine.begin() as connection:
        shop.outbox.add(connection, Message("order.paid"))
    with shop.engine.begin() as connection:
        Outbox(table=later).create_tables(connection)
        assert connection.execute(text("SELECT shard FROM trypact_outbox")).scalar_one() == "none"
    await shop.relay().drain()
    assert [message.topic for (message,) in shop.publisher.batches] == ["order.paid"]
