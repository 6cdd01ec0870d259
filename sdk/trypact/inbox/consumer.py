"""The consumer: commits a message's effects and its inbox row together, then acknowledges it."""

import asyncio
import inspect
import logging
import time
from collections.abc import AsyncIterable, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from sqlalchemy import Connection, Engine
from sqlalchemy.util import greenlet_spawn

from trypact._database.errors import cancel_as_outage, driver_message, is_outage
from trypact._database.outage_log import OutageLog
from trypact._database.scan_cursor import ScanCursor
from trypact._database.transactions import LocalDatabase
from trypact._local_transactions.sqlalchemy import SqlAlchemyDatabase
from trypact.inbox.inbox import PAGE_MAX, Inbox
from trypact.inbox.tables import State
from trypact.outbox.message import Message

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

logger = logging.getLogger("trypact.inbox")

_PURGE_INTERVAL_S = 60.0
# Rows are kept this part of the retention longer, because the clocks of publishers and consumers
# differ, and because a row must not disappear between the check of a message's age and its commit.
_PURGE_MARGIN = 0.1
# The pause before a message is handled again while the database is unavailable.
OUTAGE_DELAY_S = 1.0

Handler = Callable[[Message, Connection], object]
AsyncHandler = Callable[[Message, "AsyncConnection"], Awaitable[object]]


class Delivery(Protocol):
    """A message delivered by a broker.

    >>> class ExampleDelivery:
    ...     def __init__(self, message, redelivered=False):
    ...         self.message, self.redelivered = message, redelivered
    ...     async def ack(self):
    ...         print("acknowledged")
    >>> from trypact.outbox import Message
    >>> inbox = Inbox("warehouse")
    >>> with engine.begin() as connection:
    ...     inbox.create_tables(connection)
    >>> ship = Consumer(engine, inbox, lambda message, connection: print("ship", message.read()))
    >>> await ship.handle(ExampleDelivery(Message("order.paid", 17)))
    ship 17
    acknowledged
    True
    """

    @property
    def message(self) -> Message:
        """The published message."""
        ...

    @property
    def redelivered(self) -> bool:
        """Whether it may have been delivered before."""
        ...

    async def ack(self) -> None:
        """Acknowledge the message for this group."""
        ...


class Consumer:
    """Calls a handler once for each message.

        await Consumer(engine, inbox, add_points).run(subscription)

    Between two messages, it deletes rows of the inbox after their retention.

    Args:
        engine: the engine of the inbox's database. With a sync engine, the handler runs on a
            thread.
        inbox: the inbox of the consumer's group.
        handler: takes the message and the connection on which it writes its effects. Use an
            `async def` with an AsyncEngine. An exception rolls the effects back, and the broker
            delivers the message again until it is DEAD. The same happens if the handler ends the
            transaction, hides a database error that aborts it, or omits an `await`.

    Raises TypeError for a handler that does not match the engine, and ValueError for an engine in
    AUTOCOMMIT.

    >>> from redis.asyncio import Redis
    >>> from trypact.outbox import Message, RedisPublisher, RedisSubscription
    >>> inbox = Inbox("warehouse")
    >>> with engine.begin() as connection:
    ...     inbox.create_tables(connection)
    >>> def ship(message, connection):
    ...     print("ship", message.read())
    >>> async with Redis.from_url("redis://127.0.0.1:6379") as redis:
    ...     _ = await RedisPublisher(redis).publish([Message("order.due", 17)])
    ...     async for delivery in RedisSubscription(redis, "order.due", "warehouse", "w-1"):
    ...         if await Consumer(engine, inbox, ship).handle(delivery):
    ...             break
    ship 17
    """

    def __init__(
        self, engine: "Engine | AsyncEngine", inbox: Inbox, handler: Handler | AsyncHandler
    ) -> None:
        self._engine = engine
        self._database = LocalDatabase(engine, inbox.table)
        if inspect.iscoroutinefunction(handler) == isinstance(engine, Engine):
            raise TypeError("an AsyncEngine needs an `async def` handler, an Engine a `def`")
        self._guarded = SqlAlchemyDatabase(
            engine if isinstance(engine, Engine) else engine.sync_engine
        )
        self._guarded.limit_waits_for(inbox.table)
        self._inbox = inbox
        self._handler = handler
        self._outage_log = OutageLog(logger)
        self._purge_at = self._purged_at = time.monotonic()
        self._purge_lag = 0.0
        self._purge_cursor = ScanCursor()

    @property
    def purge_lag(self) -> float:
        """Seconds from the last deletion of all rows past their retention to the last message."""
        return self._purge_lag

    async def run(self, deliveries: AsyncIterable[Delivery]) -> None:
        """Handle deliveries one after another, until the iterator ends or raises.

        While the database is unavailable, the consumer keeps its delivery and takes no others.
        """
        async for delivery in deliveries:
            try:
                is_repeated = delivery.redelivered
                while await self._handle(delivery, is_repeated=is_repeated) is None:
                    # Counts the attempts, in case the handler itself ends its connection.
                    is_repeated = True
                    await asyncio.sleep(OUTAGE_DELAY_S)
            except Exception as error:
                # The broker delivers it again, and the inbox detects the duplicate.
                logger.warning("acknowledging message %s failed: %s", delivery.message.id, error)

    async def handle(self, delivery: Delivery) -> bool:
        """Handle a delivery; return whether it is done and acknowledged. Raises errors of `ack`."""
        return bool(await self._handle(delivery, is_repeated=delivery.redelivered))

    async def _handle(self, delivery: Delivery, *, is_repeated: bool) -> bool | None:
        """Return whether a delivery is done; None if the database is unavailable."""
        message = delivery.message
        try:
            may_be_duplicate = is_repeated or self._inbox.is_expired(message)
            state = await self._begin(message) if may_be_duplicate else State.PROCESSING
            if state is State.DEAD:
                logger.error(
                    "message %s (%s) is dead after too many failures, or because it is older than "
                    "the retention of the inbox; retry or skip it",
                    message.id,
                    message.topic,
                )
                return False
            if state is State.PROCESSING:
                await self._process(message)
        except Exception as error:
            if is_outage(error):
                self._outage_log.warn("inbox database error", driver_message(error))
                return None
            logger.warning(
                "message %s (%s) failed: %s", message.id, message.topic, error, exc_info=True
            )
            await self._fail(message, f"{type(error).__name__}: {error}")
            return False
        await delivery.ack()
        await self._purge()
        return True

    async def _purge(self) -> None:
        """Delete a page of old rows if that is due. A page for each message exceeds any load."""
        retention, now = self._inbox.retention, time.monotonic()
        if retention is None or now < self._purge_at:
            return
        self._purge_at = now + min(_PURGE_INTERVAL_S, retention * _PURGE_MARGIN)
        age = retention * (1 + _PURGE_MARGIN)
        purge = partial(self._inbox.purge, older_than=age, _cursor=self._purge_cursor)
        try:
            if await self._database.run(purge) == PAGE_MAX:
                self._purge_at = now
            else:
                self._purged_at = now
        except Exception as error:
            logger.warning("purging the inbox failed: %s: %s", type(error).__name__, error)
        self._purge_lag = now - self._purged_at

    async def _begin(self, message: Message) -> State:
        return await self._database.run(lambda connection: self._inbox.begin(connection, message))

    async def _process(self, message: Message) -> None:
        subject = f"the handler of {message.topic}"
        handler: Callable[[Any], Any] = partial(self._handler, message)
        if isinstance(self._engine, Engine):
            await asyncio.to_thread(self._take_and_commit, message, handler, subject)
            return
        from trypact._local_transactions.asynchronous import in_greenlet

        handler = in_greenlet(self._engine, handler, subject)
        await greenlet_spawn(self._take_and_commit, message, handler, subject)

    def _take_and_commit(
        self, message: Message, handler: Callable[[Connection], object], subject: str
    ) -> None:
        with self._guarded.begin() as transaction:
            with cancel_as_outage():
                is_new = self._inbox.take(transaction.handle, message)
            if is_new:
                transaction.run(handler, subject)
            transaction.commit()

    async def _fail(self, message: Message, reason: str) -> None:
        try:
            await self._database.run(lambda one: self._inbox.fail(one, message, reason))
        except Exception as error:
            # The broker delivers the message again anyway.
            self._outage_log.warn("inbox database error", driver_message(error))
