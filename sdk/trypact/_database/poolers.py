"""Detects connection poolers such as PgBouncer and turns off what they break.

In transaction mode a pooler may use another PostgreSQL session for each transaction. A statement
that the driver prepared in one session is missing in the next one, or its name belongs to another
client's statement, which PostgreSQL then runs without an error. psycopg and asyncpg prepare
statements by default.

A pooler reports a process id of its own when a client connects, so it differs from the result of
`pg_backend_pid()`.
"""

from typing import Any
from weakref import WeakSet

from sqlalchemy import Dialect, Engine, event
from sqlalchemy.exc import DisconnectionError

from trypact.protocol.ids import uuid7

# In the `info` of SQLAlchemy's record of a connection that has the following options.
_IS_ADAPTED = "trypact.is_adapted_to_pooler"
# asyncpg parses an unnamed statement again at each use, if its own cache is off.
_ASYNCPG_OPTIONS = {
    "statement_cache_size": 0,
    "prepared_statement_cache_size": 0,
    "prepared_statement_name_func": lambda: "",
}

# The dialects of the engines with asyncpg and a pooler.
_pooled: "WeakSet[Dialect]" = WeakSet()


def adapt_psycopg(connection: Any, backend_pid: int) -> None:
    """Turn off prepared statements if a connection of psycopg leads to a pooler."""
    if connection.info.backend_pid != backend_pid:
        connection.prepare_threshold = None


def prepare_engine(engine: Engine) -> None:
    """Give an engine's new connections the options that `adapt_checkout` has found necessary."""
    if engine.dialect.driver == "asyncpg":
        event.listen(engine, "do_connect", _set_asyncpg_options)


def adapt_checkout(dialect: Dialect, record: Any, backend_pid: int) -> None:
    """Turn off prepared statements if a connection of SQLAlchemy's pool leads to a pooler.

    asyncpg has this setting only for new connections. So its first connection to a pooler raises
    DisconnectionError, after which the pool replaces it.
    """
    if dialect.driver in ("psycopg", "psycopg_async"):
        adapt_psycopg(record.driver_connection, backend_pid)
    elif (
        dialect.driver == "asyncpg"
        and _IS_ADAPTED not in record.info
        and record.driver_connection.get_server_pid() != backend_pid
    ):
        _pooled.add(dialect)
        raise DisconnectionError("a connection to a pooler needs other settings of asyncpg")


def _set_asyncpg_options(
    dialect: Dialect, record: Any, arguments: list[Any], options: dict[str, Any]
) -> None:
    if dialect in _pooled:
        options.update(_ASYNCPG_OPTIONS)
        record.info[_IS_ADAPTED] = True
    else:
        # The driver's names are unique in one process only.
        options.setdefault("prepared_statement_name_func", uuid7)
