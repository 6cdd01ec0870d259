"""SQLAlchemy engines for SQLite with durable commits and an early write lock."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import URL, make_url

from trypact._local_transactions.sqlalchemy import DURABLE, IMMEDIATE, READ_ONLY
from trypact._optional_imports import requires_extra

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

# Shorter than the coordinator's call timeout.
BUSY_TIMEOUT_MS = 4_000


def sqlite_engine(database: str | Path | URL, **arguments: Any) -> Engine:
    """Return an engine for a SQLite file: WAL, synchronous=FULL, foreign keys, BEGIN IMMEDIATE.

    Every transaction takes the write lock at its start, so it cannot fail later because of a
    concurrent writer.

    Args:
        database: a path, or a URL such as "sqlite:///inventory.db".
        arguments: passed to SQLAlchemy's `create_engine`.

    Raises ValueError for a database in memory, which connections do not share.

    >>> with sqlite_engine("inventory.db").connect() as connection:
    ...     connection.exec_driver_sql("PRAGMA journal_mode").scalar()
    'wal'
    """
    # Parameters in error messages would write business data to logs.
    engine = create_engine(_file(database), **{"hide_parameters": True, **arguments})
    _set_up(engine)
    return engine


def async_sqlite_engine(database: str | Path | URL, **arguments: Any) -> "AsyncEngine":
    """Return an async engine with the settings of `sqlite_engine`, for aiosqlite.

    Args:
        database: a path, or a URL such as "sqlite+aiosqlite:///inventory.db".
        arguments: passed to SQLAlchemy's `create_async_engine`.

    Raises ValueError for a database in memory, which connections do not share.

    >>> engine = async_sqlite_engine("purse.db")
    >>> async with engine.connect() as connection:
    ...     (await connection.exec_driver_sql("PRAGMA journal_mode")).scalar()
    'wal'
    >>> await engine.dispose()
    """
    # Imported here, because synchronous participants start faster without it.
    from sqlalchemy.ext.asyncio import create_async_engine

    url = _file(database).set(drivername="sqlite+aiosqlite")
    with requires_extra("trypact.fence.async_sqlite_engine"):
        engine = create_async_engine(url, **{"hide_parameters": True, **arguments})
    _set_up(engine.sync_engine)
    return engine


def _set_up(engine: Engine) -> None:
    @event.listens_for(engine, "connect")
    def _connected(connection: Any, record: Any) -> None:
        # Disables the driver's implicit transactions; `_begun` opens them.
        connection.isolation_level = None
        cursor = connection.cursor()
        for pragma in (
            f"busy_timeout = {BUSY_TIMEOUT_MS}",
            "journal_mode = WAL",
            "synchronous = FULL",
            "foreign_keys = ON",
        ):
            cursor.execute(f"PRAGMA {pragma}")
        cursor.close()
        record.info.update({DURABLE: True, IMMEDIATE: True})

    @event.listens_for(engine, "begin")
    def _begun(connection: Connection) -> None:
        reads = connection.get_execution_options().get(READ_ONLY)
        connection.exec_driver_sql("BEGIN" if reads else "BEGIN IMMEDIATE")


def _file(database: str | Path | URL) -> URL:
    url = database if isinstance(database, URL) else _url(str(database))
    if url.get_backend_name() != "sqlite":
        raise ValueError(f"{url}: allowed: a SQLite database")
    require_file(url)
    return url


def require_file(url: URL) -> None:
    """Raise ValueError for a SQLite database in memory."""
    if url.database in (None, "", ":memory:") or "mode" in url.query:
        raise ValueError("a participant's SQLite database must be a file, not in memory")


def _url(database: str) -> URL:
    return make_url(database) if "://" in database else URL.create("sqlite", database=database)
