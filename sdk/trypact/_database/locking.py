"""Keeps the SDK's own transactions from blocking those of the application, and from waiting.

They run at READ COMMITTED. At REPEATABLE READ, MySQL also locks the gaps between rows, so a relay
would deadlock with the transactions that add messages. PostgreSQL would abort one of two relays.
"""

from typing import Any

from sqlalchemy import Connection, Delete, RootTransaction, Table, Update, update
from sqlalchemy.ext.compiler import compiles

from trypact._database.errors import error_code

# Applies to one transaction. A setting of the session would reach the application's transactions,
# through its pool or through a pooler.
SET_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
_TRANSACTION_IN_PROGRESS = 1568


def begin_read_committed(connection: Connection) -> RootTransaction:
    """Begin a transaction at READ COMMITTED; on SQLite, which has no levels, an ordinary one."""
    if connection.dialect.name != "sqlite":
        # Before the engine's listeners of "begin", because a query would fix the level.
        try:
            _set_read_committed(connection.connection, connection.dialect.name)
        except BaseException as error:
            connection._handle_dbapi_exception(error, SET_READ_COMMITTED, None, None, None)  # noqa: SLF001
    return connection.begin()


def _set_read_committed(pooled: Any, dialect: str) -> None:
    """Set the level, although a listener of the pool may have begun a transaction."""
    if dialect == "postgresql" and is_in_transaction(pooled.driver_connection):
        # Ending it would undo settings such as SET LOCAL ROLE, so it keeps its level.
        return
    cursor = pooled.cursor()
    try:
        cursor.execute(SET_READ_COMMITTED)
    except Exception as error:
        if error_code(error) != _TRANSACTION_IN_PROGRESS:
            raise
        pooled.commit()
        cursor.execute(SET_READ_COMMITTED)
    cursor.close()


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
