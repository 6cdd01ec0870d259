"""Keeps the SDK's own transactions from blocking those of the application, and from waiting.

They run at READ COMMITTED. At REPEATABLE READ, MySQL also locks the gaps between rows, so a relay
would deadlock with the transactions that add messages. PostgreSQL would abort one of two relays.
"""

from typing import Any

from sqlalchemy import Connection, Delete, RootTransaction
from sqlalchemy.ext.compiler import compiles

# Applies to one transaction. A setting of the session would reach the application's transactions,
# through its pool or through a pooler.
SET_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"


def begin_read_committed(connection: Connection) -> RootTransaction:
    """Begin a transaction at READ COMMITTED; on SQLite, which has no levels, an ordinary one."""
    if connection.dialect.name != "sqlite":
        # Before the engine's listeners of "begin", because a query would fix the level.
        try:
            cursor = connection.connection.cursor()
            cursor.execute(SET_READ_COMMITTED)
            cursor.close()
        except BaseException as error:
            connection._handle_dbapi_exception(error, SET_READ_COMMITTED, None, None, None)  # noqa: SLF001
    return connection.begin()


def by_primary_key(statement: Delete) -> Delete:
    """Return a DELETE that reads only the rows with the primary keys in its condition.

    MySQL would scan a small table or another index, and wait for each uncommitted row in it.
    """
    return _DeleteByPrimaryKey(statement.table).where(statement.whereclause)  # type: ignore[arg-type]


class _DeleteByPrimaryKey(Delete):
    inherit_cache = True


@compiles(_DeleteByPrimaryKey, "mysql", "mariadb")
def _force_primary_key(statement: Delete, compiler: Any, **options: Any) -> str:
    # Only the syntax for several tables accepts an index hint.
    using = f" USING {compiler.preparer.format_table(statement.table)} FORCE INDEX (PRIMARY)"
    text: str = compiler.visit_delete(statement, **options)
    return text.replace(" WHERE ", f"{using} WHERE ", 1)
