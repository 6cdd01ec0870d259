"""Local transactions of Django: `transaction.atomic()` on the calling thread's connection."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import cache, partial
from typing import TYPE_CHECKING, TypeVar

from django.db import (
    DatabaseError,
    InterfaceError,
    OperationalError,
    connections,
    transaction,
)
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from sqlalchemy import Table

from trypact._call import ENDED_TRANSACTION, HID_DATABASE_ERROR
from trypact._database.adapters.django_rows import listen_to_models
from trypact._database.adapters.drivers import driver_of
from trypact._database.adapters.guard import (
    SqlDatabase,
    SqlTransaction,
    log_failed_hook,
)
from trypact._database.compiled import Parameters
from trypact._database.deadline import DeadlineMonitor, Watch
from trypact._database.dialects.backend import SET_READ_COMMITTED
from trypact._database.dialects.sqlite import SqliteFile, first_thread
from trypact._database.django import dialect_of, is_django_connection
from trypact._database.errors import (
    BEGIN_FIRST,
    ErrorClass,
    classify,
    is_read_only,
    not_a_connection,
)
from trypact._database.running_handler import is_users_thread
from trypact._database.schema import create_table
from trypact._database.time_limits import TimeLimits
from trypact.errors import InvalidRequest, ParticipantError

if TYPE_CHECKING:
    from sqlalchemy.engine.interfaces import DBAPIConnection

ResultT = TypeVar("ResultT")


class DjangoDatabase(SqlDatabase):
    """The database with an alias of `DATABASES`. Raises ValueError for Oracle."""

    def __init__(self, using: str) -> None:
        super().__init__(dialect_of(connections[using]))
        self._monitor = DeadlineMonitor(self.backend) if self.backend.has_server else None
        self._using = using
        # By name, because Django's tests change the name after the fence is created.
        self._file_of = cache(SqliteFile)
        listen_to_models()

    @contextmanager
    def begin(
        self, limits: TimeLimits, *, read_only: bool = False, read_committed: bool = False
    ) -> Iterator[SqlTransaction]:
        with self._current_connection(limits) as (connection, borrowed):
            opened, has_server = DjangoTransaction(connection), self.backend.has_server
            if not (has_server or read_only):
                borrowed.enter_context(first_thread(self))
            send = partial(_send, connection, connection.connection)
            borrowed.enter_context(self.backend.limited_session(limits, send, connection.close))
            # With the option IMMEDIATE, `atomic()` would take SQLite's write lock.
            if has_server or not read_only:
                opened.begin()
            # Before the handler's callbacks, which may be slow and may use the connection.
            opened.handle.on_commit(borrowed.close)
            try:
                if has_server and read_committed:
                    opened.send(SET_READ_COMMITTED)
                yield opened
            finally:
                opened.close()

    @contextmanager
    def autocommit(self, limits: TimeLimits) -> Iterator[SqlTransaction]:
        with self._current_connection(limits) as (connection, _):
            yield DjangoTransaction(connection)

    @contextmanager
    def _current_connection(
        self, limits: TimeLimits
    ) -> Iterator[tuple[BaseDatabaseWrapper, ExitStack]]:
        """Provide the thread's connection, and release it as Django does after a request.

        Closing the provided stack returns the connection to the application before the block ends.
        """
        own = connections[self._using]
        is_callers = own.connection is not None
        try:
            if (monitor := self._monitor) is None:
                file = self._file_of(connections[self._using].settings_dict["NAME"])
                with file.unchanged(), ExitStack() as borrowed:
                    yield self._idle_connection(), borrowed
                return
            with (
                monitor.watching(limits) as watch,
                self._working_connection(monitor, watch, limits) as connection,
                ExitStack() as borrowed,
            ):
                borrowed.callback(monitor.stop, watch)
                yield connection, borrowed
        finally:
            # An idle thread would otherwise keep a connection of the pool that views need too.
            with self._monitor.watching(limits) if self._monitor else nullcontext():
                _close_expired()
                if is_users_thread.get() and not is_callers:
                    own.close_if_unusable_or_obsolete()

    @contextmanager
    def _working_connection(
        self, monitor: DeadlineMonitor, watch: Watch, limits: TimeLimits
    ) -> Iterator[BaseDatabaseWrapper]:
        """Provide the thread's connection, and reopen it if a failover has made it obsolete."""
        while True:
            connection = self._idle_connection()
            driver = connection.connection
            try:
                with connection.wrap_database_errors:
                    session = monitor.take(watch, driver)
                if not session.is_obsolete and _passes_health_check(connection):
                    yield connection
                    return
            except Exception as error:
                # The transaction's watch has stopped, and this test may wait too.
                with monitor.watching(limits):
                    if is_read_only(error) or _has_lost(connection, driver, error):
                        monitor.replace_connections()
                raise
            monitor.release(watch)
            if getattr(connection, "pool", None) is not None:
                # Otherwise Django would return the connection to its pool.
                driver.close()
            connection.close()

    def _idle_connection(self) -> BaseDatabaseWrapper:
        connection = connections[self._using]
        if connection.in_atomic_block:
            raise ParticipantError("the fence was called inside an open transaction.atomic() block")
        _close_expired()
        # Also opens the connection.
        if not connection.get_autocommit():
            raise ParticipantError(
                f"the database {self._using!r} is not in autocommit mode, so atomic() would not "
                "commit; use an alias without AUTOCOMMIT = False"
            )
        return connection

    def join(self, handle: BaseDatabaseWrapper) -> SqlTransaction:
        if not is_django_connection(handle):
            raise not_a_connection(handle, "a Django connection, such as django.db.connection")
        if not handle.in_atomic_block:
            raise InvalidRequest(BEGIN_FIRST)
        return DjangoTransaction(handle)

    def classify_error(self, error: Exception) -> ErrorClass:
        return _classify(error)

    def _create_table(self, table: Table) -> None:
        create_table(connections[self._using], table)

    def is_in_atomic_block(self) -> bool:
        """Whether this thread is inside `atomic()` of this database."""
        return bool(connections[self._using].in_atomic_block)


class DjangoTransaction(SqlTransaction):
    """An `atomic()` block: that of `begin`, or the caller's."""

    _remedy = "the database of DjangoFence(using=...)"

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        dialect = dialect_of(connection)
        super().__init__(connection, dialect, driver_of(dialect))
        # The open block of `begin`.
        self._atomic: transaction.Atomic | None = None
        self._committed = False
        # The number of `on_commit` callbacks before the handler.
        self._callbacks = 0

    def begin(self) -> None:
        """Enter an `atomic()` block."""
        atomic = transaction.atomic(using=self.handle.alias)
        atomic.__enter__()
        self._atomic = atomic
        # The first callback distinguishes the errors of the others from those of the COMMIT.
        self.handle.on_commit(self._mark_committed)

    def _mark_committed(self) -> None:
        self._committed = True

    @property
    def driver_connection(self) -> "DBAPIConnection | None":
        connection: DBAPIConnection | None = self.handle.connection
        return connection

    def wrapped_errors(self, text: str) -> AbstractContextManager[None]:
        errors: AbstractContextManager[None] = self.handle.wrap_database_errors
        return errors

    def classify_error(self, error: Exception) -> ErrorClass:
        return _classify(error)

    def _cursor(self) -> CursorWrapper:
        return self.handle.cursor()

    @property
    def has_commit_hooks(self) -> bool:
        """Whether the handler has registered `on_commit` callbacks, apart from the outbox's."""
        hooks = (hook for _, hook, *_ in self.handle.run_on_commit[self._callbacks :])
        return any(getattr(hook, "__module__", "") != "trypact.outbox._outbox" for hook in hooks)

    @contextmanager
    def _watched(self) -> Iterator[None]:
        self._callbacks = len(self.handle.run_on_commit)
        with ExitStack() as stack:
            for connection in connections.all():
                stack.enter_context(connection.execute_wrapper(self._check))
            yield

    def _check(
        self,
        execute: Callable[..., ResultT],
        statement: object,
        parameters: Parameters | None,
        many: bool,
        context: Mapping[str, BaseDatabaseWrapper],
    ) -> ResultT:
        """Check a handler's statement on any of this thread's connections, and run it."""
        text = (
            statement.decode(errors="replace") if isinstance(statement, bytes) else str(statement)
        )
        alias = context["connection"].alias
        if alias != self.handle.alias:
            self.check_other_statement(text, f"to the database {alias!r}")
            return execute(statement, parameters, many, context)
        self.check_statement(text)
        try:
            return execute(statement, parameters, many, context)
        except DatabaseError as error:
            self.note_error(error, text)
            raise

    def _problem(self) -> str:
        if self.handle.closed_in_transaction:
            return ENDED_TRANSACTION
        # The ORM sets this after an error, and `atomic()` would then roll back without one.
        return HID_DATABASE_ERROR if self.handle.needs_rollback else ""

    def _commit(self) -> None:
        try:
            self._leave_atomic()
        except Exception as error:
            if not self._committed:
                raise
            log_failed_hook(self._subject, error, committed=True)

    def _close(self) -> None:
        if self._atomic is not None:
            self.handle.needs_rollback = True
            self._leave_atomic()

    def _leave_atomic(self) -> None:
        atomic, self._atomic = self._atomic, None
        if atomic is None:
            raise RuntimeError("only the caller can end its `atomic()` block")
        atomic.__exit__(None, None, None)


def _send(connection: BaseDatabaseWrapper, driver: "DBAPIConnection", text: str) -> None:
    """Run a statement in one session; Django's own cursor would replace a closed connection."""
    with connection.wrap_database_errors, closing(driver.cursor()) as cursor:
        cursor.execute(text)


def _close_expired() -> None:
    """Close the thread's broken and expired connections, which Django does only for requests."""
    for each in connections.all(initialized_only=True):
        if not each.in_atomic_block and (each.errors_occurred or not is_users_thread.get()):
            each.close_if_unusable_or_obsolete()


def _passes_health_check(connection: BaseDatabaseWrapper) -> bool:
    """Run the test of CONN_HEALTH_CHECKS now; a later one could open an unwatched connection."""
    connection.close_if_health_check_failed()
    return connection.connection is not None


def _has_lost(connection: BaseDatabaseWrapper, driver: "DBAPIConnection", error: Exception) -> bool:
    """Whether an error has ended a connection. Django closes it if the rollback fails."""
    if connection.connection is not driver:
        return True
    return _classify(error) is ErrorClass.UNAVAILABLE and not connection.is_usable()


def _classify(error: Exception) -> ErrorClass:
    if not isinstance(error, DatabaseError | InterfaceError):
        return ErrorClass.NONE
    return classify(error, operational=isinstance(error, OperationalError | InterfaceError))
