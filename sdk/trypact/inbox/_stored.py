"""Messages that the inbox has taken over from their broker, because they cannot be handled now.

A message that stays in its broker delays others: it fills a prefetch window, or stops a partition.
So a consumer copies it into its row of the inbox, acknowledges it, and retries it from there. Later
messages of its key are stored behind it as BLOCKED, until it is done or dead.

The inbox takes a message over at its first failure, because waiting until it is dead would delay
the others for minutes. Dead letter queues and retry topics work differently in each broker, lose
the order of a key, and cannot commit together with the handler's effects.
"""

from collections.abc import Callable, Collection
from typing import Any

from sqlalchemy import Connection, Table, bindparam, func, select, update

from trypact.inbox._tables import State
from trypact.outbox._message import Message, set_unchecked

# The delay after a failed attempt doubles from the first value to the second.
RETRY_INITIAL_S, RETRY_MAX_S = 1.0, 60.0
# After this time, another consumer can take a message whose consumer has crashed.
CLAIM_S = 60.0
# The shorter time for a message that will probably crash this consumer too, so that it is soon
# dead. If it is only slow, the other consumer waits for the lock of its row.
CLAIM_AFTER_CRASH_S = 5.0


def copy_of(message: Message, source: str) -> dict[str, Any]:
    """Return the columns that hold a message which is not due."""
    return {
        "source": source,
        "message_key": message.key,
        "tag": message.tag,
        "sender": message.group,
        "payload": message.payload,
        "written_at": message.created_at,
        "due_at": None,
    }


class StoredMessages:
    """The stored messages of one group. Each method works in the caller's transaction.

    The `source` of a message is the name of its subscription. Only a consumer of that subscription
    takes the message, because the consumers of a group can have a handler for each topic.
    """

    def __init__(self, table: Table, group: str, now: Callable[[], int]) -> None:
        self._now = now
        columns = table.c
        of_group = columns.group_name == group
        at_id = (of_group, columns.message_id == bindparam("key_id"))
        self._state = select(columns.state, columns.attempts).where(*at_id)
        self._update = update(table).where(*at_id)
        self._make_due = self._update.where(
            columns.due_at.is_(None), columns.state.not_in([State.DONE.value, State.DEAD.value])
        )
        self._claim = self._update.where(columns.due_at <= bindparam("now"))
        self._head = (
            select(columns.message_id, columns.written_at, columns.due_at)
            .where(
                of_group,
                columns.message_key == bindparam("key"),
                columns.source == bindparam("source"),
                columns.state != State.DEAD.value,
            )
            .order_by(columns.written_at, columns.created_at)
            .limit(1)
        )
        self._due = (
            select(table)
            .where(
                of_group,
                columns.due_at <= bindparam("now"),
                columns.source.in_(bindparam("sources", expanding=True)),
            )
            .order_by(columns.due_at)
            .limit(1)
            .with_for_update(skip_locked=True)
        )
        pending = [state.value for state in (State.PROCESSING, State.FAILED, State.BLOCKED)]
        self._stalled_keys = (
            select(columns.source, columns.message_key)
            .where(of_group, columns.state.in_(pending), columns.source.is_not(None))
            .group_by(columns.source, columns.message_key)
            .having(func.count(columns.due_at) == 0)
        )
        self._dead = select(func.count()).where(of_group, columns.state == State.DEAD.value)

    def head(self, connection: Connection, source: str, key: str) -> Any:
        """Return the row of the first message of a key that is not dead, without its payload."""
        if not key:
            return None
        return connection.execute(self._head, {"source": source, "key": key}).first()

    def store(
        self, connection: Connection, message: Message, source: str, blocked_by: str = ""
    ) -> None:
        """Copy a message into its row, after `Inbox.begin` or `Inbox.fail` in this transaction."""
        key = {"key_id": message.id}
        state, attempts = connection.execute(self._state, key).one()
        values = copy_of(message, source)
        if blocked_by:
            reason = f"waits for message {blocked_by} of its key"
            values |= {"state": State.BLOCKED.value, "attempts": attempts - 1, "last_error": reason}
        elif state == State.FAILED:
            delay = min(RETRY_INITIAL_S * 2.0 ** min(attempts - 1, 60), RETRY_MAX_S)
            values["due_at"] = self._now() + round(delay * 1e6)
        connection.execute(self._update, key | values)

    def state_of(self, connection: Connection, message: Message) -> str | None:
        """Return the state of a message; None if it has no row."""
        state: str | None = connection.scalar(self._state, {"key_id": message.id})
        return state

    def store_claimed(self, connection: Connection, message: Message, source: str) -> None:
        """Copy a message that this consumer is about to handle, as if it had claimed the copy."""
        due_at = self._now() + round(CLAIM_AFTER_CRASH_S * 1e6)
        values = copy_of(message, source) | {"due_at": due_at}
        connection.execute(self._update, {"key_id": message.id, **values})

    def claim(self, connection: Connection, sources: Collection[str]) -> tuple[Message, str] | None:
        """Return a due message and its source, which other consumers then leave for a while."""
        now = self._now()
        row = connection.execute(self._due, {"now": now, "sources": sorted(sources)}).first()
        if row is None:
            return None
        seconds = CLAIM_AFTER_CRASH_S if row.state == State.PROCESSING else CLAIM_S
        # Checks `due_at` again, because SQLite has no row locks.
        values = {"key_id": row.message_id, "now": now, "due_at": now + round(seconds * 1e6)}
        if not connection.execute(self._claim, values).rowcount:
            return None
        fields = {"key": row.message_key, "tag": row.tag, "group": row.sender, "id": row.message_id}
        message = Message(row.topic, created_at=row.written_at, **fields)
        return set_unchecked(message, payload=bytes(row.payload)), row.source

    def unblock(self, connection: Connection, source: str, key: str) -> None:
        """Make the head of a key due, if it is blocked.

        Call it after the commit that has blocked or closed a message of the key. Of two concurrent
        commits, the later one then sees both.
        """
        # On MySQL, even an update that changes nothing would wait for the handler of the head.
        if (head := self.head(connection, source, key)) and head.due_at is None:
            connection.execute(self._make_due, {"key_id": head.message_id, "due_at": self._now()})

    def unblock_all(self, connection: Connection) -> None:
        """Call `unblock` for each key without a due message, for example after a crash."""
        for source, key in connection.execute(self._stalled_keys).all():
            self.unblock(connection, source, key)

    def count_dead(self, connection: Connection) -> int:
        """Return the number of dead messages."""
        return connection.execute(self._dead).scalar_one()
