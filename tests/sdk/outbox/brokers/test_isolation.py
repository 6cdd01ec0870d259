"""On every broker, one bad message, key, topic or queue delays no other.

Messages go from an outbox through the broker to an inbox. The bad ones stay bad until the end, and
their back-off outlasts the test, so a message that waits for them never arrives.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from sqlalchemy import Connection, event, text
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Inbox
from trypact.inbox import _stored as stored
from trypact.inbox._cli import inbox as inbox_command
from trypact.outbox import Message, Outbox, Relay, RelayConfig
from trypact.outbox import _relay as relay

from tests.sdk.outbox.brokers.destinations import (
    BROKERS,
    FULL_TOPIC,
    NO_TOPIC,
    TOPIC,
    Broker,
)

pytestmark = pytest.mark.long

on_brokers = pytest.mark.parametrize("destination", BROKERS, indirect=True)
HOUR_S = 3_600.0


class Services:
    """A service with an outbox, and a service whose handler fails for payloads below 0."""

    def __init__(self, broker: Broker, folder: Path, attempts_max: int = 20) -> None:
        self._broker = broker
        self._orders, self._outbox = sqlite_engine(folder / "orders.db"), Outbox()
        self.parcels = sqlite_engine(folder / "parcels.db")
        self._inbox = Inbox("mail", attempts_max=attempts_max)
        self.is_repaired = False
        self._committed, loop = asyncio.Event(), asyncio.get_running_loop()
        # Without the events of this engine, so that reading does not notify itself.
        self._reader = sqlite_engine(folder / "parcels.db")

        @event.listens_for(self.parcels, "checkin")
        def notify(*_: object) -> None:
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(self._committed.set)

        with self._orders.begin() as connection:
            self._outbox.create_tables(connection)
        with self.parcels.begin() as connection:
            self._inbox.create_tables(connection)
            connection.execute(text("CREATE TABLE parcels (number INTEGER)"))

    def send(self, messages: list[Message]) -> None:
        with self._orders.begin() as connection:
            self._outbox.add_many(connection, messages)

    def _ship(self, message: Message, connection: Connection) -> None:
        connection.execute(text("INSERT INTO parcels VALUES (:n)"), {"n": message.read()})
        if message.read() < 0 and not self.is_repaired:
            raise ValueError("no such order")

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        consumer = Consumer(self.parcels, self._inbox, self._ship)
        subscription: Any = self._broker.subscription()
        # The name only identifies stored messages, so it must not change what is received.
        subscription.name = "parcels"
        consuming = asyncio.create_task(consumer.run(subscription))
        config = RelayConfig(batch_size=10, retry_initial=HOUR_S, retry_max=HOUR_S)
        try:
            async with Relay(self._orders, self._outbox, self._broker.publisher, config=config):
                yield
        finally:
            consuming.cancel()
            await asyncio.wait([consuming])

    async def shipped(self, **counts: int) -> list[int]:
        """Wait until the inbox has so many messages in each state; return the effects in order."""

        def read() -> tuple[dict[str, int], list[int]]:
            with self._reader.connect() as connection:
                found = {one.state.name: one.messages for one in self._inbox.counts(connection)}
                return found, list(connection.scalars(text("SELECT * FROM parcels ORDER BY rowid")))

        async with asyncio.timeout(90):
            while (seen := await asyncio.to_thread(read))[0] != counts:
                await self._committed.wait()
                self._committed.clear()
        return seen[1]


@pytest.fixture(autouse=True)
def long_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "OUTAGE_DELAY_MAX_S", HOUR_S)
    monkeypatch.setattr(stored, "RETRY_INITIAL_S", HOUR_S)
    monkeypatch.setattr(stored, "RETRY_MAX_S", HOUR_S)


@pytest.mark.one_case
@on_brokers
async def test_failing_messages_and_their_key_delay_no_others(
    destination: Broker, tmp_path: Path
) -> None:
    services = Services(destination, tmp_path)
    # More than the prefetch count of RabbitMQ, and in the partition of the good messages.
    services.send([Message(TOPIC, -1) for _ in range(12)])
    services.send([Message(TOPIC, number, key="bad") for number in (-1, 100, 101)])
    services.send([Message(TOPIC, number, key="good") for number in range(5)])

    async with services.running():
        assert await services.shipped(DONE=5, FAILED=13, BLOCKED=2) == list(range(5))


@pytest.mark.one_case
@on_brokers
async def test_dead_messages_leave_the_broker_and_are_retried_from_the_inbox(
    destination: Broker, tmp_path: Path
) -> None:
    services = Services(destination, tmp_path, attempts_max=1)
    services.send([Message(TOPIC, number) for number in range(-12, 3)])
    options = ["--database", str(services.parcels.url), "--group", "mail", "--all"]

    async with services.running():
        assert sorted(await services.shipped(DONE=3, DEAD=12)) == [0, 1, 2]
        services.is_repaired = True
        retried = await asyncio.to_thread(CliRunner().invoke, inbox_command, ["retry", *options])
        assert retried.output == "12 messages will be retried\n"
        assert sorted(await services.shipped(DONE=15)) == list(range(-12, 3))


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("destination", "bad_topic"),
    [*((name, NO_TOPIC) for name in BROKERS), ("jetstream", FULL_TOPIC), ("rabbitmq", FULL_TOPIC)],
    indirect=["destination"],
)
async def test_missing_topic_or_full_queue_delays_no_other(
    destination: Broker, bad_topic: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    services = Services(destination, tmp_path)
    services.send([Message(bad_topic, 100) for _ in range(50)])
    services.send([Message(TOPIC, number, key="good") for number in range(5)])

    async with services.running():
        assert await services.shipped(DONE=5) == list(range(5))

    assert f"the relay retries later: a message of {bad_topic}" in caplog.text
