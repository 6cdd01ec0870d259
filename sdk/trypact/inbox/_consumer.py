"""The consumer: commits a message's effects and its inbox row together, then acknowledges it."""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterable, Callable
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy import Connection

from trypact._call import reject_false
from trypact._database.after_transaction import running_callbacks
from trypact._database.errors import UnsupportedDatabase, driver_message, is_outage, lock_as_outage
from trypact._database.retries import Retries
from trypact._database.stale_rows import Reruns
from trypact._database.time_limits import time_limits
from trypact._diagnostics.masked_errors import masked
from trypact._diagnostics.outage_log import OutageLog
from trypact._drivers.sqlalchemy.database import AsyncSource, SqlAlchemyDatabase, SyncSource
from trypact._drivers.sqlalchemy.local_database import LocalDatabase
from trypact._participant.handlers.sessions import blocking_handler
from trypact._participant.handlers.signatures import is_async_def, is_or_wraps_async_def
from trypact._replays import handling
from trypact.inbox._inbox import PAGE_MAX, Inbox
from trypact.inbox._tables import SOURCE_BYTES_MAX, State
from trypact.outbox._message import Message, validate_text
from trypact.outbox._scan_cursor import ScanCursor
from trypact.outbox._subscription import Delivery, UnreadableMessage

logger = logging.getLogger("trypact.inbox")

_PURGE_INTERVAL_S = 60.0
# Rows are kept this part of the retention longer, because the clocks of publishers and consumers
# differ, and because a row must not disappear between the check of a message's age and its commit.
_PURGE_MARGIN = 0.1
# The pause before a message is handled again while the database is unavailable.
OUTAGE_DELAY_S = 1.0
# The time between searches for stored messages that are due, and between checks of all of them.
POLL_INTERVAL_S, _CHECK_INTERVAL_S = 1.0, 60.0
# A failed acknowledgement is harmless: the broker delivers the message again, and the inbox detects
# the duplicate.
_NOT_ACKNOWLEDGED = "acknowledging message %s failed: %s"

# Takes a connection or a session, and may be async.
Handler = Callable[[Message, Any], object]


class _Begun(NamedTuple):
    """What the inbox has found before a handler."""

    state: State
    # Whether the inbox has stored messages of the same key.
    is_key_stored: bool
    # Whether the inbox has stored this message, which is then acknowledged before its handler runs.
    is_taken_over: bool = False


class Consumer:
    """An idempotent consumer: calls a handler once for each message, and ignores duplicates.

        await Consumer(engine, inbox, add_points).run(subscription)

    Between messages, it deletes inbox rows that are past their retention.

    Args:
        engine: the engine of the inbox's database, or the application's sessions as for
            `SqlAlchemyFence`. With a sync engine, the handler runs on a thread.
        inbox: the inbox of the consumer's group.
        handler: takes the message and the connection on which it writes its effects. Use an
            `async def` with an AsyncEngine. An exception rolls the effects back, and the message is
            retried until it is DEAD. The same happens if the handler returns False, ends the
            transaction, hides a database error that aborts it, writes on another connection, or
            omits an `await`.
        call_timeout: the expected duration of a slow handler, in seconds. As in a participant, its
            local transaction is rolled back after four times as long, and at least 60 s.

    Raises TypeError for a handler that does not match the engine, and ValueError for an engine in
    AUTOCOMMIT or an invalid `call_timeout`.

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
        self,
        engine: SyncSource | AsyncSource,
        inbox: Inbox,
        handler: Handler,
        *,
        call_timeout: float = 15.0,
    ) -> None:
        if not 0 < call_timeout < math.inf:
            raise ValueError(
                f"call_timeout must be a positive number of seconds, got {call_timeout}"
            )
        self._limits = time_limits(round(call_timeout * 1_000), runs_user_code=True)
        self._guarded = SqlAlchemyDatabase(engine)
        self._database = LocalDatabase(self._guarded.engine, inbox.table)
        is_async = self._guarded.dialect.is_async
        fits = is_or_wraps_async_def(handler) if is_async else not is_async_def(handler)
        if not fits:
            raise TypeError(
                "handler must be an `async def` with an AsyncEngine, and a `def` with an Engine"
            )
        self._inbox = inbox
        self._handler = blocking_handler("the consumer", handler, 1, is_async=is_async)
        self._outage_log = OutageLog(logger)
        self._purge_at = self._purged_at = time.monotonic()
        self._purge_lag = 0.0
        self._purge_cursor = ScanCursor()
        # Without a named subscription, the source of a dead message is its topic.
        self._topics: deque[str] = deque(maxlen=PAGE_MAX)
        self._poll_at = self._check_at = 0.0

    @property
    def purge_lag(self) -> float:
        """Seconds from the last deletion of all rows past their retention to the last message."""
        return self._purge_lag

    async def run(self, deliveries: AsyncIterable[Delivery]) -> None:
        """Handle deliveries one after another, until the iterator ends or raises.

        A message whose handler fails is stored in the inbox and acknowledged, so that it delays
        only later messages of its key. Between deliveries, it is retried from there with
        exponential backoff from 1 s to 60 s. So is a message that has crashed its consumer, after
        5 s. While the database is unavailable, the consumer keeps its delivery and takes no others.

        Args:
            deliveries: a subscription. Its attribute `name` identifies its stored messages after a
                restart. Without a name, failed messages stay in the broker, as with `handle`.

        Raises InvalidRequest and LimitExceeded for a name that is not a string of at most 255
        bytes. Raises ValueError at its start if a restore has granted the inbox to a public role,
        and the consumer's role cannot revoke that.
        """
        source = validate_text("name", getattr(deliveries, "name", ""), SOURCE_BYTES_MAX)
        await self._database.start()
        # The handler never runs concurrently with itself.
        turn = asyncio.Lock()
        loops = self._receive(deliveries, source, turn), self._retry_stored(source, turn)
        tasks = [asyncio.create_task(each) for each in loops]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            # Lets the running handler end.
            await turn.acquire()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        done.pop().result()

    async def handle(self, delivery: Delivery) -> bool:
        """Handle a delivery, and return whether it is done. Raises the errors of `ack`.

        A failed message is not acknowledged, so the broker must deliver it again. A dead message is
        stored and acknowledged; after `Inbox.retry`, a later call for its topic handles it too.

        If the broker may soon drop the message, the call waits until the database is available, and
        stores a copy that later calls retry in the same way.
        """
        if delivery.may_be_dropped:
            is_done: bool | None = await self._handle_despite_outages(delivery, "")
        else:
            is_done = await self._handle(delivery, "", is_redelivered=delivery.redelivered)
        if is_done and time.monotonic() >= self._poll_at:
            self._poll_at = time.monotonic() + POLL_INTERVAL_S
            while (due := await self._claim("")) and await self._handle(*due, is_redelivered=True):
                pass
        return bool(is_done)

    async def _receive(
        self, deliveries: AsyncIterable[Delivery], source: str, turn: asyncio.Lock
    ) -> None:
        async for delivery in deliveries:
            try:
                async with turn:
                    await self._handle_despite_outages(delivery, source)
            except Exception as error:
                logger.warning(_NOT_ACKNOWLEDGED, delivery.message.id, error)

    async def _retry_stored(self, source: str, turn: asyncio.Lock) -> None:
        # The deliveries go first, in case the stored messages crash one process after another.
        await asyncio.sleep(POLL_INTERVAL_S)
        while True:
            async with turn:
                began_at, due = time.monotonic(), await self._claim(source)
                is_done = due is not None and await self._handle_despite_outages(*due)
            if due is None:
                await asyncio.sleep(POLL_INTERVAL_S)
            elif not is_done:
                # Retries that fail slowly leave at least half of the time to new messages.
                await asyncio.sleep(min(time.monotonic() - began_at, _CHECK_INTERVAL_S))

    async def _claim(self, source: str) -> tuple[Delivery, str] | None:
        """Return a stored message that is due, and its source."""
        stored, sources = self._inbox.stored, [source] if source else list(self._topics)
        if time.monotonic() >= self._check_at:
            self._check_at = time.monotonic() + _CHECK_INTERVAL_S
            await self._try(self._check_stored)
        due = await self._try(lambda connection: stored.claim(connection, sources))
        return None if due is None else (Delivery(due[0], redelivered=True, on_ack=None), due[1])

    def _check_stored(self, connection: Connection) -> None:
        self._inbox.stored.unblock_all(connection)
        if dead := self._inbox.stored.count_dead(connection):
            group = self._inbox.group
            logger.error("the inbox of %s has %d dead messages; retry or skip them", group, dead)

    async def _handle_despite_outages(self, delivery: Delivery, source: str) -> bool:
        is_redelivered = delivery.redelivered
        while (
            is_done := await self._handle(delivery, source, is_redelivered=is_redelivered)
        ) is None:
            # Counts the attempts, in case the handler itself ends its connection.
            is_redelivered = True
            await asyncio.sleep(OUTAGE_DELAY_S)
        return is_done

    async def _handle(
        self, delivery: Delivery, source: str, *, is_redelivered: bool
    ) -> bool | None:
        """Return whether a delivery is done; None if the database is unavailable."""
        message = delivery.message
        if not source and message.topic not in self._topics:
            self._topics.append(message.topic)
        if isinstance(message, UnreadableMessage):
            name = source or message.topic
            if not await self._try(lambda one: self._inbox.store_unreadable(one, message, name)):
                return None
            await delivery.ack()
            return False
        # Whether the broker keeps the message after a failure.
        may_stay = not source
        if delivery.may_be_dropped:
            source = source or message.topic
        state, is_key_stored, failure = State.PROCESSING, False, None
        try:
            await self._database.keep_private()
            may_be_duplicate = is_redelivered or self._inbox.is_expired(message)
            if may_be_duplicate or (source and message.key):
                begin = partial(self._begin, delivery, source, may_be_duplicate, may_stay)
                state, is_key_stored, is_taken_over = await self._database.run(begin)
                if is_taken_over:
                    await _leave_broker(delivery)
            if state is State.PROCESSING:
                with handling(self._inbox.group, message.id):
                    failure = await self._process(message, source)
                state = State.DONE
        except Exception as error:
            if is_outage(error) or isinstance(error, UnsupportedDatabase):
                self._outage_log.warn("inbox database error", driver_message(error))
                return None
            failure = error
        if failure is not None:
            state = await self._record_failure(message, source, failure)
            if state is State.FAILED and may_stay:
                return False
        if state is State.DEAD:
            cause = "it has failed too often, or its handler has committed early"
            if self._inbox.is_expired(message):
                cause = "it is older than the retention"
            logger.error(
                "message %s (%s) is dead, because %s; retry or skip it",
                message.id,
                message.topic,
                cause,
            )
        if is_key_stored:
            await self._try(lambda one: self._inbox.stored.unblock(one, source, message.key))
        await delivery.ack()
        await self._purge()
        return state is State.DONE

    def _begin(
        self,
        delivery: Delivery,
        source: str,
        may_be_duplicate: bool,
        may_stay: bool,
        connection: Connection,
    ) -> _Begun:
        """Count an attempt, and store a message that must not stay in its broker."""
        message, stored = delivery.message, self._inbox.stored
        before = stored.state_of(connection, message) if source and may_be_duplicate else None
        # `handle` retries no copy in a quiet queue, so a message that only fails is not taken over.
        stays = may_stay and before in (State.FAILED, State.BLOCKED)
        head = stored.head(connection, source, message.key) if source else None
        # A message that was written before the head passes it, because the head may depend on it.
        is_behind = head and head.message_id != message.id and head.written_at <= message.created_at
        blocked_by = head.message_id if head and is_behind and not stays else ""
        # An attempt without an outcome has crashed, and each further crash would count against the
        # other deliveries of this consumer too.
        needs_copy = delivery.may_be_dropped or before == State.PROCESSING
        state = State.PROCESSING
        if blocked_by or may_be_duplicate or needs_copy:
            state = self._inbox.begin(connection, message, _source=source)
        if state is State.DEAD:
            stored.store(connection, message, source or message.topic)
        elif state is State.PROCESSING and blocked_by:
            state = State.BLOCKED
            stored.store(connection, message, source, blocked_by)
        elif state is State.PROCESSING and needs_copy:
            stored.store_claimed(connection, message, source)
            return _Begun(state, is_key_stored=True, is_taken_over=not stays)
        return _Begun(state, is_key_stored=head is not None)

    async def _record_failure(self, message: Message, source: str, error: BaseException) -> State:
        shown = masked(error, [message.payload])
        reason = f"{type(error).__name__}: {shown}"

        def record(connection: Connection) -> State:
            state = self._inbox.fail(connection, message, reason, _source=source)
            if state is State.DEAD or (state is State.FAILED and source):
                self._inbox.stored.store(connection, message, source or message.topic)
            return state

        logger.warning(
            "message %s (%s) failed: %s", message.id, message.topic, reason, exc_info=shown
        )
        # Until the message is stored, later messages of its key would pass it.
        while (state := await self._try(record)) is None and source:  # noqa: ASYNC110
            await asyncio.sleep(OUTAGE_DELAY_S)
        return state or State.FAILED

    async def _try[ResultT](self, work: Callable[[Connection], ResultT]) -> ResultT | None:
        """Run a transaction whose failure only delays a message; return None if it fails."""
        try:
            return await self._database.run(work)
        except Exception as error:
            self._outage_log.warn("inbox database error", driver_message(error))
            return None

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

    async def _process(self, message: Message, source: str) -> BaseException | None:
        """Run the handler and commit. Return an error that only looks like an outage or a stop."""
        subject = f"the handler of {message.topic}"
        attempt = partial(self._take_and_commit, message, source, subject, Reruns())
        try:
            return await self._database.call(lambda: Retries().run(attempt))
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            # The handler has awaited something that was cancelled.
            return error

    def _take_and_commit(
        self, message: Message, source: str, subject: str, reruns: Reruns
    ) -> Exception | None:
        handler = partial(self._handler, message)
        deadline, is_new = time.monotonic() + self._limits.deadline_ms / 1_000, False
        try:
            with (
                running_callbacks([message], is_async=self._guarded.dialect.is_async),
                self._guarded.begin(self._limits) as transaction,
            ):
                transaction.expects_handler = True
                transaction.backend.limit_transaction(self._limits, transaction.send)
                needs_mark = not transaction.backend.rejects_early_commits
                with lock_as_outage():
                    if needs_mark:
                        is_new = self._inbox.take_as_running(transaction.handle, message, source)
                    else:
                        is_new = self._inbox.take(transaction.handle, message, _source=source)
                try:
                    if is_new:
                        reject_false(transaction.guard_handler(handler, subject, reruns), subject)
                except Exception as error:
                    if transaction.handle.invalidated or not is_outage(error):
                        raise
                    # The outage is of another database, which other messages may not need.
                    return error
                if is_new and needs_mark:
                    self._inbox.finish(transaction.handle, message)
                transaction.commit()
        except Exception as error:
            if not is_new or time.monotonic() < deadline:
                raise
            # A handler that is too slow loses its connection, but must not delay other keys.
            return error
        return None


async def _leave_broker(delivery: Delivery) -> None:
    """Acknowledge a message that the inbox has stored, so that `ack` does nothing from now on."""
    try:
        await delivery.ack()
    except Exception as error:
        logger.warning(_NOT_ACKNOWLEDGED, delivery.message.id, error)
    delivery.on_ack = None
