"""The relay's part of events: one copy for each subscriber, and events without a subscriber.

A relay closes an event, and inserts its copies, in one transaction. A copy is an ordinary message
to the subscriber's action. Its key names the subscriber, so a subscriber that is down or stuck
delays no other. The next event of a key is due only after this commit, so the copies are numbered
in the order of their events.
"""

from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Any

from sqlalchemy import Connection, Table, bindparam, func, select, true, update

from trypact._database.dialects.mysql import update_by_primary_key
from trypact._replays import derived_id
from trypact._shared.protocol.limits import RELAY_CLAIM_BYTES_MAX
from trypact.outbox._message import KEY_BYTES_MAX, OPEN_STATES, Kind, Message, State
from trypact.outbox._publisher import Subscribed
from trypact.outbox._sequence import PostgresqlSequence
from trypact.outbox._tables import Statements, has_kind

EVENTS_AND_COPIES = (Kind.EVENT, Kind.COPY)
NO_SUBSCRIBER = "its topic has no subscriber"
# The count of skipped events stops here, so that it stays cheap if a busy topic has no subscriber
# on purpose.
SKIPPED_COUNT_MAX = 10_000


class Events:
    """The events of one outbox. Each method works in the caller's transaction."""

    def __init__(self, table: Table, statements: Statements, sequence: PostgresqlSequence) -> None:
        columns, self._statements, self._sequence = table.c, statements, sequence
        events_and_copies = has_kind(columns.kind, EVENTS_AND_COPIES)
        at_seqs = columns.seq.in_(bindparam("seqs", expanding=True))
        is_claimed = columns.claim == bindparam("by")
        self._lock = (
            update_by_primary_key(table)
            .where(at_seqs, is_claimed)
            .values(updated_at=bindparam("now"))
        )
        self._claimed = select(columns.seq).where(at_seqs, is_claimed)
        self._skip = self._lock.values(
            claim="",
            state=State.SKIPPED.value,
            no_subscriber=True,
            last_error=NO_SUBSCRIBER,
            due_at=None,
        )
        self._make_due = (
            update(table)
            .where(columns.due_at > bindparam("now"), events_and_copies)
            .values(due_at=bindparam("now"))
        )

        is_open = columns.state.in_([state.value for state in OPEN_STATES])
        self._count_open = select(func.count()).select_from(table).where(is_open)
        self._count_rejected = self._count_open.where(columns.failures > 0, events_and_copies)
        is_skipped = (columns.state == State.SKIPPED.value) & (columns.no_subscriber == true())
        skipped = select(columns.topic).where(is_skipped)
        self._count_skipped = select(func.count()).select_from(
            skipped.limit(SKIPPED_COUNT_MAX).subquery()
        )
        of_topic = select(columns.id).where(columns.topic == bindparam("topic"))
        self._skipped_ids = of_topic.where(is_skipped).order_by(columns.seq)
        self._open_ids = of_topic.where(is_open).order_by(columns.seq.desc())
        self._skipped_since = (
            skipped.add_columns(func.count().label("events"))
            .where(columns.updated_at >= bindparam("since"))
            .group_by(columns.topic)
        )

    def write_copies(
        self,
        connection: Connection,
        claim: str,
        events: Mapping[int, tuple[Message, Subscribed]],
        now: int,
    ) -> list[Message]:
        """Insert the copies of claimed events, which are given by `seq`, before they are closed.

        An event without a subscriber is skipped, so that it does not block the other topics of its
        key. Returns these events.
        """
        by: dict[str, Any] = {"by": claim, "now": now, "seqs": sorted(events)}
        # After the claim has passed to another relay, a copy could follow those of later events.
        # The lock is a write, because SQLite has no other.
        if connection.execute(self._lock, by).rowcount < len(events):
            events = {seq: events[seq] for seq in connection.scalars(self._claimed, by)}
        rows = [
            _copy_row(event, action, now)
            for event, subscribed in events.values()
            for action in subscribed.actions
        ]
        if rows:
            self._sequence.advance_if_behind(connection, min(events))
            # A driver may encode all rows at once, and a topic can have many subscribers.
            largest_bytes = max(len(row["payload"]) for row in rows)
            add = self._statements.add_if_new(connection.dialect.name)
            page_size = max(RELAY_CLAIM_BYTES_MAX // (largest_bytes + 1), 1)
            for page in batched(rows, page_size, strict=False):
                connection.execute(add, page)
        skipped = {seq: event for seq, (event, result) in events.items() if not result.actions}
        if skipped:
            connection.execute(self._skip, by | {"seqs": list(skipped)})
        return list(skipped.values())

    def end_backoffs(self, connection: Connection, now: int) -> None:
        """Make the events and copies due that wait for a retry, or for the end of a claim."""
        connection.execute(self._make_due, {"now": now})

    def skipped_ids(self, connection: Connection, topic: str) -> Sequence[str]:
        """Return the ids of the events of a topic that had no subscriber, oldest first."""
        return connection.scalars(self._skipped_ids, {"topic": topic}).all()

    def open_ids(self, connection: Connection, topic: str) -> Sequence[str]:
        """Return the ids of the open rows of a topic, newest first."""
        return connection.scalars(self._open_ids, {"topic": topic}).all()

    def count_open(self, connection: Connection) -> int:
        """Return the number of open events, copies and messages."""
        return int(connection.execute(self._count_open).scalar_one())

    def count_rejected(self, connection: Connection) -> int:
        """Return the number of open events and copies that the coordinator has last rejected."""
        return int(connection.execute(self._count_rejected).scalar_one())

    def count_skipped(self, connection: Connection) -> int:
        """Return the number of events without a subscriber, up to `SKIPPED_COUNT_MAX`."""
        return int(connection.execute(self._count_skipped).scalar_one())

    def skipped_since(self, connection: Connection, since: int) -> dict[str, int]:
        """Return the number of events without a subscriber since an instant, by topic."""
        rows = connection.execute(self._skipped_since, {"since": since})
        return {row.topic: row.events for row in rows}


def _copy_row(event: Message, action: str, now: int) -> dict[str, Any]:
    """Return the copy for a subscriber. Its id is derived, so a replayed event is a duplicate."""
    subscriber = action.partition(".")[0]
    key = f"{subscriber}/{event.key}"
    if len(key.encode()) > KEY_BYTES_MAX:
        key = f"{subscriber}/{derived_id(event.key)}"
    return {
        "kind": Kind.COPY.value,
        "id": f"trypact.copy.{derived_id(event.id, subscriber)}",
        "topic": action,
        "event_topic": event.topic,
        "tag": "",
        "message_key": key,
        "group_name": "",
        "payload": event.payload,
        "state": State.NEW.value,
        "attempts": 0,
        "failures": 0,
        "last_error": "",
        "claim": "",
        "created_at": event.created_at,
        "updated_at": now,
        "due_at": 0,
    }
