"""Takes connections from the user's SQLAlchemy engine, and replaces them after a failover.

The listeners on the engine act only while trypact itself takes or returns a connection.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.engine import AdaptedConnection
from sqlalchemy.engine.interfaces import DBAPIConnection
from sqlalchemy.exc import InvalidatePoolError
from sqlalchemy.pool import ConnectionPoolEntry

from trypact._database.deadline import DeadlineMonitor, Watch
from trypact._database.dialects import backend_of
from trypact._database.dialects.sqlite import SqliteFile
from trypact._database.errors import driver_message, is_read_only
from trypact._database.time_limits import TimeLimits
from trypact._drivers.dbapi import driver_named
from trypact._drivers.sqlalchemy.connections import leads_to_vitess, send
from trypact._drivers.sqlalchemy.driver_differences import engine_driver
from trypact._drivers.sqlalchemy.fence_pool import connect_in_fence_pool
from trypact._drivers.sqlalchemy.sqlite import file_of
from trypact.errors import FenceUnavailable, TrypactError

# For the connections that trypact opens, unless the user has set a timeout.
CONNECT_TIMEOUT_S = 3

# Engines with other execution options share the dialect and the pool.
_monitors: WeakKeyDictionary[Dialect, DeadlineMonitor | SqliteFile] = WeakKeyDictionary()
# While trypact takes a connection: the engine's dialect, and the transaction.
_own_checkout: ContextVar[tuple[Dialect | None, Watch | None]] = ContextVar(
    "trypact_own_checkout", default=(None, None)
)
# In the `info` of a connection that trypact has taken: its Watch.
_WATCH = "trypact.watch"


class PoolCheckout:
    """Takes connections from an engine. With an async driver, `connect` needs a greenlet.

    Args:
        engine: the user's engine.
        uses_fence_pool: whether the connections come from the second pool, which fences share.
    """

    def __init__(self, engine: Engine, *, uses_fence_pool: bool = False) -> None:
        self._engine = engine
        self._uses_fence_pool = uses_fence_pool
        self.backend = backend = backend_of(engine.dialect.name)
        if engine.dialect not in _monitors:
            _monitors[engine.dialect] = _monitor(engine) if backend.has_server else file_of(engine)
        self._monitor = _monitors[engine.dialect]

    @contextmanager
    def connect(self, limits: TimeLimits) -> Iterator[Connection]:
        """Provide a connection. Raises FenceUnavailable if there is none."""
        monitor = self._monitor
        if isinstance(monitor, SqliteFile):
            with monitor.unchanged(), self._take() as connection:
                yield connection
            return
        with monitor.watching(limits) as watch, self._take_watched(watch) as connection:
            run, discard = partial(send, connection), partial(_discard, connection)
            try:
                is_vitess = leads_to_vitess(connection)
                with self.backend.limited_session(limits, run, discard, is_vitess=is_vitess):
                    yield connection
            except Exception as error:
                # After a lost connection, SQLAlchemy itself replaces the others.
                if is_read_only(error):
                    monitor.replace_connections()
                raise

    def _take(self) -> Connection:
        engine = self._engine
        return connect_in_fence_pool(engine) if self._uses_fence_pool else engine.connect()

    def _take_watched(self, watch: Watch) -> Connection:
        try:
            with _own_checkout.set((self._engine.dialect, watch)):
                return self._take()
        except TrypactError:
            raise
        except Exception as error:
            # Not all errors of async drivers are wrapped.
            raise FenceUnavailable(driver_message(error)) from error


def _discard(connection: Connection) -> None:
    if not connection.closed:
        connection.invalidate()


def _monitor(engine: Engine) -> DeadlineMonitor:
    """Return a monitor of the connections that trypact takes from an engine."""
    dialect = engine.dialect
    driver = driver_named(dialect.driver, dialect.is_async)
    dbapi = engine_driver(dialect.driver, dialect.is_async)
    monitor = DeadlineMonitor(backend_of(dialect.name), driver, wrappers=(AdaptedConnection,))

    def on_checkout(
        connection: DBAPIConnection, record: ConnectionPoolEntry, proxy: object
    ) -> None:
        owner, watch = _own_checkout.get()
        if owner is not dialect or watch is None:
            return
        record.info[_WATCH] = watch
        # After this error, the pool replaces all its connections and retries the checkout.
        try:
            session = monitor.take(watch, connection)
        except dialect.loaded_dbapi.Error as error:
            raise InvalidatePoolError(driver_message(error)) from error
        if session.is_obsolete:
            raise InvalidatePoolError(
                "the connection may be unresponsive, or lead to a former primary"
            )
        dbapi.adapt_checkout(dialect, record, session.backend_pid)

    def on_checkin(connection: DBAPIConnection, record: ConnectionPoolEntry) -> None:
        if (watch := record.info.pop(_WATCH, None)) and monitor.release(watch):
            record.invalidate(soft=True)

    def on_close(connection: DBAPIConnection, record: object) -> None:
        owner, watch = _own_checkout.get()
        if owner is not dialect or watch is None:
            return
        # The checkout continues with another connection.
        monitor.release(watch)
        dbapi.before_close(connection)

    dbapi.prepare_engine(engine)
    # Before the user's listeners, which may begin a transaction.
    event.listen(engine, "checkout", on_checkout, insert=True)
    event.listen(engine, "checkin", on_checkin)
    event.listen(engine, "do_connect", _on_connect)
    event.listen(engine, "close", on_close)
    return monitor


def _on_connect(
    dialect: Dialect, record: object, arguments: list[str], options: dict[str, Any]
) -> DBAPIConnection | None:
    if _own_checkout.get()[0] is not dialect:
        return None
    # SQLAlchemy skips the user's later listeners once this listener returns a connection.
    listeners: list[Callable[..., DBAPIConnection | None]] = list(dialect.dispatch.do_connect)
    for listener in listeners[listeners.index(_on_connect) + 1 :]:
        if (connection := listener(dialect, record, arguments, options)) is not None:
            return connection
    dbapi = engine_driver(dialect.driver, dialect.is_async)
    return dbapi.connect(partial(dialect.connect, *arguments), options, CONNECT_TIMEOUT_S)
