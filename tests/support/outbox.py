"""A shop that writes orders and messages, and a publisher that records them."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from sqlalchemy import Engine, text
from sqlalchemy.ext.asyncio import AsyncEngine
from trypact.outbox import Delivered, Message, Outbox, PublishResult, Relay, RelayConfig, State

from tests.support.waiting import SECONDS_MAX

SECOND_US = 1_000_000
CONFIG = RelayConfig(
    poll_interval=60.0,
    publish_timeout=SECONDS_MAX,
    retry_initial=1.0,
    retry_max=8.0,
    failures_max=3,
)


class RecordingPublisher:
    """Records the messages it receives, and returns the results that the test sets."""

    def __init__(self) -> None:
        self.batches: list[list[Message]] = []
        self.result: Callable[[Message], PublishResult] = lambda message: Delivered()
        self.changed = asyncio.Condition()
        # `publish` returns while this is set.
        self.responding = asyncio.Event()
        self.responding.set()

    @property
    def topics(self) -> list[str]:
        """The topics of all published messages, in order."""
        return [message.topic for batch in self.batches for message in batch]

    async def publish(self, messages: Sequence[Message], /) -> list[PublishResult]:
        async with self.changed:
            self.batches.append(list(messages))
            self.changed.notify_all()
        await self.responding.wait()
        return [self.result(message) for message in messages]

    async def wait_batches(self, batches: int) -> None:
        """Wait until `publish` was called that many times."""
        async with self.changed, asyncio.timeout(SECONDS_MAX):
            await self.changed.wait_for(lambda: len(self.batches) >= batches)


class OutboxDatabase:
    """Orders and messages in one database, with a clock that the test controls."""

    def __init__(self, engine: Engine, async_url: Any) -> None:
        self.engine = engine
        self.async_url = async_url
        self.clock_us = 1_000 * SECOND_US
        self.outbox = Outbox(now=lambda: self.clock_us)
        self.publisher = RecordingPublisher()
        with engine.begin() as connection:
            self.outbox.create_tables(connection)
            connection.execute(text("CREATE TABLE orders (id VARCHAR(64) PRIMARY KEY)"))

    def relay(
        self,
        engine: Engine | AsyncEngine | None = None,
        publisher: RecordingPublisher | None = None,
        **config: Any,
    ) -> Relay:
        changed = {name: getattr(CONFIG, name) for name in CONFIG.__slots__} | config
        return Relay(
            engine or self.engine,
            self.outbox,
            publisher or self.publisher,
            config=RelayConfig(**changed),
            jitter=lambda: 0.0,
        )

    def order(self, name: str, **message: Any) -> str:
        """Write an order and its message in one transaction; return the message id."""
        with self.engine.begin() as connection:
            connection.execute(text("INSERT INTO orders VALUES (:id)"), {"id": name})
            return self.outbox.add(connection, Message(name, {"order": name}, **message))

    def add(self, *messages: Message) -> None:
        with self.engine.begin() as connection:
            self.outbox.add_many(connection, messages)

    def pass_time(self, seconds: float) -> None:
        self.clock_us += round(seconds * SECOND_US)

    def row(self, topic: str) -> Any:
        """Return the row of the only message with that topic."""
        table = self.outbox.table
        with self.engine.connect() as connection:
            return connection.execute(table.select().where(table.c.topic == topic)).one()

    def state(self, topic: str) -> State:
        return State(self.row(topic).state)

    @property
    def orders(self) -> int:
        with self.engine.connect() as connection:
            return int(connection.execute(text("SELECT count(*) FROM orders")).scalar_one())

    @property
    def messages(self) -> int:
        with self.engine.connect() as connection:
            return sum(count.messages for count in self.outbox.counts(connection))
