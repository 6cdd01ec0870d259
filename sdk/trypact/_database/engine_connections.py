"""Takes connections from the user's SQLAlchemy engine, and replaces them after a failover."""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.exc import InvalidatePoolError
from sqlalchemy.util import await_only, greenlet_spawn

from trypact._database.errors import driver_message, is_read_only
from trypact._database.failover import CONNECT_TIMEOUT_S, FailoverMonitor, Probe
from trypact._database.poolers import adapt_checkout, prepare_engine
from trypact._database.sqlite_file import watch_file
from trypact.errors import FenceUnavailable, TrypactError

# Engines with other execution options share the dialect and the pool.
_monitors: "WeakKeyDictionary[Dialect, FailoverMonitor | None]" = WeakKeyDictionary()
# Whether trypact, and not the user, takes a connection from a pool.
_is_own_checkout = ContextVar("trypact_is_own_checkout", default=False)


class EngineConnections:
    """The connections of an engine. With an async driver, `connect` needs a greenlet."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._monitor = watch_engine(engine)

    @contextmanager
    def connect(self, table: str) -> Iterator[Connection]:
        """Provide a connection for work on a table. Raises FenceUnavailable if there is none."""
        if self._monitor is None:
            with self._engine.connect() as connection:
                yield connection
            return
        probe: Probe = self._probe
        if self._engine.dialect.is_async:
            probe = partial(_on_loop, probe, asyncio.get_running_loop())
        with self._monitor.watching(probe), _checkout(self._engine.connect) as connection:
            try:
                with self._monitor.identify(connection.connection.dbapi_connection).taken(table):
                    yield connection
            except Exception as error:
                # After a lost connection, SQLAlchemy itself replaces the others.
                if is_read_only(error):
                    self._monitor.replace_connections()
                raise

    def _probe(self, examine: Callable[[Any], None]) -> None:
        # The engine's own pool may be exhausted, and has connections to the former server.
        pool = self._engine.pool.recreate()
        try:
            with closing(_checkout(pool.connect)) as connection:
                examine(connection.dbapi_connection)
        finally:
            pool.dispose()


def watch_engine(engine: Engine) -> FailoverMonitor | None:
    """Watch an engine's server or SQLite file, once; return the monitor of a server."""
    if engine.dialect not in _monitors:
        is_sqlite = engine.dialect.name == "sqlite"
        _monitors[engine.dialect] = None if is_sqlite else _monitor(engine)
        if is_sqlite:
            watch_file(engine)
    return _monitors[engine.dialect]


def _on_loop(probe: Probe, loop: asyncio.AbstractEventLoop, examine: Callable[[Any], None]) -> None:
    probing = greenlet_spawn(probe, examine)
    try:
        done = asyncio.run_coroutine_threadsafe(probing, loop)
    except RuntimeError:
        # The slow transaction has just ended, and its loop with it.
        probing.close()
    else:
        done.result()


def _checkout(connect: Callable[[], Any]) -> Any:
    token = _is_own_checkout.set(True)
    try:
        return connect()
    except TrypactError:
        raise
    except Exception as error:
        # Not all errors of async drivers are wrapped.
        raise FenceUnavailable(driver_message(error)) from error
    finally:
        _is_own_checkout.reset(token)


def _monitor(engine: Engine) -> FailoverMonitor:
    """Return a monitor of all connections of an engine, since the pool may hand out any of them."""
    dialect = engine.dialect
    monitor = FailoverMonitor(dialect.name)

    def on_checkout(connection: Any, record: object, proxy: object) -> None:
        # After this error, the pool replaces all its connections and repeats the checkout.
        try:
            session = monitor.identify(connection)
        except dialect.loaded_dbapi.Error as error:
            raise InvalidatePoolError(driver_message(error)) from error
        if session.is_obsolete:
            raise InvalidatePoolError("the connection may be silent, or lead to a former primary")
        adapt_checkout(dialect, record, session.id)

    prepare_engine(engine)
    # Before the user's listeners, which may begin a transaction.
    event.listen(engine, "checkout", on_checkout, insert=True)
    if dialect.driver == "asyncpg":
        # It would wait 2 s for the server to close each silent connection.
        event.listen(engine, "close", lambda connection, _: monitor.drop_if_obsolete(connection))
    # A listener of `do_connect` could not limit the time without replacing those of the user.
    dialect.connect = partial(_connect, dialect, dialect.connect)  # type: ignore[method-assign]
    dialect.do_ping = monitor.watched_ping(dialect.do_ping)  # type: ignore[method-assign,assignment]
    return monitor


def _connect(dialect: Dialect, connect: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Open a connection of the driver; for trypact, with a timeout unless the user has set one."""
    if not _is_own_checkout.get():
        return connect(*arguments, **options)
    given = options.get("connect_timeout", options.get("timeout"))
    if dialect.driver in ("psycopg", "psycopg2"):
        # The timeout applies to each of several hosts.
        default = os.environ.get("PGCONNECT_TIMEOUT", CONNECT_TIMEOUT_S)
        return connect(*arguments, **{"connect_timeout": default, **options})
    seconds = float(given or CONNECT_TIMEOUT_S)
    if dialect.is_async:
        return await_only(_within(seconds, partial(connect, *arguments, **options)))
    if dialect.driver != "pymysql":
        return connect(*arguments, **options)
    # PyMySQL's `connect_timeout` does not cover the server's greeting.
    connection = connect(
        *arguments, **{**options, "connect_timeout": seconds, "read_timeout": seconds}
    )
    connection._read_timeout = options.get("read_timeout")  # noqa: SLF001
    return connection


async def _within(seconds: float, connect: Callable[[], Any]) -> Any:
    try:
        async with asyncio.timeout(seconds):
            return await greenlet_spawn(connect)
    except TimeoutError:
        raise TimeoutError(f"no connection to the database within {seconds:g} s") from None
