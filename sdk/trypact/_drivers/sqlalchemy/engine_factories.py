"""SQLAlchemy engines for SQLite and PostgreSQL, with the settings that a participant needs."""

import time
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, create_engine, event
from sqlalchemy.engine import URL, make_url
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.exc import InvalidatePoolError
from sqlalchemy.pool import ConnectionPoolEntry
lazy from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from trypact._drivers.sqlalchemy.driver_differences import engine_driver
from trypact._drivers.sqlalchemy.sqlite import set_up_engine
from trypact._shared.optional_imports import requires_extra
from trypact._shared.security.urls import url_problem

# A PostgreSQL connection that was idle for longer is tested before its next use.
TESTED_AFTER_S = 1.0
# One connection for each of a participant's workers, and as many for spare workers and cleanup.
# At a low load, the latest connection needs no test, and its server process has warm caches.
_POOL = {"pool_size": 8, "max_overflow": 8, "pool_use_lifo": True}
# With these options of libpq, the kernel closes a connection whose peer has been gone for 20 s.
_KEEPALIVES = {
    "keepalives_idle": "10",
    "keepalives_interval": "2",
    "keepalives_count": "5",
    "tcp_user_timeout": "20000",
}
_OWN_POOL = {"pool", "poolclass", "creator"}
# In the `info` of a pooled connection: when it was last used.
_USED_AT = "trypact.used_at"


def sqlite_engine(database: str | Path | URL, **arguments: Any) -> Engine:
    """Return an engine for a SQLite file: WAL, synchronous=FULL, foreign keys, BEGIN IMMEDIATE.

    Every transaction takes the write lock at its start, so it cannot fail later because of a
    concurrent writer. The engine's transactions queue for this lock, for at most 4 s. Once the
    file is deleted or replaced, transactions raise FenceUnavailable.
    A new file gets the mode 0600; an existing file keeps its mode.

    Args:
        database: a path, or a URL such as "sqlite:///inventory.db".
        arguments: passed to SQLAlchemy's `create_engine`.

    Returns:
        An engine for `SqlAlchemyFence` and for your own queries.

    Raises:
        ValueError: the URL is not a SQLite URL, or names an in-memory database, which connections
            do not share.
    """
    # Parameters in error messages would write business data to logs.
    engine = create_engine(_file(database), **{"hide_parameters": True, **arguments})
    set_up_engine(engine)
    return engine


def async_sqlite_engine(database: str | Path | URL, **arguments: Any) -> AsyncEngine:
    """Return an async engine with the settings of `sqlite_engine`, for aiosqlite.

    Args:
        database: a path, or a URL such as "sqlite+aiosqlite:///inventory.db".
        arguments: passed to SQLAlchemy's `create_async_engine`.

    Returns:
        An engine for `AsyncSqlAlchemyFence` and for your own queries.

    Raises:
        ValueError: the URL is not a SQLite URL, or names an in-memory database, which connections
            do not share.
    """
    url = _file(database).set(drivername="sqlite+aiosqlite")
    engine = create_async_engine(url, **{"hide_parameters": True, **arguments})
    set_up_engine(engine.sync_engine)
    return engine


def _file(database: str | Path | URL) -> URL:
    url = database if isinstance(database, URL) else _url(str(database))
    if url.get_backend_name() != "sqlite":
        raise ValueError(f"database must be a SQLite database, got a URL for {url.drivername}")
    require_file(url)
    return url


def is_in_memory(url: URL) -> bool:
    """Whether a URL names a SQLite database in memory."""
    has_no_file = url.database in (None, "", ":memory:") or "mode" in url.query
    return has_no_file and url.get_backend_name() == "sqlite"


def require_file(url: URL) -> None:
    """Raise ValueError for a SQLite database in memory."""
    if is_in_memory(url):
        raise ValueError("a participant's SQLite database must be a file, not in memory")


def _url(database: str) -> URL:
    return _parse(database) if "://" in database else URL.create("sqlite", database=database)


def _parse(url: str) -> URL:
    # A variable that is filled from a file ends with a line break.
    url = url.strip()
    if problem := url_problem(url):
        raise ValueError(f"the URL {problem}")
    return make_url(url)


def postgresql_engine(url: str | URL, **arguments: Any) -> Engine:
    """Return an engine for PostgreSQL with few round trips for each local transaction.

    It differs from `create_engine(url)` in these settings:

    * An INSERT of many rows is one statement, not one for each row. Its `rowcount` is -1.
    * A connection is tested before its use if it was idle for a second. If the database restarts
      within that second, the call fails, and the coordinator retries it.
    * The pool has 8 connections and 8 more under load, for the 8 workers of a participant. It hands
      out the connection that was used last.
    * TCP keepalives and `tcp_user_timeout` close a connection whose peer is gone for 20 s.
    * Behind a pooler such as PgBouncer, psycopg prepares no statements.
    * Error messages contain no parameters.

    Args:
        url: a URL such as "postgresql://shop@localhost/inventory". The driver is psycopg 3 unless
            the URL names another one.
        arguments: passed to SQLAlchemy's `create_engine`.

    Returns:
        An engine for `SqlAlchemyFence` and for your own queries.

    Raises:
        ValueError: the URL is for another database or an async driver, or its password needs
            percent-encoding.

    >>> engine = postgresql_engine("postgresql://postgres@127.0.0.1:5432/shop", pool_size=4)
    >>> inventory = Participant("inventory", fence=SqlAlchemyFence(engine))
    """
    parsed = url if isinstance(url, URL) else _parse(url)
    if parsed.drivername in ("postgres", "postgresql"):
        parsed = parsed.set(drivername="postgresql+psycopg")
    if parsed.get_backend_name() != "postgresql" or parsed.get_dialect().is_async:
        raise ValueError(
            f"url must be a postgresql:// URL with a sync driver, got {parsed.drivername}"
        )
    dbapi = engine_driver(parsed.get_driver_name(), False)
    if dbapi.uses_libpq:
        defaults = {name: value for name, value in _KEEPALIVES.items() if name not in parsed.query}
        arguments["connect_args"] = {**defaults, **arguments.get("connect_args", {})}
    pool = {} if _OWN_POOL & arguments.keys() else _POOL
    with requires_extra("trypact.fence.postgresql_engine"):
        engine = create_engine(parsed, **{"hide_parameters": True, **pool, **arguments})
    # SQLAlchemy has no argument for this attribute of the dialect.
    engine.dialect.use_insertmanyvalues_wo_returning = True
    _test_idle_connections(engine)
    dbapi.prepare_own_engine(engine)
    return engine


def _test_idle_connections(engine: Engine) -> None:
    """Do the same as `pool_pre_ping`, but without a round trip for connections in constant use."""

    @event.listens_for(engine, "checkin")
    def checked_in(connection: DBAPIConnection, record: ConnectionPoolEntry) -> None:
        record.info[_USED_AT] = time.monotonic()

    @event.listens_for(engine, "checkout")
    def checked_out(
        connection: DBAPIConnection, record: ConnectionPoolEntry, proxy: object
    ) -> None:
        used_at = record.info.get(_USED_AT)
        if used_at is None or time.monotonic() - used_at < TESTED_AFTER_S:
            return
        try:
            engine.dialect.do_ping(connection)
        except engine.dialect.loaded_dbapi.Error as error:
            # The pool replaces all its connections and retries the checkout.
            raise InvalidatePoolError from error
