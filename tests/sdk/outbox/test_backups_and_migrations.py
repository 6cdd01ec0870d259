"""Relay and consumer beside the long snapshot of a backup, and the table lock of a migration."""

import asyncio
import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Table, text
from trypact._database import time_limits
from trypact.errors import FenceUnavailable
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Delivered, Failed, Message, State
from trypact.outbox import _scan_cursor as scan_cursor

from tests.sdk.outbox.statements import execute, on_servers, pages_read
from tests.support.inbox import Delivery, row_of, ship
from tests.support.outbox import OutboxDatabase

pytestmark = pytest.mark.long

on_postgresql = pytest.mark.parametrize("shop", ["postgresql"], indirect=True)

ROWS = 20_000
_NUMBERS = {
    "postgresql": "generate_series(1, {0}) AS numbers (n)",
    "mysql": "JSON_TABLE(CONCAT('[0', REPEAT(',0', {0} - 1), ']'), '$[*]'"
    " COLUMNS (n FOR ORDINALITY)) AS numbers",
}


@pytest.fixture(autouse=True)
def one_search_from_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan_cursor, "PAUSE_FACTOR", math.inf)
    monkeypatch.setattr(scan_cursor, "PAUSE_MAX_S", math.inf)


def add_messages(shop: OutboxDatabase, count: int) -> None:
    execute(
        shop,
        "INSERT INTO trypact_outbox (kind, id, topic, tag, message_key, group_name, payload, state,"
        " attempts, failures, last_error, claim_id, created_at, updated_at, due_at)"
        " SELECT 'message', n, 'old', '', n, '', '', 'NEW', 0, 0, '', '', n, n, 0"
        f" FROM {_NUMBERS[shop.engine.name].format(count)}",
    )


@contextmanager
def backup(shop: OutboxDatabase) -> Iterator[None]:
    with shop.engine.connect() as connection:
        connection.execution_options(isolation_level="REPEATABLE READ")
        connection.execute(text("SELECT count(*) FROM orders"))
        yield


@pytest.mark.soak
@on_postgresql
async def test_relay_polls_few_pages_while_a_backup_keeps_old_rows(shop: OutboxDatabase) -> None:
    with backup(shop):
        add_messages(shop, ROWS)
        execute(
            shop,
            "UPDATE trypact_outbox SET state = 'SENT', due_at = seq",
            "UPDATE trypact_outbox SET state = 'DELIVERED', due_at = NULL",
        )
        relay = shop.relay()
        first = await pages_read(shop, relay.publish_batch())
        idle = await pages_read(shop, relay.publish_batch())
        shop.order("order.paid")
        busy = await pages_read(shop, relay.publish_batch())

    assert max(idle, busy) < first / 5
    assert shop.state("order.paid") is State.DELIVERED


@pytest.mark.soak
@on_postgresql
@pytest.mark.parametrize("table", ["outbox", "inbox"])
async def test_purge_reads_few_pages_while_a_backup_keeps_deleted_rows(
    shop: OutboxDatabase, inbox: Inbox, table: str
) -> None:
    relay, consumer = shop.relay(retention=1), Consumer(shop.engine, inbox, ship)
    shop.pass_time(100 * 86_400)

    async def purge() -> None:
        consumer._purge_at = 0
        await (relay if table == "outbox" else consumer)._purge()

    with backup(shop):
        if table == "outbox":
            add_messages(shop, ROWS)
            execute(shop, "UPDATE trypact_outbox SET state = 'DELIVERED', due_at = NULL")
        else:
            numbers = _NUMBERS[shop.engine.name].format(ROWS)
            row = "'shipping', n, '', 'DONE', 1, '', n, n"
            columns = ", ".join(column.name for column in inbox.table.c[:8])
            execute(shop, f"INSERT INTO trypact_inbox ({columns}) SELECT {row} FROM {numbers}")
        execute(shop, f"DELETE FROM trypact_{table}")
        first, later = await pages_read(shop, purge()), await pages_read(shop, purge())

    assert later < first / 5


@on_servers
async def test_relay_keeps_the_order_of_a_key_when_its_first_message_commits_late(
    shop: OutboxDatabase,
) -> None:
    relay = shop.relay(batch_size=1_000)
    with shop.engine.begin() as slow:
        shop.outbox.add(slow, Message("first", key="order"))
        add_messages(shop, 1_100)
        execute(shop, "UPDATE trypact_outbox SET due_at = NULL WHERE seq > 1 AND topic = 'old'")
        assert await relay.publish_batch() == []
    shop.order("second", key="order")

    assert await relay.publish_batch() == []
    relay._polls.clear()
    assert await relay.publish_batch() + await relay.publish_batch() == [Delivered()] * 2
    assert shop.publisher.topics == ["first", "second"]


@on_servers
async def test_relay_retries_an_old_message_without_a_search_from_the_start(
    shop: OutboxDatabase,
) -> None:
    relay, shop.publisher.result = shop.relay(), lambda message: Failed("no queue")
    shop.order("failing")
    await relay.publish_batch()
    add_messages(shop, 1_100)
    execute(shop, "UPDATE trypact_outbox SET due_at = NULL WHERE seq > 1 AND topic = 'old'")
    shop.publisher.result = lambda message: Delivered()
    shop.order("new")
    await relay.publish_batch()

    shop.pass_time(60)
    await relay.publish_batch()

    assert shop.publisher.topics == ["failing", "new", "failing"]


@on_postgresql
async def test_running_relay_finds_a_message_that_commits_late(
    shop: OutboxDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_cursor, "PAUSE_MAX_S", 0.2)
    with shop.engine.connect() as slow:
        shop.outbox.add(slow, Message("late"))
        add_messages(shop, 1_100)
        execute(shop, "UPDATE trypact_outbox SET state = 'SKIPPED', due_at = NULL")
        shop.order("early")
        async with shop.relay(poll_interval=0.05):
            await shop.publisher.wait_batches(1)
            slow.commit()
            await shop.publisher.wait_batches(2)

    assert shop.publisher.topics == ["early", "late"]


@contextmanager
def migration(shop: OutboxDatabase, table: Table) -> Iterator[None]:
    is_mysql = shop.engine.name == "mysql"
    with shop.engine.connect() as connection, pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_limits, "DEADLINE_MIN_MS", 800)
        connection.exec_driver_sql(f"LOCK TABLE {table.name}{' WRITE' * is_mysql}")
        try:
            yield
        finally:
            connection.invalidate()


@pytest.mark.soak
@on_servers
async def test_relay_stops_waiting_for_a_lock_on_its_whole_table(shop: OutboxDatabase) -> None:
    shop.order("order.paid")
    with migration(shop, shop.outbox.table), pytest.raises(FenceUnavailable):
        await shop.relay().drain()

    assert await shop.relay().drain() == 1


@pytest.mark.soak
@on_servers
async def test_consumer_keeps_its_message_while_its_whole_table_is_locked(
    shop: OutboxDatabase, inbox: Inbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    delivery, warned = Delivery(), asyncio.Event()
    monkeypatch.setattr("trypact.inbox._consumer.OUTAGE_DELAY_S", 0.05)
    monkeypatch.setattr(logging.getLogger("trypact.inbox"), "filters", [lambda _: warned.set()])

    async def deliveries() -> Any:
        yield delivery

    with migration(shop, inbox.table):
        consumer = Consumer(shop.engine, inbox, ship, call_timeout=0.2)
        consuming = asyncio.create_task(consumer.run(deliveries()))
        await warned.wait()
    # On a busy machine, the handler could miss the short deadline, and would count as failed.
    monkeypatch.setattr(consumer, "_limits", time_limits.time_limits(runs_user_code=True))
    await consuming

    assert (delivery.acked, shop.orders, row_of(shop, inbox)) == (1, 1, ("DONE", 1, ""))
