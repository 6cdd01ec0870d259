"""The inbox table and its statements."""

from enum import StrEnum
from functools import cache

from sqlalchemy import (
    BigInteger,
    Boolean,
    CheckConstraint,
    Column,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
    bindparam,
    delete,
    func,
    null,
    select,
    true,
    update,
)

from trypact._database.conversion import convertible, extend_alembic
from trypact._database.dialects import backend_of
from trypact._database.dialects.mysql import BYTES, TABLE_OPTIONS, by_primary_key
from trypact._database.schema import keep_private
from trypact.fence._conversion.messages import INBOX
from trypact.fence._conversion.tables import CONVERSIONS
from trypact.outbox._message import (
    GROUP_BYTES_MAX,
    ID_BYTES_MAX,
    KEY_BYTES_MAX,
    TAG_BYTES_MAX,
    TOPIC_BYTES_MAX,
)

# The name of a subscription: a topic, or the name of a RabbitMQ queue.
SOURCE_BYTES_MAX = 255
# The values of a row that holds no copy of its message.
_NOT_STORED = dict.fromkeys(
    ("source", "message_key", "tag", "sender", "payload", "written_at", "due_at"), null()
)


class State(StrEnum):
    """The state of a message in the inbox of a consumer group."""

    # A redelivered message is being handled, or its consumer has crashed.
    PROCESSING = "PROCESSING"
    # Its effects are committed; duplicates are ignored.
    DONE = "DONE"
    # Its handler raised and was rolled back; it is retried.
    FAILED = "FAILED"
    # Stored behind an earlier message of its key that has failed.
    BLOCKED = "BLOCKED"
    # Out of attempts, unreadable or older than the retention: an operator must retry or skip it.
    DEAD = "DEAD"


# All states but DONE.
OPEN_STATES = (State.PROCESSING, State.FAILED, State.BLOCKED, State.DEAD)


def inbox_table(metadata: MetaData, name: str = "trypact_inbox") -> Table:
    """Return the inbox table on a service's own MetaData, so that its migrations create it.

    >>> import sqlalchemy as sa
    >>> metadata = sa.MetaData()
    >>> inbox = Inbox("warehouse", table=inbox_table(metadata))
    >>> metadata.create_all(engine)
    >>> sorted(metadata.tables)
    ['trypact_inbox']
    """
    extend_alembic()
    states = ", ".join(f"'{state.value}'" for state in State)
    table: Table = Table(
        name,
        metadata,
        Column("group_name", String(GROUP_BYTES_MAX), primary_key=True),
        Column("message_id", String(ID_BYTES_MAX), primary_key=True),
        Column("topic", String(TOPIC_BYTES_MAX), nullable=False),
        Column("state", String(16), nullable=False),
        # Number of attempts since the first delivery or the last `retry`.
        Column("attempt_count", Integer, key="attempts", nullable=False),
        # The exception of the last failed handler.
        Column("last_error", Text, nullable=False),
        # Microseconds since 1970-01-01T00:00Z by the clock of this process.
        Column("created_at", BigInteger, nullable=False),
        Column("updated_at", BigInteger, nullable=False),
        # The name of the subscription, and the fields of the message. These columns are NULL unless
        # the inbox has taken the message over from its broker, and once it is DONE.
        Column("source", String(SOURCE_BYTES_MAX)),
        Column("message_key", String(KEY_BYTES_MAX)),
        Column("tag", String(TAG_BYTES_MAX)),
        Column("sender", String(GROUP_BYTES_MAX)),
        Column("payload", BYTES),
        Column("written_at", BigInteger),
        # When a consumer retries the message; NULL if it is blocked or dead.
        Column("due_at", BigInteger),
        # True while the handler runs, which other transactions see only after an early commit.
        Column("committed_early", Boolean),
        CheckConstraint(f"state IN ({states})", name=f"{name}_state"),
        **TABLE_OPTIONS,
    )
    Index(f"{name}_age", table.c.group_name, table.c.state, table.c.updated_at)
    Index(f"{name}_due", table.c.due_at)
    order_in_key = ("message_key", "group_name", "source", "written_at", "created_at")
    Index(f"{name}_key", *table.c[order_in_key])
    return keep_private(convertible(table, INBOX, CONVERSIONS))


class Statements:
    """The statements of one inbox."""

    def __init__(self, table: Table) -> None:
        columns = table.c
        at_key = (
            columns.group_name == bindparam("key_group"),
            columns.message_id == bindparam("key_id"),
        )
        # Locks the row where the database locks rows.
        read = columns["state", "attempts", "topic", "committed_early"]
        self.state = select(*read).where(*at_key).with_for_update()
        self.change = (
            update(table)
            .where(*at_key)
            .values(
                state=bindparam("state"),
                attempts=columns.attempts + bindparam("more", type_=Integer),
                last_error=bindparam("last_error"),
                committed_early=null(),
                updated_at=bindparam("now"),
            )
        )
        self.mark_running = self.change.values(committed_early=true())
        self.finish = self.change.values(_NOT_STORED)
        self.count = (
            select(columns.state, func.count(), func.min(columns.created_at))
            .where(columns.group_name == bindparam("key_group"))
            .group_by(columns.state)
        )
        expired = (
            columns.group_name == bindparam("key_group"),
            columns.state == State.DONE.value,
            columns.updated_at <= bindparam("before", type_=BigInteger),
        )
        self.expired = (
            select(columns.message_id, columns.updated_at)
            .where(*expired, columns.updated_at >= bindparam("since"))
            .order_by(columns.updated_at)
            .limit(bindparam("limit", type_=Integer))
        )
        at_ids = columns.message_id.in_(bindparam("ids", expanding=True))
        self.delete = by_primary_key(delete(table).where(*expired, at_ids))
        self._build_operator_statements(table)
        # By dialect; inserts a row unless it exists.
        self.insert = cache(lambda dialect: backend_of(dialect).insert_if_new(table))

    def _build_operator_statements(self, table: Table) -> None:
        """Build the statements for operators."""
        columns = table.c
        of_group = columns.group_name == bindparam("key_group")
        at_ids = columns.message_id.in_(bindparam("ids", expanding=True))
        dead = columns.state == State.DEAD.value
        self.entries = (
            select(
                columns.message_id,
                columns.topic,
                columns.state,
                columns.attempts,
                columns.last_error,
                columns.created_at,
                columns.message_key,
                columns.due_at,
            )
            .where(of_group, columns.state.in_(bindparam("states", expanding=True)))
            .order_by(columns.created_at, columns.message_id)
            .limit(bindparam("limit", type_=Integer))
        )
        retry = (
            update(table)
            .where(of_group)
            .values(state=State.FAILED.value, attempts=0, due_at=0, updated_at=bindparam("now"))
            .values(committed_early=null())
        )
        self.retry_all = retry.where(dead)
        self.retry = retry.where(dead | (columns.state == State.FAILED.value), at_ids)
        self.skip = (
            update(table)
            .where(of_group, columns.state != State.DONE.value, at_ids)
            .values(state=State.DONE.value, updated_at=bindparam("now"), **_NOT_STORED)
            .values(committed_early=null())
        )
