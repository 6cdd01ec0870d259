"""Detects connection poolers such as PgBouncer and turns off what they break.

In transaction mode a pooler may use another PostgreSQL session for each transaction. A statement
that the driver prepared in one session is missing in the next one, or its name belongs to another
client's statement, which PostgreSQL then runs without an error. psycopg and asyncpg prepare
statements by default.

A pooler reports a process id of its own when a client connects, so it differs from the result of
`pg_backend_pid()`.
"""

from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from trypact.ids import new_xid

if TYPE_CHECKING:
    from psycopg import Connection
    from sqlalchemy import Dialect, Engine

_BACKEND_PID = "SELECT pg_backend_pid()"
# In the `info` of SQLAlchemy's record of a connection that was checked.
_CHECKED = "trypact.pooler_checked"
_DRIVERS = ("psycopg", "psycopg_async", "asyncpg")
# asyncpg parses an unnamed statement again at each use, if its own cache is off.
_ASYNCPG_OPTIONS = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: "",
}

_checked: "WeakSet[Connection[Any]]" = WeakSet()
# The dialects of the watched engines, and of those with asyncpg and a pooler.
_watched: "WeakSet[Dialect]" = WeakSet()
_pooled: "WeakSet[Dialect]" = WeakSet()


def disable_prepared_statements(connection: "Connection[Any]") -> None:
    """Turn off prepared statements if a pooler is in front of an open transaction's server.

    Costs one round trip for each new connection.
    """
    if connection in _checked:
        return
    from psycopg.rows import tuple_row

    row = connection.cursor(row_factory=tuple_row).execute(_BACKEND_PID).fetchone()
    if row is not None and row[0] != connection.info.backend_pid:
        connection.prepare_threshold = None
    _checked.add(connection)


def watch_engine(engine: "Engine") -> None:
    """Turn off prepared statements in an engine's connections if they lead to a pooler.

    Checks each connection when it is first used. Harmless if called twice.
    """
    from sqlalchemy import event

    dialect = engine.dialect
    if dialect.name != "postgresql" or dialect.driver not in _DRIVERS or dialect in _watched:
        return
    _watched.add(dialect)

    def on_checkout(connection: Any, record: Any, proxy: object) -> None:
        if _CHECKED not in record.info:
            _check(dialect, connection)
            record.info[_CHECKED] = True

    event.listen(engine, "checkout", on_checkout)
    if dialect.driver == "asyncpg":
        event.listen(engine, "do_connect", _set_asyncpg_options)


def _check(dialect: "Dialect", connection: Any) -> None:
    """Turn off prepared statements in a connection to a pooler.

    asyncpg has this setting only for new connections. So its first connection to a pooler raises
    DisconnectionError, after which the pool replaces it.
    """
    from sqlalchemy.exc import DisconnectionError

    cursor = connection.cursor()
    try:
        cursor.execute(_BACKEND_PID)
        backend_pid = cursor.fetchone()[0]
    finally:
        cursor.close()
    connection.rollback()
    # SQLAlchemy wraps the connections of async drivers.
    driver = getattr(connection, "driver_connection", connection)
    if dialect.driver != "asyncpg":
        if driver.info.backend_pid != backend_pid:
            driver.prepare_threshold = None
    elif driver.get_server_pid() != backend_pid:
        _pooled.add(dialect)
        raise DisconnectionError("a connection to a pooler needs other settings of asyncpg")


def _set_asyncpg_options(
    dialect: "Dialect", record: Any, arguments: list[Any], options: dict[str, Any]
) -> None:
    if dialect in _pooled:
        options.update(_ASYNCPG_OPTIONS)
        record.info[_CHECKED] = True
    else:
        # The driver's names are unique in one process only.
        options.setdefault("prepared_statement_name_func", new_xid)
