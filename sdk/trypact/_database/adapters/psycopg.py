"""Local transactions of psycopg 3."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import psycopg
from psycopg import Connection, Cursor
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row
from sqlalchemy import Table

from trypact._call import HID_DATABASE_ERROR
from trypact._database.adapters.guard import SqlDatabase, SqlTransaction
from trypact._database.adapters.psycopg_driver import SYNC_PSYCOPG, checked_cursor
from trypact._database.compiled import dialect_named
from trypact._database.deadline import DeadlineMonitor, Watch
from trypact._database.dialects.backend import SET_READ_COMMITTED
from trypact._database.dialects.postgresql import adapt_psycopg
from trypact._database.errors import (
    BEGIN_FIRST,
    ErrorClass,
    classify,
    is_read_only,
    not_a_connection,
)
from trypact._database.loaded_types import is_loaded_type
from trypact._database.running_handler import running_transaction
from trypact._database.schema import complete_table
from trypact._database.time_limits import TimeLimits
from trypact.errors import InvalidRequest, ParticipantError

if TYPE_CHECKING:
    from psycopg_pool import ConnectionPool

# Returns a context manager that provides a connection.
Connect = Callable[[], AbstractContextManager[Connection[object]]]

_COLUMNS = """SELECT column_name FROM information_schema.columns
    WHERE table_schema = coalesce(%s, current_schema()) AND table_name = %s"""
_SQL_ASCII = (
    "the connection's client_encoding is SQL_ASCII, so psycopg returns text as bytes; use UTF8, "
    "for example with `psycopg.connect(url, client_encoding='UTF8')`"
)

# The pools of the running handlers.
_pools: "dict[ConnectionPool, _PoolWatch]" = {}
_pools_lock = threading.Lock()


class PsycopgDatabase(SqlDatabase):
    """The database of the connections that a function provides."""

    def __init__(self, connect: Connect, application_pool: "ConnectionPool | None") -> None:
        super().__init__(dialect_named("postgresql", "psycopg"))
        self._monitor = DeadlineMonitor(self.backend)
        self._connect = connect
        # Otherwise only a private attribute of each connection would lead to the fence's pool.
        owner = getattr(connect, "__self__", None)
        is_pool = is_loaded_type(owner, "psycopg_pool", "ConnectionPool")
        self._known_pools = [pool for pool in (application_pool, is_pool and owner) if pool]

    @contextmanager
    def begin(
        self, limits: TimeLimits, *, read_only: bool = False, read_committed: bool = False
    ) -> Iterator[SqlTransaction]:
        # The driver's own BEGIN has the connection's isolation level.
        with self._connection(limits, autocommit=False) as connection:
            transaction = PsycopgTransaction(connection, self._known_pools)
            try:
                if read_committed:
                    transaction.send(SET_READ_COMMITTED)
                yield transaction
            finally:
                transaction.close()

    @contextmanager
    def autocommit(self, limits: TimeLimits) -> Iterator[SqlTransaction]:
        with self._connection(limits, autocommit=True) as connection:
            yield PsycopgTransaction(connection)

    @contextmanager
    def _connection(self, limits: TimeLimits, *, autocommit: bool) -> Iterator[Connection[object]]:
        with self._monitor.watching(limits) as watch, self._current_connection(watch) as connection:
            before, connection.autocommit = connection.autocommit, autocommit
            try:
                yield connection
            finally:
                if not connection.closed:
                    connection.rollback()
                    connection.autocommit = before

    @contextmanager
    def _current_connection(self, watch: Watch) -> Iterator[Connection[object]]:
        """Provide an idle connection, and skip those that a failover has made obsolete."""
        while True:
            with self._connect() as connection:
                if connection.info.transaction_status is not TransactionStatus.IDLE:
                    raise ParticipantError("the fence got a connection with an open transaction")
                if connection.info.encoding == "ascii":
                    raise ParticipantError(_SQL_ASCII)
                try:
                    session = self._monitor.take(watch, connection)
                    if not session.is_obsolete:
                        adapt_psycopg(connection, session.backend_pid)
                        yield connection
                        return
                except Exception as error:
                    if connection.broken or is_read_only(error):
                        self._monitor.replace_connections()
                    raise
                finally:
                    if self._monitor.release(watch):
                        connection.close()

    def join(self, handle: object) -> SqlTransaction:
        if not isinstance(handle, Connection):
            raise not_a_connection(handle, "a psycopg.Connection")
        if handle.autocommit and handle.info.transaction_status is TransactionStatus.IDLE:
            raise InvalidRequest(BEGIN_FIRST)
        return PsycopgTransaction(handle)

    def classify_error(self, error: Exception) -> ErrorClass:
        return _classify(error)

    def _create_table(self, table: Table) -> None:
        with self.begin(TimeLimits()) as transaction:
            found = transaction.send(_COLUMNS, [table.schema, table.name]).rows
            complete_table(table, {name for (name,) in found}, self.dialect, transaction.send)
            transaction.commit()


class PsycopgTransaction(SqlTransaction):
    """The open transaction of a connection."""

    handle: Connection[object]

    def __init__(self, connection: Connection[object], known_pools: Sequence[Any] = ()) -> None:
        super().__init__(connection, dialect_named("postgresql", "psycopg"), SYNC_PSYCOPG)
        self._known_pools = known_pools

    @property
    def driver_connection(self) -> Connection[object]:
        return self.handle

    def wrapped_errors(self, text: str) -> AbstractContextManager[None]:
        return nullcontext()

    def classify_error(self, error: Exception) -> ErrorClass:
        return _classify(error)

    def _cursor(self) -> Cursor[object]:
        # The connection's own cursors may have other placeholders.
        return Cursor(self.handle, row_factory=tuple_row)

    @contextmanager
    def _watched(self) -> Iterator[None]:
        with ExitStack() as watches:
            for pool in {getattr(self.handle, "_pool", None), *self._known_pools}:
                if pool is not None:
                    watches.enter_context(_watched_pool(pool))
            yield

    def _problem(self) -> str:
        return HID_DATABASE_ERROR if self.handle.closed else ""

    def _commit(self) -> None:
        self.handle.commit()

    def _close(self) -> None:
        if not self.handle.closed:
            self.handle.rollback()


class _PoolWatch:
    """Checks the statements on the further connections that handlers take from a pool.

    A pool has no hook for this, so its methods are wrapped while any handler runs.
    """

    def __init__(self, pool: "ConnectionPool") -> None:
        self.handlers = 0
        self._getconn, self._putconn = pool.getconn, pool.putconn
        self._attributes = vars(pool)
        # The application may have wrapped the methods too.
        self._before = {name: self._attributes.get(name) for name in ("getconn", "putconn")}
        self._attributes.update(getconn=self.getconn, putconn=self.putconn)

    def getconn(self, *arguments: float | None, **options: float | None) -> Connection:
        connection = self._getconn(*arguments, **options)
        if running_transaction():
            unchecked: type = connection.cursor_factory
            connection.cursor_factory = checked_cursor(unchecked)
        return connection

    def putconn(self, conn: Connection) -> None:
        conn.cursor_factory = getattr(conn.cursor_factory, "unchecked", conn.cursor_factory)
        self._putconn(conn)

    def remove(self) -> None:
        """Restore each method, unless the application has replaced it in the meantime."""
        for name, before in self._before.items():
            if self._attributes.get(name) != getattr(self, name):
                continue
            if before is None:
                del self._attributes[name]
            else:
                self._attributes[name] = before


@contextmanager
def _watched_pool(pool: "ConnectionPool") -> Iterator[None]:
    with _pools_lock:
        watch = _pools[pool] = _pools.get(pool) or _PoolWatch(pool)
        watch.handlers += 1
    try:
        yield
    finally:
        with _pools_lock:
            watch.handlers -= 1
            if not watch.handlers:
                _pools.pop(pool).remove()


def _classify(error: Exception) -> ErrorClass:
    if not isinstance(error, psycopg.Error):
        return ErrorClass.NONE
    # The client library's own errors, for example a lost connection, have no SQLSTATE.
    lost = isinstance(error, psycopg.OperationalError) and not error.sqlstate
    return classify(error, operational=lost)
