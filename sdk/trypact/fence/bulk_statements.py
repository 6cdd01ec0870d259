"""SQL statements for many fence rows at once: one round trip to insert, read or update a batch.

The given rows are sorted by key, and each key occurs once. No statement joins the table with its
parameters, since the planner could choose a table scan while the table is small and keep that plan
while it grows. So PostgreSQL reads row by row inside one statement (LATERAL), and updates are
inserts that always conflict with an existing row.
"""

import json
from base64 import b64encode
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

from sqlalchemy import Table, text

from trypact._database.compiled import Parameters, compiled, table_name
from trypact._database.handlers.guard import SqlDatabase, SqlTransaction
from trypact.fence.rules import FenceRow, Key, Row, Status

_COLUMNS = ", ".join(FenceRow._fields)
_NOW = "CAST(:now AS bigint)"
_READ = "action, kind, status, result, reason"
_UPDATED = ("status", "result", "reason", "updated_at")
_ON_CONFLICT_UPDATE = "ON CONFLICT (xid, branch_id) DO UPDATE SET " + ", ".join(
    f"{name} = excluded.{name}" for name in _UPDATED
)


class BulkStatements(Protocol):
    """The statements for many rows of a fence's table."""

    def insert(self, transaction: SqlTransaction, rows: Sequence[FenceRow]) -> set[Key]:
        """Insert the rows whose keys do not exist; return those keys.

        Waits for concurrent transactions that have inserted one of them.
        """
        ...

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        """Return the existing rows, locked in databases with row locks."""
        ...

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        """Return the statement that updates rows which the transaction has inserted or locked."""
        ...

    def remove(self, transaction: SqlTransaction, keys: Sequence[Key]) -> None:
        """Delete rows."""
        ...


def bulk_statements(table: Table, database: SqlDatabase) -> BulkStatements:
    """Return the statements for a table in a database."""
    name = table_name(table, database.dialect, database.schemas)
    if database.dialect.name == "postgresql":
        return _PostgresStatements(name, database)
    return _SqliteStatements(name) if database.dialect.name == "sqlite" else _MysqlStatements(name)


def row_of(action: str, kind: str, status: str, result: Any, reason: str) -> Row:
    """Return a row from the values that a driver has read."""
    return Row(action, kind, Status(status), bytes(result), reason)


def _rows(found: Iterable[Any]) -> dict[Key, Row]:
    return {(xid, branch_id): row_of(*columns) for xid, branch_id, *columns in found}


class _PostgresStatements:
    """Sends all rows as one JSON text, because arrays of strings cost the driver ten times more."""

    def __init__(self, table: str, database: SqlDatabase) -> None:
        rows = (
            "json_to_recordset(CAST(CAST(:rows AS text) AS json)) AS rows (xid text, branch_id text"
        )
        self._insert = text(
            f"INSERT INTO {table} ({_COLUMNS})"
            f" SELECT xid, branch_id, action, kind, status, '', '', {_NOW}, {_NOW}, not_after"
            f" FROM {rows}, action text, kind text, status text, not_after bigint)"
            " ON CONFLICT DO NOTHING RETURNING xid, branch_id"
        )
        own_row = "f.xid = rows.xid AND f.branch_id = rows.branch_id"
        self._read = text(
            f"SELECT rows.xid, rows.branch_id, found.* FROM {rows})"
            f" JOIN LATERAL (SELECT {_READ} FROM {table} AS f WHERE {own_row} FOR UPDATE) AS found"
            " ON true"
        )
        write = text(
            f"INSERT INTO {table} ({_COLUMNS})"
            " SELECT xid, branch_id, '', '', status, decode(result, 'base64'), reason,"
            f" {_NOW}, {_NOW}, 0 FROM {rows}, status text, result text, reason text)"
            f" {_ON_CONFLICT_UPDATE}"
        )
        self._write = compiled(write, database.dialect)
        self._remove = text(
            f"DELETE FROM {table} WHERE ctid = ANY (ARRAY("
            f"SELECT (SELECT ctid FROM {table} AS f WHERE {own_row}) FROM {rows})))"
        )

    def insert(self, transaction: SqlTransaction, rows: Sequence[FenceRow]) -> set[Key]:
        values = [
            {
                "xid": row.xid,
                "branch_id": row.branch_id,
                "action": row.action,
                "kind": row.kind,
                "status": row.status,
                "not_after": row.not_after,
            }
            for row in rows
        ]
        parameters = {"rows": json.dumps(values), "now": rows[0].created_at}
        return set(map(tuple, transaction.execute(self._insert, parameters).rows))

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        return _rows(transaction.execute(self._read, _keys_json(keys)).rows)

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        values = [
            {
                "xid": row.xid,
                "branch_id": row.branch_id,
                "status": row.status,
                "result": b64encode(row.result).decode(),
                "reason": row.reason,
            }
            for row in rows
        ]
        return self._write.bind({"rows": json.dumps(values), "now": rows[0].updated_at})

    def remove(self, transaction: SqlTransaction, keys: Sequence[Key]) -> None:
        transaction.execute(self._remove, _keys_json(keys))


def _keys_json(keys: Sequence[Key]) -> dict[str, str]:
    return {"rows": json.dumps([{"xid": xid, "branch_id": branch_id} for xid, branch_id in keys])}


class _SqliteStatements:
    """Uses one SQL text with the parameters of all rows."""

    def __init__(self, table: str) -> None:
        self._table = table

    def insert(self, transaction: SqlTransaction, rows: Sequence[FenceRow]) -> set[Key]:
        statement = _insert(self._table, rows, "ON CONFLICT DO NOTHING RETURNING xid, branch_id")
        return set(map(tuple, transaction.send(*statement).rows))

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        columns = f"f.xid, f.branch_id, {_READ}"
        return _rows(transaction.send(self._select(columns, keys), _flat(keys)).rows)

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        return _insert(self._table, rows, _ON_CONFLICT_UPDATE)

    def remove(self, transaction: SqlTransaction, keys: Sequence[Key]) -> None:
        statement = f"DELETE FROM {self._table} WHERE rowid IN ({self._select('f.rowid', keys)})"
        transaction.send(statement, _flat(keys))

    def _select(self, columns: str, keys: Sequence[Key]) -> str:
        # SQLite keeps the order of a CROSS JOIN: one lookup in the primary key for each key.
        return (
            f"WITH keys (xid, branch_id) AS (VALUES {_placeholders(keys, '?')})"
            f" SELECT {columns} FROM keys CROSS JOIN {self._table} f"
            " WHERE f.xid = keys.xid AND f.branch_id = keys.branch_id"
        )


class _MysqlStatements:
    """Uses one SQL text for all rows, and a second one to find the inserted rows.

    MySQL's INSERT does not return the inserted keys. It updates `updated_at` of existing rows, so
    afterwards only the inserted ones have `updated_at = created_at`.
    """

    def __init__(self, table: str) -> None:
        self._table = table

    def insert(self, transaction: SqlTransaction, rows: Sequence[FenceRow]) -> set[Key]:
        later = "ON DUPLICATE KEY UPDATE updated_at = GREATEST(updated_at, created_at) + 1"
        transaction.send(*_insert(self._table, rows, later, "%s"))
        keys = [(row.xid, row.branch_id) for row in rows]
        statement = f"SELECT xid, branch_id {self._from(keys)} AND updated_at = created_at"
        return set(map(tuple, transaction.send(f"{statement} FOR UPDATE", _flat(keys)).rows))

    def read(self, transaction: SqlTransaction, keys: Sequence[Key]) -> dict[Key, Row]:
        statement = f"SELECT xid, branch_id, {_READ} {self._from(keys)} FOR UPDATE"
        return _rows(transaction.send(statement, _flat(keys)).rows)

    def write(self, rows: Sequence[FenceRow]) -> tuple[str, Parameters]:
        changes = ", ".join(f"{name} = VALUES({name})" for name in _UPDATED)
        return _insert(self._table, rows, f"ON DUPLICATE KEY UPDATE {changes}", "%s")

    def remove(self, transaction: SqlTransaction, keys: Sequence[Key]) -> None:
        # With a list of keys, MariaDB's DELETE may scan the table and wait for other batches.
        for key in keys:
            transaction.send(f"DELETE FROM {self._table} WHERE xid = %s AND branch_id = %s", key)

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
