"""The settings of an engine for SQLite, and its waits for the write lock."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any
from urllib.parse import unquote, urlsplit
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from trypact._concurrency.greenlets import await_only
from trypact._database.dialects.sqlite import SqliteFile, first_thread
from trypact._database.running_handler import running_transaction
from trypact._drivers.sqlalchemy.connections import send
from trypact._shared.security.private_files import create_private

# Execution option of a connection that only reads and needs no write lock.
READ_ONLY = "trypact_reads"
# In the `info` of a connection of `sqlite_engine`, which is durable and takes the write lock.
_IS_PREPARED = "trypact.is_prepared"
_SYNCHRONOUS_FULL = 2
# In the `info` of a pooled connection that keeps the write-ahead log open: the log's identity.
_LOG = "trypact.write_ahead_log"
# Shorter than the coordinator's call timeout.
_BUSY_TIMEOUT_MS = 4_000
# A longer time in the queue is subtracted from the busy timeout, which takes three statements.
_NOTABLE_WAIT_MS = 250

# The queue of writers of each async engine, with its event loop.
_tasks: WeakKeyDictionary[Dialect, tuple[object, asyncio.Lock]] = WeakKeyDictionary()


@contextmanager
def begin_writing(connection: Connection) -> Iterator[None]:
    """Begin a durable transaction with the write lock, and stay at the head of the queue."""
    with nullcontext() if connection.dialect.is_async else first_thread(connection.dialect):
        if connection.info.get(_IS_PREPARED):
            connection.begin()
            yield
        else:
            yield from _durable_and_immediate(connection)


def _durable_and_immediate(connection: Connection) -> Iterator[None]:
    """Begin a transaction as `sqlite_engine` would, and restore the user's setting after it."""
    raw: Any = connection.connection.driver_connection
    ((level,),) = send(connection, "PRAGMA synchronous").rows

    def set_level(value: int) -> None:
        if level >= _SYNCHRONOUS_FULL or connection.closed or connection.invalidated:
            return
        # The level cannot change in a transaction, and with `autocommit=False` one is always open.
        if was_open := raw.in_transaction:
            send(connection, "ROLLBACK")
        send(connection, f"PRAGMA synchronous = {value}")
        if was_open:
            send(connection, "BEGIN")

    try:
        set_level(_SYNCHRONOUS_FULL)
        connection.begin()
        if raw.in_transaction:
            # The engine has the event hook of SQLAlchemy's documentation, which began a deferred
            # transaction. It has no writes yet and can be restarted.
            connection.exec_driver_sql("ROLLBACK")
        _begin_immediate(connection)
        yield
    finally:
        set_level(level)


def set_up_engine(engine: Engine) -> None:
    """Give an engine the settings of `sqlite_engine`, and check its file for every transaction."""
    file, commit = file_of(engine), engine.dialect.do_commit

    def checked_commit(connection: PoolProxiedConnection) -> None:
        try:
            commit(connection)
        finally:
            file.require_unchanged(connection.info.get(_LOG))

    # SQLAlchemy has no event after a commit.
    engine.dialect.do_commit = checked_commit  # type: ignore[method-assign,assignment]

    @event.listens_for(engine, "do_connect", insert=True)
    def _connecting(dialect: object, record: object, positional: list[str], named: object) -> None:
        file.require_unchanged()
        # The driver's first argument is the absolute path, or a URI such as "file:shop.db".
        name = positional[0]
        create_private(unquote(urlsplit(name).path) if name.startswith("file:") else name)

    @event.listens_for(engine, "connect")
    def _connected(connection: DBAPIConnection, record: ConnectionPoolEntry) -> None:
        # Disables the driver's implicit transactions; `_begun` opens them.
        connection.isolation_level = None
        cursor = connection.cursor()
        for pragma in (
            f"busy_timeout = {_BUSY_TIMEOUT_MS}",
            "journal_mode = WAL",
            "synchronous = FULL",
            "foreign_keys = ON",
            # Opens the write-ahead log, which SQLite then keeps until the connection is closed.
            "schema_version",
        ):
            cursor.execute(f"PRAGMA {pragma}")
        cursor.close()
        record.info.update({_IS_PREPARED: True, _LOG: {}})

    @event.listens_for(engine, "checkout")
    def _checked_out(connection: object, record: ConnectionPoolEntry, proxy: object) -> None:
        file.require_unchanged(record.info.get(_LOG))

    @event.listens_for(engine, "begin")
    def _begun(connection: Connection) -> None:
        # A handler of this engine holds the write lock, so its other connections can only read.
        in_handler = (running := running_transaction()) and running.dialect is connection.dialect
        if in_handler or connection.get_execution_options().get(READ_ONLY):
            connection.exec_driver_sql("BEGIN")
        else:
            _begin_immediate(connection)


def _begin_immediate(connection: Connection) -> None:
    """Begin a transaction with the write lock. Raises OperationalError after the busy timeout."""
    dialect, queued_at = connection.dialect, time.monotonic()
    with _first_task(dialect) if dialect.is_async else first_thread(dialect, _BUSY_TIMEOUT_MS):
        waited_ms = round((time.monotonic() - queued_at) * 1_000)
        if waited_ms < _NOTABLE_WAIT_MS:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            return
        timeout_ms = connection.exec_driver_sql("PRAGMA busy_timeout").scalar_one()
        try:
            connection.exec_driver_sql(f"PRAGMA busy_timeout = {max(timeout_ms - waited_ms, 0)}")
            connection.exec_driver_sql("BEGIN IMMEDIATE")
        finally:
            if not connection.invalidated:
                connection.exec_driver_sql(f"PRAGMA busy_timeout = {timeout_ms}")


@contextmanager
def _first_task(dialect: Dialect) -> Iterator[None]:
    """Wait until no earlier task is in this block, for at most _BUSY_TIMEOUT_MS."""
    loop = asyncio.get_running_loop()
    owner, lock = _tasks.get(dialect) or (None, asyncio.Lock())
    if owner is not loop:
        lock = asyncio.Lock()
        _tasks[dialect] = loop, lock
    is_first = await_only(_acquire(lock))
    try:
        yield
    finally:
        if is_first:
            lock.release()


async def _acquire(lock: asyncio.Lock) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(_BUSY_TIMEOUT_MS / 1_000):
            return await lock.acquire()
    return False


def file_of(engine: Engine) -> SqliteFile:
    """Return the file of an engine, which may be another one after `dispose`."""
    file = SqliteFile(engine.url.database or ":memory:")
    event.listen(engine, "engine_disposed", lambda _: file.forget())
    return file
