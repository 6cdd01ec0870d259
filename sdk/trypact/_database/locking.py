"""Keeps the SDK's own transactions from blocking those of the application, and from waiting.

They run at READ COMMITTED. At REPEATABLE READ, MySQL also locks the gaps between rows, so a relay
would deadlock with the transactions that add messages. PostgreSQL would abort one of two relays.
"""

from typing import Any

from sqlalchemy import Connection, Delete, RootTransaction, Table, Update, update
from sqlalchemy.exc import ResourceClosedError
from sqlalchemy.ext.compiler import compiles

from trypact._database.errors import error_code

# Applies to one transaction. A setting of the session would reach the application's transactions,
# through its pool or through a pooler.
SET_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
_TRANSACTION_IN_PROGRESS = 1568


def send(connection: Connection, text: str) -> Any:
    """Run a statement without the engine's listeners of "begin"; return its first row, if any."""
    if connection.invalidated:
        # SQLAlchemy would take another connection from the pool.
        raise ResourceClosedError("the connection is lost")
    try:
        cursor = connection.connection.cursor()
        cursor.execute(text)
        row = cursor.fetchone() if cursor.description else None
        cursor.close()
    except BaseException as error:
        connection._handle_dbapi_exception(error, text, None, None, None)  # noqa: SLF001
    return row


def begin_read_committed(connection: Connection) -> RootTransaction:
    """Begin a transaction at READ COMMITTED; on SQLite, which has no levels, an ordinary one."""
    name, pooled = connection.dialect.name, connection.connection
    # A listener of the pool may have begun a transaction. On PostgreSQL it keeps its level, because
    # ending it would undo settings such as SET LOCAL ROLE.
    if name == "sqlite" or (name == "postgresql" and is_in_transaction(pooled.driver_connection)):
        return connection.begin()
    # Before the engine's listeners of "begin", because a query would fix the level.
    try:
        send(connection, SET_READ_COMMITTED)
    except Exception as error:
        if error_code(error) != _TRANSACTION_IN_PROGRESS:
            raise
        send(connection, "COMMIT")
        send(connection, SET_READ_COMMITTED)
    return connection.begin()


def is_in_transaction(driver: Any) -> bool:
    """Whether a connection of asyncpg or psycopg has an open transaction."""
    if hasattr(driver, "is_in_transaction"):
        return bool(driver.is_in_transaction())
    # The status of libpq is 0 outside of a transaction.
    return bool(getattr(getattr(driver, "info", None), "transaction_status", 0))


def by_primary_key(statement: Delete) -> Delete:
    """Return a DELETE that reads only the rows with the primary keys in its condition.

    MySQL would scan a small table or another index, and wait for each uncommitted row in it.
    """
    return _DeleteByPrimaryKey(statement.table).where(statement.whereclause)  # type: ignore[arg-type]


def update_by_primary_key(table: Table) -> Update:
    """Return an UPDATE for a list of primary keys, which locks no entries of other rows."""
    statement = update(table)
    for dialect in ("mysql", "mariadb"):
        statement = statement.with_hint("FORCE INDEX (PRIMARY)", dialect_name=dialect)
    return statement


class _DeleteByPrimaryKey(Delete):
    inherit_cache = True


@compiles(_DeleteByPrimaryKey, "mysql", "mariadb")
def _force_primary_key(statement: Delete, compiler: Any, **options: Any) -> str:
    # Only the syntax for several tables accepts an index hint.
    using = f" USING {compiler.preparer.format_table(statement.table)} FORCE INDEX (PRIMARY)"
    text: str = compiler.visit_delete(statement, **options)
    return text.replace(" WHERE ", f"{using} WHERE ", 1)
