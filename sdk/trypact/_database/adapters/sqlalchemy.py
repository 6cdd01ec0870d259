"""Local transactions of SQLAlchemy, in sync code or in a greenlet of its asyncio extension."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias

from sqlalchemy import Connection, Engine, Table, event
from sqlalchemy.exc import DBAPIError, InterfaceError, OperationalError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from trypact._call import ENDED_TRANSACTION, HID_DATABASE_ERROR
from trypact._database.adapters.commit_listeners import (
    WATCHED,
    commit_if_intact,
    reject_commit,
    transaction_of,
)
from trypact._database.adapters.covered_engines import CoveredEngines
from trypact._database.adapters.drivers import driver_of
from trypact._database.adapters.guard import SqlDatabase, SqlTransaction
from trypact._database.adapters.session_events import defer_commit_events
from trypact._database.adapters.sql_text import may_write
from trypact._database.dialects.backend import READ_ONLY
from trypact._database.dialects.postgresql import is_in_transaction
from trypact._database.engine_connections import EngineConnections
from trypact._database.errors import (
    AUTOCOMMIT,
    BEGIN_FIRST,
    ErrorClass,
    classify,
    may_be_outdated,
    not_a_connection,
)
from trypact._database.running_handler import running_transaction
from trypact._database.schema import create_table
from trypact._database.time_limits import TimeLimits
from trypact._database.transactions import is_autocommit, schemas_of
from trypact.errors import InvalidRequest, ParticipantError

if TYPE_CHECKING:
    from sqlalchemy.engine.interfaces import DBAPICursor, ExceptionContext, ExecutionContext
    from sqlalchemy.ext.asyncio import AsyncEngine, async_scoped_session, async_sessionmaker
    from sqlalchemy.orm import scoped_session, sessionmaker

    from trypact._database.adapters.sessions import HandlerSessions, SessionFactory

SyncSource: TypeAlias = "Engine | sessionmaker[Any] | scoped_session[Any]"
AsyncSource: TypeAlias = "AsyncEngine | async_sessionmaker[Any] | async_scoped_session[Any]"

# libpq's status of a connection without an open transaction.
_LIBPQ_IDLE = 0


class SqlAlchemyDatabase(SqlDatabase):
    """The database of an engine, or of the application's sessions.

    Raises ValueError for an unsupported database, and for an engine in autocommit mode.
    """

    def __init__(self, source: "SyncSource | AsyncSource") -> None:
        self._factory = None
        engine = getattr(source, "sync_engine", source)
        if not isinstance(engine, Engine):
            from trypact._database.adapters.sessions import SessionFactory

            self._factory = SessionFactory(source)
            engine = self._factory.engine
        super().__init__(engine.dialect, schemas_of(engine))
        if is_autocommit(engine):
            raise ValueError(f"engine {AUTOCOMMIT}; use an engine without AUTOCOMMIT")
        self._connect = EngineConnections(engine).connect
        if not driver_of(engine.dialect).watches_statements:
            # Only if they are needed, because listeners slow down every statement.
            event.listen(engine, "commit", reject_commit)
            event.listen(engine, "before_cursor_execute", _check_statement)
        _watch_engines()
        if "sqlalchemy.orm" in sys.modules:
            # Now if possible, because adding a listener disturbs a thread that runs its event.
            _watch_sessions()
        self.engine = engine

    @contextmanager
    def begin(
        self, limits: TimeLimits, *, read_only: bool = False, read_committed: bool = False
    ) -> Iterator[SqlTransaction]:
        context = self._factory.context() if self._factory else nullcontext()
        with context, self._connect(limits) as connection, ExitStack() as turn:
            if read_committed:
                self.backend.set_read_committed(connection)
            if read_only:
                connection.execution_options(**{READ_ONLY: True}).begin()
            else:
                turn.enter_context(self.backend.begin_writing(connection))
                if self.backend.is_autocommit(connection):
                    raise ParticipantError(f"the driver's connection {AUTOCOMMIT}")
            transaction = SqlAlchemyTransaction(connection, self._factory)
            # This hook is registered first, so that the next writer need not wait for the handler's
            # hooks, which may be slow.
            transaction.after_transaction(lambda committed: turn.close())
            try:
                yield transaction
            finally:
                transaction.close()

    @contextmanager
    def autocommit(self, limits: TimeLimits) -> Iterator[SqlTransaction]:
        with self._connect(limits) as connection:
            driver: Any = connection.connection.driver_connection
            if is_in_transaction(driver):
                # Ending it would roll back what the listener has set, such as the search_path.
                raise ParticipantError("a pool event listener has begun a transaction")
            if self.dialect.driver != "psycopg" or self.dialect.is_async:
                connection.execution_options(isolation_level="AUTOCOMMIT")
                yield SqlAlchemyTransaction(connection)
                return
            # The driver's flag is set directly, because SQLAlchemy's option for autocommit would
            # add a tenth to the CPU time of a single statement.
            driver.autocommit = True
            try:
                yield SqlAlchemyTransaction(connection)
            finally:
                if driver.pgconn.transaction_status == _LIBPQ_IDLE:
                    driver.autocommit = False
                elif not connection.invalidated:
                    connection.invalidate()

    def join(self, handle: object) -> SqlTransaction:
        if not isinstance(handle, Connection):
            raise not_a_connection(handle, "a Connection, or session.connection() of a Session")
        if is_autocommit(handle):
            raise InvalidRequest(BEGIN_FIRST)
        if not handle.in_transaction():
            # As `execute` would. Otherwise the caller's `commit()` would do nothing.
            handle.begin()
        return SqlAlchemyTransaction(handle)

    def classify_error(self, error: Exception) -> ErrorClass:
        return _classify(error)

    def _create_table(self, table: Table) -> None:
        with self._connect(TimeLimits()) as connection, connection.begin():
            create_table(connection, table)

    @property
    def has_begin_hooks(self) -> bool:
        return bool(self.engine.dispatch.begin)


class SqlAlchemyTransaction(SqlTransaction):
    """The open transaction of a connection."""

    handle: Connection
    _remedy = (
        "the connection or session that the handler receives, a scoped session that replaces the "
        "engine as in SqlAlchemyFence(db.session)"
    )

    def __init__(self, connection: Connection, factory: "SessionFactory | None" = None) -> None:
        dialect = connection.dialect
        super().__init__(connection, dialect, driver_of(dialect), schemas_of(connection))
        self._root: Any = connection.get_transaction()
        self._committed = False
        self._factory = factory
        self.sessions: HandlerSessions | None = None
        self.engines = CoveredEngines(self)

    @property
    def has_begin_hooks(self) -> bool:
        # These include the engine's listeners. On SQLite, a listener has to send BEGIN itself.
        return self.backend.has_server and bool(self.handle.dispatch.begin)

    @property
    def driver_connection(self) -> Any:
        pooled = self.handle.connection
        # For a sync driver both are the same object, and this attribute saves three calls.
        return pooled.driver_connection if self.dialect.is_async else pooled.dbapi_connection

    @contextmanager
    def wrapped_errors(self, text: str) -> Iterator[None]:
        # trypact's own statements go to the driver's cursor and bypass SQLAlchemy's events. A
        # handler can run one on any connection, so the check for other connections is made here.
        _check_write(self.handle, text)
        try:
            yield
        except BaseException as error:
            if self.dialect.driver == "asyncpg" and may_be_outdated(error):
                # All connections prepare their statements again. psycopg does so at a rollback.
                self.dialect._invalidate_schema_cache()  # type: ignore[attr-defined]  # noqa: SLF001
            # Also replaces the pool's connections after a disconnect, which no public method does.
            self.handle._handle_dbapi_exception(error, text, None, None, None)  # noqa: SLF001

    def classify_error(self, error: Exception) -> ErrorClass:
        return _classify(error)

    def _cursor(self) -> "DBAPICursor":
        cursor = self.handle.connection.cursor()
        dialect = self.dialect
        if dialect.driver == "asyncpg":
            # As in SQLAlchemy's `execute`. Otherwise the cursor uses outdated prepared statements.
            cursor._invalidate_schema_cache_asof = dialect._invalidate_schema_cache_asof  # type: ignore[attr-defined]  # noqa: SLF001
        return cursor

    @contextmanager
    def _watched(self) -> Iterator[None]:
        if "sqlalchemy.orm" in sys.modules:
            self.sessions = _watch_sessions()(self, self.engines, self._factory)
        info = self.handle.info
        info[WATCHED] = self
        try:
            with self.rejecting_commit(self.handle.connection):
                yield
        except BaseException as error:
            if self.sessions:
                self.sessions.finish(error)
            raise
        else:
            if self.sessions:
                self.sessions.finish(None)
        finally:
            self.sessions = None
            info.pop(WATCHED, None)

    def _problem(self) -> str:
        if not self._root.is_active:
            return ENDED_TRANSACTION
        return HID_DATABASE_ERROR if self.handle.invalidated else ""

    def _commit(self) -> None:
        commit_if_intact(self.handle)
        self._committed = True

    def _close(self) -> None:
        if self._committed or self.handle.closed:
            return
        if self._root.is_active:
            self._root.rollback()
        else:
            # After a rejected commit, SQLAlchemy would return the connection without a rollback.
            self.handle.invalidate()


def _classify(error: Exception) -> ErrorClass:
    if isinstance(error, PoolTimeoutError):
        return ErrorClass.UNAVAILABLE
    if not isinstance(error, DBAPIError):
        return ErrorClass.NONE
    error_class = classify(error, operational=isinstance(error, OperationalError))
    lost = error.connection_invalidated or isinstance(error, InterfaceError)
    return ErrorClass.UNAVAILABLE if lost and error_class is ErrorClass.NONE else error_class


# ---------------------------------------------------------------- while a handler runs


def _check_statement(connection: Connection, cursor: "DBAPICursor", text: str, *_: object) -> None:
    if transaction := transaction_of(connection):
        transaction.check_statement(text)


def _note_error(context: "ExceptionContext") -> None:
    error = context.sqlalchemy_exception
    if isinstance(error, DBAPIError) and (transaction := transaction_of(context.connection)):
        transaction.note_error(error, context.statement or "")


def _check_write(connection: Connection, text: str) -> None:
    transaction = running_transaction()
    if not isinstance(transaction, SqlAlchemyTransaction):
        return
    if connection is not transaction.handle:
        if connection.engine in transaction.engines:
            transaction.check_other_statement(text)
    elif transaction.sessions and may_write(text, is_mysql=transaction.is_mysql):
        transaction.sessions.has_written = True


@cache
def _watch_engines() -> None:
    """Check the statements of all engines, since a database may have several."""

    def check(cursor: "DBAPICursor", text: str, *arguments: "ExecutionContext | None") -> None:
        if (context := arguments[-1]) is not None:
            _check_write(context.root_connection, text)

    # Unlike `before_cursor_execute`, these do not turn on the dispatch of all connection events.
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        event.listen(Engine, name, check)
    event.listen(Engine, "handle_error", _note_error)


@cache
def _watch_sessions() -> "type[HandlerSessions]":
    """Defer the commit events of every ORM session that is bound to a handler's connection."""
    from sqlalchemy.orm import Session

    from trypact._database.adapters.sessions import HandlerSessions, listen_to_sessions
    from trypact._database.adapters.sqlalchemy_rows import listen_to_entities

    def defer(session: Session, _: object, connection: Connection | None = None) -> None:
        if transaction := transaction_of(connection or session.bind):
            defer_commit_events(session, transaction)

    # The first event covers a session that never uses its connection, the second one `binds=`.
    event.listen(Session, "after_transaction_create", defer)
    event.listen(Session, "after_begin", defer)
    listen_to_sessions()
    listen_to_entities()
    return HandlerSessions
