"""The inbox: a row for each message that a consumer group has received.

The row is written in the local transaction of the message's effects. A duplicate delivery finds
the row, or waits for the transaction that is writing it. So effects happen once.

Rows are deleted after a retention. A message that is older than the retention and has no row may
therefore be a duplicate, so it becomes DEAD instead of being handled.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, MetaData, Table, select

from trypact._concurrency.clock import now_us
from trypact._database.private_tables import PrivateTables
from trypact._database.queries import Queries, Query, QueryPlan
from trypact._diagnostics.arguments import require_number
from trypact._drivers.registry import async_library_of, library_of
from trypact._replays import derived_id
from trypact._shared.protocol.text import shorten
from trypact.errors import ParticipantError
from trypact.inbox._stored import StoredMessages, copy_of
from trypact.inbox._tables import OPEN_STATES, State, Statements, inbox_table
from trypact.outbox._message import GROUP_BYTES_MAX, Message, validate_text
from trypact.outbox._scan_cursor import ScanCursor
from trypact.outbox._subscription import UnreadableMessage

PAGE_MAX = 1_000
_DAY_S = 86_400.0
_EXPIRED = (
    "it is older than the retention of the inbox, so it may have been handled before; retry it if "
    "it was not, otherwise skip it"
)
# The error of a row whose handler is running. Other transactions see it only after an early commit.
_COMMITTED_EARLY = (
    "its handler has committed early, so an unknown part of its writes is stored; remove that "
    "commit, and then undo the writes and retry the message, or complete them and skip it"
)


class Count(NamedTuple):
    """The number of messages in a state."""

    state: State
    messages: int
    # First delivery of the oldest, in microseconds since 1970-01-01T00:00Z.
    oldest_at: int


class Entry(NamedTuple):
    """The status of a message, for operators."""

    id: str
    topic: str
    state: State
    # Number of times its handling began.
    attempts: int
    # The exception of the last failed handler.
    last_error: str
    # Time of the first delivery, in microseconds since 1970-01-01T00:00Z.
    created_at: int
    # Of a message that is stored in the inbox: its key, and when a consumer retries it.
    key: str | None
    due_at: int | None


class _RecordedState(NamedTuple):
    """The state of a message, and whether this call has changed it."""

    state: State
    changed: bool


class Inbox:
    """The messages that one consumer group has received, in the database of their effects.

        with engine.begin() as connection:
            if inbox.take(connection, message):
                ...  # the effects, on the same connection

    Every method takes a connection with an open transaction, which it neither commits nor rolls
    back: a Connection or Session of SQLAlchemy, or a psycopg connection. Acknowledge the message
    to its broker after your commit. `Consumer` does all of this.

    Args:
        group: the consumer group. Each group handles every message once.
        attempts_max: the number of failed or crashed attempts after which a message is DEAD: it is
            kept, but not handled until `retry`.
        retention: seconds for which a `Consumer` recognises duplicates; None means forever. An
            older message without a row is DEAD.
        table: the result of `inbox_table`, if the service's migrations create the table.
        now: returns microseconds since 1970-01-01T00:00Z.

        >>> from trypact.outbox import Message
        >>> inbox = Inbox("warehouse")
        >>> with engine.begin() as connection:
        ...     inbox.create_tables(connection)
        >>> paid = Message("order.paid", {"order": 17})
        >>> for delivery in range(2):
        ...     with engine.begin() as connection:
        ...         print("ship" if inbox.take(connection, paid) else "shipped already")
        ship
        shipped already
    """

    def __init__(
        self,
        group: str,
        *,
        attempts_max: int = 20,
        retention: float | None = 30 * _DAY_S,
        table: Table | None = None,
        now: Callable[[], int] = now_us,
    ) -> None:
        require_number("attempts_max", attempts_max, 1, 1_000_000)
        if retention is not None:
            require_number("retention", retention, 1, 3_660 * _DAY_S, "seconds")
        self._attempts_max = attempts_max
        self.retention = retention
        self.group = validate_text("group", group, GROUP_BYTES_MAX, required=True)
        self.table = inbox_table(MetaData()) if table is None else table
        self._sql = Statements(self.table)
        self._private_tables = PrivateTables(self.table)
        self.stored = StoredMessages(self.table, self.group, now)
        self._now = now

    def create_tables(self, connection: Connection) -> None:
        """Create the table, or add the columns and indexes that an earlier version lacks.

        Raises WrongTable if another table has its name, or if it has rows of 0.9.0 that
        `trypact.fence.convert_tables` must convert first. On SQLite, this method converts them.
        """
        library = library_of(connection)
        library.create_table(connection, self.table)
        library.require_unsharded(connection, self.table)

    def take(self, connection: Any, message: Message, *, _source: str = "") -> bool:
        """Mark a message as DONE, and return whether the caller must now apply its effects.

        False means that it is a duplicate: skip the effects and acknowledge the message. Waits for
        a concurrent transaction that handles the same message. The result is False too for a
        message that is stored as DEAD: an `UnreadableMessage`, or a message whose id is already
        used in another topic.
        """
        record = self._record(message, State.DONE, _source)
        return library_of(connection).run_queries(connection, record).changed

    async def take_async(self, connection: Any, message: Message) -> bool:
        """Like `take`, for an AsyncConnection, an AsyncSession or an async psycopg connection."""
        record = self._record(message, State.DONE)
        return (await async_library_of(connection).run_queries_async(connection, record)).changed

    def take_as_running(self, connection: Connection, message: Message, source: str) -> bool:
        """Do the same as `take`, but keep the message DEAD until `finish` in this transaction.

        So a handler that commits early leaves its message to an operator, instead of as DONE.
        Raises ParticipantError for such a message.
        """
        record = self._record(message, State.DONE, source, is_running=True)
        taken = library_of(connection).run_queries(connection, record)
        if taken.state is State.DEAD:
            raise ParticipantError(_COMMITTED_EARLY)
        return taken.changed

    def finish(self, connection: Connection, message: Message) -> None:
        """Mark a message as DONE after `take_as_running` and its handler."""
        values = {"state": State.DONE.value, "more": 0, "last_error": "", "now": self._now()}
        connection.execute(self._sql.finish, {**self._key_of(message), **values})

    def is_expired(self, message: Message) -> bool:
        """Return whether a message is so old that the row of an earlier delivery may be deleted.

        Call `begin` for such a message before `take`, which does not check its age.
        """
        if self.retention is None or not message.created_at:
            return False
        return message.created_at < self._now() - self.retention * 1_000_000

    def begin(self, connection: Any, message: Message, *, _source: str = "") -> State:
        """Count an attempt before handling a redelivered message; commit before the handler runs.

        The count reveals messages that crash their consumer. Returns PROCESSING if the message is
        to be handled, otherwise DONE or DEAD.
        """
        record = self._record(message, State.PROCESSING, _source)
        return library_of(connection).run_queries(connection, record).state

    def fail(self, connection: Any, message: Message, error: str, *, _source: str = "") -> State:
        """Record a failed attempt, after its transaction was rolled back.

        Returns FAILED, DEAD after `attempts_max` attempts, or DONE if another consumer has handled
        the message meanwhile.
        """
        record = self._record(message, State.FAILED, _source, error)
        return library_of(connection).run_queries(connection, record).state

    def store_unreadable(self, connection: Any, message: UnreadableMessage, source: str) -> State:
        """Store a message as DEAD unless it has a row. `source` is the name of its subscription."""
        record = self._record(message, State.DEAD, source)
        return library_of(connection).run_queries(connection, record).state

    def counts(self, connection: Connection) -> list[Count]:
        """Return the number of the group's messages in each state."""
        found = connection.execute(self._sql.count, {"key_group": self.group})
        return [Count(State(state), messages, oldest) for state, messages, oldest in found]

    def other_groups(self, connection: Connection) -> list[str]:
        """Return the groups of the table if this one has no row, which suggests a wrong name."""
        name = self.table.c.group_name
        if connection.scalar(select(name).where(name == self.group).limit(1)):
            return []
        return list(connection.scalars(select(name).distinct().order_by(name)))

    def entries(
        self,
        connection: Connection,
        states: Sequence[State] = OPEN_STATES,
        limit: int = 100,
    ) -> list[Entry]:
        """Return up to `limit` (at most 1 000) of the group's messages, oldest first."""
        values = {
            "key_group": self.group,
            "states": [state.value for state in states],
            "limit": min(limit, PAGE_MAX),
        }
        return [
            Entry._make(row)._replace(state=State(row.state))
            for row in connection.execute(self._sql.entries, values)
        ]

    def retry(self, connection: Connection, ids: Sequence[str] | None = None) -> int:
        """Reset dead messages, so that a running `Consumer` handles them, and return their number.

        Args:
            connection: a connection with an open transaction.
            ids: the ids of dead or failed messages. By default, all dead messages are reset.
        """
        values: dict[str, Any] = {"key_group": self.group, "now": self._now()}
        if ids is None:
            return connection.execute(self._sql.retry_all, values).rowcount
        return connection.execute(self._sql.retry, {**values, "ids": list(ids)}).rowcount

    def skip(self, connection: Connection, ids: Sequence[str]) -> int:
        """Mark messages as DONE without effects, and return how many were not DONE before.

        This deletes their payloads, and unblocks their keys.
        """
        values = {"key_group": self.group, "now": self._now(), "ids": list(ids)}
        count = connection.execute(self._sql.skip, values).rowcount
        self.stored.unblock_all(connection)
        return count

    def purge(
        self, connection: Connection, older_than: float, *, _cursor: ScanCursor | None = None
    ) -> int:
        """Delete messages that were DONE at least `older_than` seconds ago.

        Returns their number, at most 1 000; call it again until it returns less. `Consumer` calls
        it automatically. With `older_than` below the retention, a later duplicate is handled again.
        """
        cursor, before = _cursor or ScanCursor(), self._now() - round(older_than * 1e6)
        values = {"key_group": self.group, "before": before}
        with cursor.search(connection) as since:
            page = {**values, "since": since, "limit": PAGE_MAX}
            rows = connection.execute(self._sql.expired, page).all()
        cursor.position = rows[0].updated_at if rows else before
        ids = [row.message_id for row in rows]
        return connection.execute(self._sql.delete, {**values, "ids": ids}).rowcount if ids else 0

    def _key_of(self, message: Message) -> dict[str, str]:
        return {"key_group": self.group, "key_id": message.id}

    def _record(
        self,
        message: Message,
        state: State,
        source: str = "",
        last_error: str = "",
        *,
        is_running: bool = False,
    ) -> QueryPlan[_RecordedState]:
        """Write the new state of a message unless it is DONE; return the resulting state."""
        now, is_expired = self._now(), state is not State.DONE and self.is_expired(message)
        first = State.DEAD if is_expired else self._limit(state, 0, 1)
        values: dict[str, Any] = {
            "group_name": self.group,
            "message_id": message.id,
            "topic": message.topic,
            "state": first.value,
            "attempts": 1,
            "last_error": _EXPIRED if is_expired else shorten(last_error),
            "created_at": now,
            "updated_at": now,
        }
        if isinstance(message, UnreadableMessage):
            values |= {"state": State.DEAD.value, "last_error": message.reason}
            values |= copy_of(message, source or message.topic)
        mark = {"state": State.DEAD.value, "last_error": _COMMITTED_EARLY} if is_running else {}
        first_mark = mark | {"committed_early": True} if is_running else {}
        key = self._key_of(message)

        def queries(dialect: str) -> Queries[_RecordedState]:
            yield from self._private_tables.check(dialect)
            inserted = yield Query(self._sql.insert(dialect), values | first_mark)
            rows = [] if inserted.changed == 1 else (yield Query(self._sql.state, key)).rows
            if rows and (topic := rows[0][2]) != message.topic:
                yield Query(self._sql.insert(dialect), values | _conflict(message, source, topic))
                # After DEAD, the consumer would copy it into the row of the other message.
                return _RecordedState(State.DONE, changed=False)
            if isinstance(message, UnreadableMessage):
                return _RecordedState(State.DEAD, changed=False)
            if inserted.changed == 1:
                return _RecordedState(first, changed=True)
            if not rows:
                # The row was DONE, and has just been purged.
                return _RecordedState(State.DONE, changed=False)
            if not (change := self._change(rows[0], state, last_error, is_expired=is_expired)):
                return _RecordedState(State(rows[0][0]), changed=False)
            after = State(change["state"])
            update = self._sql.finish if after is State.DONE else self._sql.change
            if is_running:
                update = self._sql.mark_running
            yield Query(update, {**key, **change, **mark, "now": now})
            return _RecordedState(after, changed=True)

        return queries

    def _change(
        self, row: Sequence[Any], state: State, last_error: str, *, is_expired: bool
    ) -> dict[str, Any] | None:
        """Return the values with which an existing row records a state; None if it must stay."""
        stored_state, attempts, _, has_committed_early = row
        before = State(stored_state)
        # `begin` has already counted the attempt of a message in PROCESSING.
        more = 0 if before is State.PROCESSING and state is not State.PROCESSING else 1
        after = self._limit(state, attempts, more)
        # Only an operator knows whether such a message was handled before.
        needs_operator = is_expired or has_committed_early
        if before is State.DONE or (before is State.DEAD and (needs_operator or after is before)):
            return None
        error = shorten(last_error)
        if after is State.DEAD and state is State.PROCESSING:
            more, error = 0, f"the consumer crashed while handling it ({attempts} attempts)"
        return {"state": after.value, "more": more, "last_error": error}

    def _limit(self, state: State, attempts: int, more: int) -> State:
        """Return DEAD instead of `state` if `attempts_max` attempts have failed."""
        failed = attempts if state is State.PROCESSING else attempts + more
        if state is not State.DONE and failed >= self._attempts_max:
            return State.DEAD
        return state


def _conflict(message: Message, source: str, other_topic: str) -> dict[str, Any]:
    """Return the columns of a message whose id is taken. It is DEAD, as it may be a routed copy."""
    return copy_of(message, source or message.topic) | {
        "message_id": f"conflict-{derived_id(message.topic, message.id)}",
        "state": State.DEAD.value,
        "last_error": f"a message of {other_topic} has the same id {message.id!r}; skip it if it "
        "is a duplicate, otherwise retry it, and make ids unique among topics, "
        "for example with `message_id`",
    }
