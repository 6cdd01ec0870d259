"""The fence's table, and the SQL statements for cleanup and inspection."""

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    ColumnElement,
    Insert,
    MetaData,
    String,
    Table,
    Text,
    TextClause,
    Update,
    and_,
    bindparam,
    case,
    delete,
    func,
    literal_column,
    or_,
    select,
    text,
    update,
)

from trypact._database.conversion import convertible, extend_alembic
from trypact._database.dialects import backend_of
from trypact._database.dialects.mysql import BYTES, LONG_TEXT, TABLE_OPTIONS, by_primary_key
from trypact._database.schema import keep_private
from trypact.fence._columns import FenceRow
from trypact.fence._conversion.sql import FENCE
from trypact.fence._conversion.tables import CONVERSIONS
from trypact.fence._inspection import CHECKED
from trypact.fence._rules import Status
from trypact.fence._sql.shard_keys import add_shard_column, shard_column

# The `updated_at` of this row is the latest cutoff of a cleanup that has deleted rows, and its
# `reason` is the fence's id, whose details are replaced together with it. No transaction has its
# xid, and scans begin after it.
MARKER_XID = ""
_MARKER = FenceRow(MARKER_XID, "", "", "", str(Status.CANCELLED), b"", "", 0, 0, 0)


def fence_table(metadata: MetaData, name: str = "trypact_fence", *, shard_by: str = "") -> Table:
    """Add the fence's table to a service's MetaData, so that its migrations create it.

    Args:
        metadata: the service's `MetaData`, such as `Base.metadata`.
        name: the table's name, optionally with its schema, as in "public.trypact_fence".
        shard_by: on a sharded keyspace of Vitess, the field of the payloads or the metadata that
            selects the shard of a handler's rows. It adds the column `shard_by_<field>`.

    Returns:
        The table, to pass as `table=` to `SqlAlchemyFence` or `AsyncSqlAlchemyFence`.

    >>> import sqlalchemy as sa
    >>> metadata = sa.MetaData()
    >>> fence = SqlAlchemyFence(engine, table=fence_table(metadata))
    >>> metadata.create_all(engine)
    >>> sorted(metadata.tables)
    ['trypact_fence']
    """
    extend_alembic()
    return define_table(metadata, name, shard_by=shard_by)


def define_table(metadata: MetaData, name: str = "trypact_fence", *, shard_by: str = "") -> Table:
    """Do the work of `fence_table` for a fence's own MetaData, without importing Alembic."""
    schema, _, name = name.rpartition(".")
    listed = ", ".join(f"'{status}'" for status in Status)
    table = Table(
        name,
        metadata,
        Column("xid", String(128), primary_key=True),
        Column("branch_id", String(64), primary_key=True),
        Column("action", String(129), nullable=False),
        Column("branch_kind", String(8), nullable=False),
        Column("status", String(16), nullable=False),
        Column("result", BYTES, nullable=False),
        Column("reason", Text, nullable=False),
        # Microseconds since 1970-01-01T00:00Z, by this service's clock.
        Column("created_at", BigInteger, nullable=False),
        Column("updated_at", BigInteger, nullable=False),
        Column("not_after", BigInteger, nullable=False),
        # A JSON object; see `trypact.fence._columns`.
        Column("details", LONG_TEXT),
        CheckConstraint(f"status IN ({listed})", name=f"{name}_status"),
        schema=schema or None,
        **TABLE_OPTIONS,
    )
    if shard_by:
        add_shard_column(table, shard_by)
    return convertible(keep_private(table), FENCE, CONVERSIONS)


class Statements:
    """The statements for one fence table. `key_values` returns the key's parameters."""

    def __init__(self, table: Table, dialect: str) -> None:
        columns = table.c
        by_key = (
            columns.xid == bindparam("key_xid"),
            columns.branch_id == bindparam("key_branch_id"),
        )
        self._define_cleanup(table)
        self.mark_cleanup = _mark_cleanup(table, dialect)
        # Without parameters, so that a pipeline does not prepare it.
        empty: ColumnElement[str] = literal_column("''")
        is_marker = [columns.xid == empty, columns.branch_id == empty]
        if name := shard_column(table):
            # The query then needs only one shard.
            is_marker.append(columns[name].is_(None))
        self.select_id = select(columns.reason).where(*is_marker)
        self.select_id_details = select(columns.details).where(*is_marker)
        self.set_id = _update(table, (*by_key, columns.reason == empty), "reason", "details")
        self._define_inspection(table)

    def _define_cleanup(self, table: Table) -> None:
        columns = table.c
        before_us = bindparam("before_us", type_=BigInteger)
        expired = (columns.updated_at <= before_us, columns.not_after <= before_us)
        checked = or_(
            *(
                and_(
                    columns.branch_kind.in_(map(str, rows.kinds)),
                    columns.status.in_(map(str, rows.statuses)),
                )
                for rows in CHECKED
            )
        )
        # Scans the primary key in ranges of a fixed number of rows, so that no statement is long
        # even if few rows are expired. An index on the times would slow down every call.
        follows = columns.xid > bindparam("after")
        limit = bindparam("limit", type_=BigInteger)
        keys = select(columns.xid).where(follows).order_by(columns.xid).limit(limit).subquery()
        self.select_range = select(func.max(keys.c.xid), func.count())
        self.select_expired = (
            select(
                columns.xid, columns.branch_id, columns.branch_kind, columns.status, columns.action
            )
            .where(follows, columns.xid <= bindparam("last"), checked, *expired)
            .order_by(columns.xid)
        )
        removable = delete(table).where(
            columns.xid.in_(bindparam("xids", expanding=True)),
            columns.action.in_(bindparam("actions", expanding=True)),
            columns.branch_kind.in_(bindparam("kinds", expanding=True)),
            columns.status.in_(bindparam("statuses", expanding=True)),
            *expired,
        )
        self.delete_removable = by_primary_key(removable)

    def _define_inspection(self, table: Table) -> None:
        columns = table.c
        names = ("xid", "branch_id", "action", "branch_kind", "status", "updated_at")
        rows = select(*(columns[name] for name in names))
        # Changes and locks no row, but fails on a standby, whose rows may be outdated, and on an
        # unconverted table. Vitess rejects an assignment to the column that selects the shard.
        self.require_primary = (
            update(table).where(text("1 = 0")).values(branch_kind=columns.branch_kind)
        )
        self.select_transactions = rows.where(columns.xid.in_(bindparam("xids", expanding=True)))
        after: ColumnElement[str] = bindparam("after")
        self.select_changed = (
            rows.where(
                columns.xid.between(after, bindparam("last")),
                or_(columns.xid > after, columns.branch_id > bindparam("after_branch_id")),
                columns.updated_at >= bindparam("since_us"),
            )
            .order_by(columns.xid, columns.branch_id)
            .limit(bindparam("limit", type_=BigInteger))
        )


def _mark_cleanup(table: Table, dialect: str) -> Insert:
    """Return the statement that advances the marker row to the cutoff `before_us`."""
    cutoff = bindparam("before_us", type_=BigInteger)
    stored = table.c.updated_at
    upsert = backend_of(dialect).upsert(table, case((stored < cutoff, cutoff), else_=stored))
    return upsert.values({**_MARKER._asdict(), "updated_at": cutoff})


def key_values(xid: str, branch_id: str) -> dict[str, str]:
    """Return the parameters for the key of a row."""
    return {"key_xid": xid, "key_branch_id": branch_id}


def _update(
    table: Table, where: tuple[ColumnElement[bool] | TextClause, ...], *names: str
) -> Update:
    return update(table).where(*where).values({name: bindparam(name) for name in names})
