"""A relay beside a blocked key, and beside a topic that fails or hangs."""

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Any

import pytest
from sqlalchemy import func, select, text
from trypact.outbox import Delivered, Failed, Message, Outbox, PublishResult, Relay, Unknown
from trypact.outbox import _relay as relay_module

from tests.sdk.outbox.statements import execute, on_servers, pages_read
from tests.support.outbox import OutboxDatabase, RecordingPublisher

pytestmark = pytest.mark.long

BACKLOG = 1_000


def due(shop: OutboxDatabase) -> int:
    with shop.engine.connect() as connection:
        return connection.execute(select(func.count(shop.outbox.table.c.due_at))).scalar_one()


async def block_key(shop: OutboxDatabase, backlog: int) -> Relay:
    """Write a dead message with a backlog behind it, and return the relay that has seen both."""
    shop.add(Message("dead", key="a", id="head"))
    shop.add(*(Message("waiting", number, key="a") for number in range(backlog)))
    shop.publisher.result = lambda message: Failed("no") if message.id == "head" else Delivered()
    relay = shop.relay(failures_max=1)
    assert await relay.drain() == 1
    return relay


async def test_backlog_of_a_key_is_not_due_and_delays_no_other_key(shop: OutboxDatabase) -> None:
    relay = await block_key(shop, 250)
    assert due(shop) == 0

    shop.add(*(Message("waiting", key="a") for _ in range(250)), Message("other", key="b"))

    assert await relay.publish_batch() == [Delivered()]
    assert (shop.publisher.topics, due(shop)) == (["dead", "other"], 0)


async def test_relay_publishes_a_key_while_it_blocks_its_backlog(shop: OutboxDatabase) -> None:
    shop.add(*(Message("busy", number, key="a") for number in range(100)))
    relay = shop.relay(batch_size=10)

    for _ in range(3):
        assert await relay.publish_batch() == [Delivered()]

    assert [batch[0].read() for batch in shop.publisher.batches] == [0, 1, 2]
    assert due(shop) > 50


async def reads(shop: OutboxDatabase, work: Awaitable[Any]) -> int:
    """Return the pages (PostgreSQL) or rows (MySQL) that work on the only connection reads."""
    if shop.engine.name == "postgresql":
        return await pages_read(shop, work)

    def total() -> int:
        with shop.engine.connect() as connection:
            status = connection.execute(text("SHOW SESSION STATUS LIKE 'Handler_read%'"))
            return sum(int(count) for _, count in status)

    before = total()
    await work
    return total() - before


@on_servers
async def test_claim_reads_no_more_behind_a_long_backlog_than_behind_a_short_one(
    shop: OutboxDatabase,
) -> None:
    relay, counts, table = await block_key(shop, 10), [], shop.outbox.table
    with shop.engine.begin() as connection:
        shop.outbox.skip(connection, ["head"])
    for backlog in (BACKLOG, 7 * BACKLOG):
        rows = [shop.outbox._values(Message("waiting", key="a")) for _ in range(backlog)]
        with shop.engine.begin() as connection:
            connection.execute(table.insert(), [row | {"due_at": None} for row in rows])
        execute(shop, f"ANALYZE {'TABLE' * (shop.engine.name != 'postgresql')} trypact_outbox")
        shop.add(Message("other", key=f"b{backlog}"))
        counts.append(await reads(shop, relay.publish_batch()))

    assert shop.publisher.topics[1:] == ["waiting", "other"] * 2
    assert counts[1] < 2 * counts[0]


async def test_relay_unblocks_a_key_whose_head_was_deleted_by_hand(shop: OutboxDatabase) -> None:
    await block_key(shop, 2)
    execute(shop, "DELETE FROM trypact_outbox WHERE id = 'head'")

    async with shop.relay(poll_interval=0.01):
        await shop.publisher.wait_batches(3)

    assert [batch[0].read() for batch in shop.publisher.batches[1:]] == [0, 1]


@on_servers
async def test_message_stays_due_while_another_transaction_closes_its_head(
    shop: OutboxDatabase,
) -> None:
    relay = await block_key(shop, 0)
    with shop.engine.execution_options(isolation_level="READ COMMITTED").begin() as operator:
        shop.outbox.skip(operator, ["head"])
        shop.add(Message("next", key="a"))
        assert await relay.drain() == 0

    assert await relay.drain() == 1


async def test_concurrent_relays_keep_the_order_of_keys_while_messages_are_written(
    shop: OutboxDatabase,
) -> None:
    shop.outbox = Outbox()
    relays = [shop.relay(batch_size=4, poll_interval=0.01, purge_interval=3600) for _ in range(3)]
    async with relays[0], relays[1], relays[2], asyncio.timeout(100):
        for number in range(90):
            await asyncio.to_thread(shop.add, Message("t", number, key=str(number % 3)))
        async with shop.publisher.changed:
            await shop.publisher.changed.wait_for(lambda: len(shop.publisher.topics) >= 90)

    published = [message.read() for batch in shop.publisher.batches for message in batch]
    for key in range(3):
        assert [n for n in published if n % 3 == key] == list(range(key, 90, 3))


class Faulty(RecordingPublisher):
    """Has a fault for the messages with the tag "bad", until it is repaired."""

    def __init__(self, fault: str) -> None:
        super().__init__()
        self.fault, self.repaired, self.attempts = fault, asyncio.Event(), 0

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        if messages[0].tag == "bad" and not self.repaired.is_set():
            self.attempts += len(messages)
            match self.fault:
                case "hangs":
                    await self.repaired.wait()
                case "raises":
                    raise ConnectionError("the queue is full")
                case "leaks a cancellation":
                    raise asyncio.CancelledError
                case _:
                    result = Failed if self.fault == "rejects" else Unknown
                    return [result("the queue is full")] * len(messages)
        return await super().publish(messages)


FAULTS = ["hangs", "raises", "leaks a cancellation", "rejects", "is unknown"]
# Longer than any test, so that a message that waits for a timeout or a back-off fails its test.
FOR_EVER = {"publish_timeout": 3600.0, "retry_initial": 3600.0, "retry_max": 3600.0}


@pytest.fixture
def long_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "OUTAGE_DELAY_MAX_S", 3600.0)


@pytest.mark.one_case
@pytest.mark.usefixtures("long_backoff")
@pytest.mark.parametrize("fault", FAULTS)
async def test_relay_backs_off_from_a_bad_topic_and_publishes_the_others(
    shop: OutboxDatabase, fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    publisher = Faulty(fault)
    shop.add(*(Message("full", tag="bad") for _ in range(50)))

    async with shop.relay(publisher=publisher, batch_size=10, **FOR_EVER):
        for number in range(1, 4):
            await asyncio.to_thread(shop.add, Message("good", key="a"))
            await publisher.wait_batches(number)
        assert (publisher.topics, publisher.attempts) == (["good"] * 3, 10)
        publisher.repaired.set()

    logged = [line for line in caplog.messages if "retries later: a message of full" in line]
    assert len(logged) == (fault != "hangs")


@pytest.mark.one_case
@pytest.mark.usefixtures("long_backoff")
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_relay_publishes_a_topic_beside_one_bad_message(
    shop: OutboxDatabase, fault: str
) -> None:
    publisher = Faulty(fault)
    shop.add(Message("paid", tag="bad"), Message("other"))

    async with shop.relay(publisher=publisher, **FOR_EVER):
        await publisher.wait_batches(1)
        await asyncio.to_thread(shop.add, Message("paid"))
        await publisher.wait_batches(2)
        assert publisher.topics == ["other", "paid"]
        publisher.repaired.set()


@pytest.mark.one_case
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_relay_resumes_a_topic_after_its_repair(shop: OutboxDatabase, fault: str) -> None:
    shop.outbox, publisher = Outbox(), Faulty(fault)
    shop.add(*(Message("full", tag="bad") for _ in range(30)), Message("good"))
    config = {"retry_initial": 0.01, "retry_max": 0.01, "poll_interval": 0.01, "failures_max": 9999}

    async with shop.relay(publisher=publisher, batch_size=10, **config), asyncio.timeout(60):
        await publisher.wait_batches(1)
        publisher.repaired.set()
        async with publisher.changed:
            await publisher.changed.wait_for(lambda: len(publisher.topics) == 31)


@pytest.mark.usefixtures("long_backoff")
@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_relay_limits_the_batches_in_flight(
    shop: OutboxDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "_BATCHES_MAX", 3)
    publisher, warned = Faulty("is unknown"), asyncio.Event()
    at_limit = [lambda record: "3 batches" in record.getMessage() and warned.set()]
    monkeypatch.setattr(relay_module.logger, "filters", at_limit)
    shop.add(*(Message(f"topic.{number}", tag="bad") for number in range(10)))

    async with shop.relay(publisher=publisher, batch_size=1, **FOR_EVER):
        await warned.wait()

    assert publisher.attempts == 3


async def test_invalid_row_and_unstorable_reason_fail_only_their_messages(
    shop: OutboxDatabase,
) -> None:
    shop.add(Message("invalid"), Message("rejected"), Message("good", key="\U0001fa77"))
    shop.add(Message("kindless"))
    execute(shop, "UPDATE trypact_outbox SET tag = ' x' WHERE topic = 'invalid'")
    execute(shop, "UPDATE trypact_outbox SET kind = NULL WHERE topic = 'kindless'")
    shop.publisher.result = lambda one: Failed("\0") if one.topic == "rejected" else Delivered()

    await shop.relay().drain()

    states = [shop.state(topic).name for topic in ("invalid", "kindless", "rejected", "good")]
    assert states == ["FAILED", "FAILED", "FAILED", "DELIVERED"]
    assert "`kind` is null" in shop.row("kindless").last_error
    assert "tag must not start or end with a space, got ' x'" in shop.row("invalid").last_error
