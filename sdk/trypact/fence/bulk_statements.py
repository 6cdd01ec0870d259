"""SQL statements for many fence rows at once: one round trip to insert, read or update a batch.

The given rows are sorted by key, and each key occurs once. No statement joins the table with its
parameters, since the planner could choose a table scan while the table is small and keep that plan
while it grows. So PostgreSQL reads row by row inside one statement (LATERAL), and updates are
inserts that always conflict with an existing row.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

from sqlalchemy import Table, text

from trypact._database.compiled import Parameters, compiled, table_name
from trypact._database.handlers.guard import SqlDatabase, SqlTransaction
from trypact.call import FenceRequest
from trypact.fence.rules import WITH_RESULT, FenceRow, Key, Row, Status, new_row

_COLUMNS = ", ".join(FenceRow._fields)
# The `created_at` of a row that replaces a row in TRIED.
_AFTER_TRY = -1
_READ = "action, kind, status, result, reason"
_UPDATED = ("status", "result", "reason", "updated_at")
_ON_CONFLICT_UPDATE = "ON CONFLICT (xid, branch_id) DO UPDATE SET " + ", ".join(
    f"{name} = excluded.{name}" for name in _UPDATED
)


class BulkStatements(Protocol):
    """The statements for many rows of a fence's table."""

    def claim(self, rows: Sequence[FenceRow]) -> list[tuple[str, Parameters]]:
        """Return the statements that insert new rows; the last one returns the claimed keys.

        They wait for concurrent transactions that have inserted one of the keys. On a server, the
        `claimed_row` of a Confirm or Cancel claims its row in TRIED instead. If its key is not
        returned, the transaction must roll back, because it may have inserted that row.
        """
        ...

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        """Return the existing rows, locked in databases with row locks."""
        ...

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        """Return the statement that updates rows which the transaction has inserted or locked."""
        ...


def bulk_statements(table: Table, database: SqlDatabase) -> BulkStatements:
    """Return the statements for a table in a database."""
    name = table_name(table, database.dialect, database.schemas)
    if database.dialect.name == "postgresql":
        return _PostgresStatements(name, database)
    return _SqliteStatements(name) if database.dialect.name == "sqlite" else _MysqlStatements(name)


def claimed_row(call: FenceRequest, now_us: int) -> FenceRow:
    """Return the row with which `claim` records the success of a call in advance."""
    row = new_row(call, now_us)
    return row if call.operation in WITH_RESULT else row._replace(created_at=_AFTER_TRY)


def row_of(action: str, kind: str, status: str, result: Any, reason: str) -> Row:
    """Return a row from the values that a driver has read."""
    return Row(action, kind, Status(status), bytes(result), reason)


def _rows(found: Iterable[Any]) -> dict[Key, Row]:
    return {(xid, branch_id): row_of(*columns) for xid, branch_id, *columns in found}


class _PostgresStatements:
    """Sends all rows as one JSON text, because arrays of strings cost the driver ten times more."""

    def __init__(self, table: str, database: SqlDatabase) -> None:
        rows = "jsonb_array_elements(CAST(CAST(:rows AS text) AS jsonb)) AS r"
        insert = (
            f"INSERT INTO {table} AS f ({_COLUMNS})"
            " SELECT r ->> 0, r ->> 1, r ->> 2, r ->> 3, r ->> 4, decode(r ->> 5, 'hex'), r ->> 6,"
            f" CAST(r -> 7 AS bigint), CAST(r -> 8 AS bigint), CAST(r -> 9 AS bigint) FROM {rows}"
        )
        claim = text(
            f"WITH claimed AS ({insert} ON CONFLICT (xid, branch_id) DO UPDATE"
            " SET status = excluded.status, updated_at = excluded.updated_at"
            f" WHERE excluded.created_at = {_AFTER_TRY} AND f.status = '{Status.TRIED}'"
            " AND f.action = excluded.action AND f.kind = excluded.kind"
            " RETURNING xid, branch_id, created_at)"
            f" SELECT xid, branch_id FROM claimed WHERE created_at <> {_AFTER_TRY}"
        )
        self._claim = compiled(claim, database.dialect)
        self._write = compiled(text(f"{insert} {_ON_CONFLICT_UPDATE}"), database.dialect)
        self._read = text(
            f"SELECT found.* FROM {rows} JOIN LATERAL (SELECT xid, branch_id, {_READ} FROM {table}"
            " WHERE xid = r ->> 0 AND branch_id = r ->> 1 FOR UPDATE) AS found ON true"
        )

    def claim(self, rows: Sequence[FenceRow]) -> list[tuple[str, Parameters]]:
        return [self._claim.bind(_json(rows))]

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        return _rows(transaction.execute(self._read, _json(keys)).rows)

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        return self._write.bind(_json(rows))


def _json(rows: Sequence[FenceRow | Key]) -> dict[str, str]:
    return {"rows": json.dumps(rows, default=bytes.hex)}


class _SqliteStatements:
    """Uses one SQL text with the parameters of all rows."""

    def __init__(self, table: str) -> None:
        self._table = table

    def claim(self, rows: Sequence[FenceRow]) -> list[tuple[str, Parameters]]:
        return [_insert(self._table, rows, "ON CONFLICT DO NOTHING RETURNING xid, branch_id")]

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        # SQLite keeps the order of a CROSS JOIN: one lookup in the primary key for each key.
        statement = (
            f"WITH keys (xid, branch_id) AS (VALUES {_placeholders(keys, '?')})"
            f" SELECT f.xid, f.branch_id, {_READ} FROM keys CROSS JOIN {self._table} f"
            " WHERE f.xid = keys.xid AND f.branch_id = keys.branch_id"
        )
        return _rows(transaction.send(statement, _flat(keys)).rows)

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        return _insert(self._table, rows, _ON_CONFLICT_UPDATE)


class _MysqlStatements:
    """Uses one SQL text for all rows, and a second one to find the claimed rows.

    MySQL's INSERT returns no keys. It changes `updated_at` of all existing rows, so that afterwards
    only the claimed rows have the time of the claim.
    """

    def __init__(self, table: str) -> None:
        self._table = table

    def claim(self, rows: Sequence[FenceRow]) -> list[tuple[str, Parameters]]:
        now, keys = rows[0].updated_at, [row[:2] for row in rows]
        follows = (
            f"VALUES(created_at) = {_AFTER_TRY} AND status = '{Status.TRIED}'"
            " AND action = VALUES(action) AND kind = VALUES(kind)"
        )
        # The status is last, because an assignment sees the earlier ones.
        update = (
            f"ON DUPLICATE KEY UPDATE updated_at = IF({follows}, {now},"
            f" updated_at + IF(updated_at + 1 = {now}, 2, 1)),"
            f" status = IF({follows}, VALUES(status), status)"
        )
        claimed = f"updated_at = {now} AND created_at <> {_AFTER_TRY}"
        select = f"SELECT xid, branch_id {self._from(keys)} AND {claimed} FOR UPDATE"
        return [_insert(self._table, rows, update, "%s"), (select, _flat(keys))]

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        statement = f"SELECT xid, branch_id, {_READ} {self._from(keys)} FOR UPDATE"
        return _rows(transaction.send(statement, _flat(keys)).rows)

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        changes = ", ".join(f"{name} = VALUES({name})" for name in _UPDATED)
        return _insert(self._table, rows, f"ON DUPLICATE KEY UPDATE {changes}", "%s")

    def _from(self, keys: Sequence[Key]) -> str:
        listed = _placeholders(keys, "%s")
        return f"FROM {self._table} FORCE INDEX (PRIMARY) WHERE (xid, branch_id) IN ({listed})"


def _insert(
    table: str, rows: Sequence[FenceRow], on_conflict: str, mark: str = "?"
) -> tuple[str, Parameters]:
    values = _placeholders(rows, mark)
    return f"INSERT INTO {table} ({_COLUMNS}) VALUES {values} {on_conflict}", _flat(rows)


def _placeholders(rows: Sequence[Sequence[Any]], mark: str) -> str:
    return ", ".join([f"({', '.join([mark] * len(rows[0]))})"] * len(rows))


def _flat(rows: Sequence[Sequence[Any]]) -> tuple[Any, ...]:
    return tuple(value for row in rows for value in row)
