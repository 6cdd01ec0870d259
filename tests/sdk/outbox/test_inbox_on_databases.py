"""The inbox and its consumers, on every supported database."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import psycopg
import pytest
import trypact
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from trypact.inbox import Consumer, Inbox, State
from trypact.outbox import Message, Record
from trypact.outbox._subscription import Subscription

from tests.support.inbox import MESSAGE, Delivery, row_of, ship
from tests.support.outbox import OutboxDatabase
from tests.support.waiting import SECONDS_MAX


def unreadable(body: bytes) -> Message:
    return Subscription("", None)._message_of(Record("\0", body, {"trypact-tag": b"\xff"}))


async def test_inbox_stores_an_unreadable_message_once(shop: OutboxDatabase, inbox: Inbox) -> None:
    delivery = Delivery(unreadable(b"\0\xff" * 500_000))
    with shop.engine.begin() as connection:
        assert not inbox.take(connection, delivery.message)
    assert not await Consumer(shop.engine, inbox, ship).handle(delivery)
    with shop.engine.connect() as connection:
        row = connection.execute(inbox.table.select()).one()
    assert (row.state, row.payload) == (State.DEAD, delivery.message.payload)
    assert (shop.orders, delivery.acked) == (0, 1)


async def test_consumer_handles_a_duplicate_message_once(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    consumer = Consumer(shop.engine, inbox, ship)
    first, again, redelivered = Delivery(), Delivery(), Delivery(redelivered=True)
    for delivery in (first, again, redelivered):
        assert await consumer.handle(delivery)
    assert shop.orders == 1
    assert (first.acked, again.acked, redelivered.acked) == (1, 1, 1)
    assert row_of(shop, inbox) == (State.DONE, 1, "")


async def test_async_consumer_handles_a_duplicate_message_once(
    shop: OutboxDatabase, inbox: Inbox, async_engine: AsyncEngine
) -> None:
    async def handle(message: Message, connection: AsyncConnection) -> None:
        await connection.run_sync(lambda below: ship(message, below))

    consumer = Consumer(async_engine, inbox, handle)
    assert await consumer.handle(Delivery())
    assert await consumer.handle(Delivery(redelivered=True))
    assert shop.orders == 1


async def test_consumer_rolls_back_a_handler_whose_result_is_false(
    shop: OutboxDatabase, inbox: Inbox, async_engine: AsyncEngine
) -> None:
    def handle(message: Message, connection: Connection) -> bool:
        ship(message, connection)
        return False

    async def handle_async(message: Message, connection: AsyncConnection) -> object:
        return {"ok": await connection.run_sync(lambda below: handle(message, below))}

    for engine, handler in ((shop.engine, handle), (async_engine, handle_async)):
        assert not await Consumer(engine, inbox, handler).handle(Delivery())
        state, _, error = row_of(shop, inbox)
        assert (shop.orders, state, "RetryLater" in error) == (0, State.FAILED, True)


async def test_decimal_passes_the_outbox_and_the_inbox_exactly(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    def store(message: Message, connection: Connection) -> None:
        row = {"id": f"{message.topic} {message.read(Decimal)}"}
        connection.execute(text("INSERT INTO orders VALUES (:id)"), row)

    amounts = ("19.90", "-0.010", "1.123456789012345678", "12345678901234567890.10")
    for amount in amounts:
        shop.add(Message("decimal", Decimal(amount)), Message("number", amount.encode()))
    await shop.relay().drain()
    for batch in shop.publisher.batches:
        for message in batch:
            assert await Consumer(shop.engine, inbox, store).handle(Delivery(message))

    with shop.engine.connect() as connection:
        stored = set(connection.scalars(text("SELECT id FROM orders")))
    assert stored == {f"{topic} {amount}" for topic in ("decimal", "number") for amount in amounts}


async def test_inbox_groups_are_independent(shop: OutboxDatabase, inbox: Inbox) -> None:
    other = Inbox("billing")
    for one in (inbox, other):
        assert await Consumer(shop.engine, one, ship).handle(Delivery())
    assert shop.orders == 2


async def test_failed_handler_is_rolled_back_and_retried(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    def fail(message: Message, connection: Connection) -> None:
        ship(message, connection)
        raise RuntimeError("no carrier today")

    failing, working = Consumer(shop.engine, inbox, fail), Consumer(shop.engine, inbox, ship)
    first, second, third = Delivery(), Delivery(redelivered=True), Delivery(redelivered=True)
    assert not await failing.handle(first)
    assert row_of(shop, inbox) == (State.FAILED, 1, "RuntimeError: no carrier today")
    assert not await failing.handle(second)
    assert row_of(shop, inbox) == (State.FAILED, 2, "RuntimeError: no carrier today")
    assert (shop.orders, first.acked, second.acked) == (0, 0, 0)

    assert await working.handle(third)
    assert (shop.orders, third.acked) == (1, 1)
    assert row_of(shop, inbox) == (State.DONE, 3, "")


async def test_message_in_processing_is_handled_after_a_crash(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    with shop.engine.begin() as connection:
        inbox.begin(connection, MESSAGE)
    assert row_of(shop, inbox) == (State.PROCESSING, 1, "")
    assert await Consumer(shop.engine, inbox, ship).handle(Delivery(redelivered=True))
    assert row_of(shop, inbox) == (State.DONE, 2, "")
    assert shop.orders == 1


async def test_message_is_dead_after_attempts_max_until_retry(
    shop: OutboxDatabase, inbox: Inbox, caplog: pytest.LogCaptureFixture
) -> None:
    broken, runs = True, 0

    def handle(message: Message, connection: Connection) -> None:
        nonlocal runs
        runs += 1
        if broken:
            raise RuntimeError("no carrier")
        ship(message, connection)

    few = Inbox("shipping", attempts_max=3, now=lambda: shop.clock_us)
    consumer, delivery = Consumer(shop.engine, few, handle), Delivery(redelivered=True)
    assert not await consumer.handle(Delivery())
    for _ in range(4):
        assert not await consumer.handle(delivery)
    assert (runs, delivery.acked) == (3, 3)
    assert row_of(shop, few) == (State.DEAD, 3, "RuntimeError: no carrier")
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 3 + ["ERROR"] * 3
    with shop.engine.begin() as connection:
        assert few.purge(connection, 0) == 0
        (dead,) = few.entries(connection)
        expected = ("m1", "order.paid", State.DEAD, 3, "RuntimeError: no carrier", shop.clock_us)
        assert dead == (*expected, "", None)
        assert few.entries(connection, [State.DONE, State.FAILED]) == []
        assert Inbox("billing").entries(connection) == []
        assert Inbox("billing").retry(connection) == 0
        assert (few.retry(connection, ["other"]), few.retry(connection, ["m1"])) == (0, 1)
        assert few.retry(connection) == 0

    broken = False
    assert await consumer.handle(Delivery(Message("order.paid", id="m2")))
    assert shop.orders == 2


async def test_message_that_crashes_its_consumer_becomes_dead(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    few = Inbox("shipping", attempts_max=2, now=lambda: shop.clock_us)
    for state in (State.PROCESSING, State.PROCESSING, State.DEAD, State.DEAD):
        with shop.engine.begin() as connection:
            assert few.begin(connection, MESSAGE) is state
    error = "the consumer crashed while handling it (2 attempts)"
    assert row_of(shop, few) == (State.DEAD, 2, error)
    with shop.engine.begin() as connection:
        assert few.skip(connection, ["m1", "other"]) == 1
        assert few.skip(connection, ["m1"]) == 0
    delivery = Delivery(redelivered=True)
    assert await Consumer(shop.engine, few, ship).handle(delivery)
    assert (shop.orders, delivery.acked) == (0, 1)


async def test_first_delivery_of_a_dead_message_is_handled(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    few = Inbox("shipping", attempts_max=1)
    with shop.engine.begin() as connection:
        assert few.fail(connection, MESSAGE, "no") is State.DEAD
    assert await Consumer(shop.engine, few, ship).handle(Delivery())
    assert await Consumer(shop.engine, few, ship).handle(Delivery(redelivered=True))
    assert shop.orders == 1


async def test_failed_acknowledgement_keeps_the_effects(shop: OutboxDatabase, inbox: Inbox) -> None:
    class FailingDelivery(Delivery):
        async def ack(self) -> None:
            raise ConnectionError("the broker is gone")

    consumer = Consumer(shop.engine, inbox, ship)
    with pytest.raises(ConnectionError):
        await consumer.handle(FailingDelivery())
    assert await consumer.handle(Delivery(redelivered=True))
    assert shop.orders == 1


def test_concurrent_consumers_handle_a_message_once(shop: OutboxDatabase, inbox: Inbox) -> None:
    barrier = threading.Barrier(4)

    def take(_: int) -> bool:
        barrier.wait(SECONDS_MAX)
        with shop.engine.begin() as connection:
            if first := inbox.take(connection, MESSAGE):
                ship(MESSAGE, connection)
        return first

    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(take, range(4))) == [False, False, False, True]
    assert shop.orders == 1


def test_inbox_row_is_rolled_back_with_its_transaction(shop: OutboxDatabase, inbox: Inbox) -> None:
    with shop.engine.connect() as connection:
        assert inbox.take(connection, MESSAGE)
        connection.rollback()
    with shop.engine.begin() as connection:
        assert inbox.take(connection, MESSAGE)
    with shop.engine.begin() as connection:
        assert not inbox.take(connection, MESSAGE)
        assert inbox.begin(connection, MESSAGE) is State.DONE
        assert inbox.fail(connection, MESSAGE, "too late") is State.DONE
    assert row_of(shop, inbox) == (State.DONE, 1, "")


def test_inbox_purge_removes_only_old_done_messages(shop: OutboxDatabase, inbox: Inbox) -> None:
    with shop.engine.begin() as connection:
        inbox.take(connection, Message("t", id="old"))
        inbox.fail(connection, Message("t", id="failed"), "no")
        inbox.begin(connection, Message("t", id="begun"))
        Inbox("billing", now=lambda: shop.clock_us).take(connection, Message("t", id="old"))
        shop.pass_time(100)
        inbox.take(connection, Message("t", id="young"))
        assert inbox.purge(connection, 50) == 1
        counts = {count.state: count.messages for count in inbox.counts(connection)}
    assert counts == {State.DONE: 1, State.FAILED: 1, State.PROCESSING: 1}


DAY_S = 86_400


async def test_consumer_purges_a_page_after_each_message_until_no_old_row_remains(
    shop: OutboxDatabase, inbox: Inbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("inbox", "consumer"):
        monkeypatch.setattr(f"trypact.inbox._{module}.PAGE_MAX", 2)
    with shop.engine.begin() as connection:
        for number in range(3):
            inbox.take(connection, Message("t", id=f"old{number}"))
        shop.pass_time(2 * DAY_S)
        # Past its retention, but within the margin.
        inbox.take(connection, Message("t", id="kept"))
    shop.pass_time(32 * DAY_S)
    consumer = Consumer(shop.engine, inbox, ship)

    assert await consumer.handle(Delivery(Message("t", id="new1")))
    assert consumer.purge_lag > 0
    assert await consumer.handle(Delivery(Message("t", id="new2")))
    assert consumer.purge_lag == 0

    with shop.engine.connect() as connection:
        kept = {row.message_id for row in connection.execute(inbox.table.select())}
    assert kept == {"kept", "new1", "new2"}


async def test_consumer_does_not_handle_a_duplicate_whose_row_was_purged(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    message = Message("t", id="m1", created_at=shop.clock_us)
    assert await Consumer(shop.engine, inbox, ship).handle(Delivery(message))
    shop.pass_time(34 * DAY_S)
    # This duplicate still finds its row, and then purges it.
    consumer = Consumer(shop.engine, inbox, ship)
    assert await consumer.handle(Delivery(message))

    replayed = Delivery(message)
    for _ in range(3):
        assert not await consumer.handle(replayed)
    assert (shop.orders, replayed.acked) == (1, 3)
    state, _, error = row_of(shop, inbox)
    assert (state, "older than the retention" in error) == (State.DEAD, True)

    with shop.engine.begin() as connection:
        assert inbox.retry(connection) == 1
    assert await consumer.handle(Delivery(message))
    assert shop.orders == 2


def test_consumer_rejects_a_handler_that_does_not_match_its_engine(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    async def handle(message: Message, connection: AsyncConnection) -> None:
        """Not called."""

    with pytest.raises(TypeError, match="async def"):
        Consumer(shop.engine, inbox, handle)
    with pytest.raises(
        trypact.errors.InvalidRequest, match="group must be 1 to 64 bytes long, got an empty"
    ):
        Inbox("")
    with pytest.raises(
        trypact.errors.InvalidRequest, match=r"attempts_max must be between 1 and .*, got 0"
    ):
        Inbox("shipping", attempts_max=0)


async def test_inbox_accepts_psycopg_connections(postgres_url: str) -> None:
    inbox = Inbox("shipping")
    engine = create_engine(postgres_url.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        inbox.create_tables(connection)
    engine.dispose()
    with psycopg.connect(postgres_url) as plain:
        assert inbox.take(plain, MESSAGE)
        assert not inbox.take(plain, unreadable(b"\xff"))
        dead = plain.execute("SELECT payload FROM trypact_inbox WHERE state = 'DEAD'")
        assert dead.fetchall() == [(b"\xff",)]
    async with await psycopg.AsyncConnection.connect(postgres_url) as awaited:
        assert not await inbox.take_async(awaited, MESSAGE)
        assert await inbox.take_async(awaited, Message("t"))


async def test_consumer_run_returns_after_the_last_delivery(
    shop: OutboxDatabase, inbox: Inbox
) -> None:
    async def deliveries() -> Any:
        for number in range(3):
            yield Delivery(Message("t", number))
            await asyncio.sleep(0)

    await Consumer(shop.engine, inbox, ship).run(deliveries())
    assert shop.orders == 3
