"""Runs a handler in a local transaction, and commits only if the transaction is still intact.

Drivers report a successful COMMIT even if the database has already rolled the transaction back, and
they begin a new transaction without notice. The guard therefore does five things:

* It rejects a handler's attempts to commit. PostgreSQL does so for any route. On other databases
  the guard sees only the usual routes, so its callers must store a success after the handler.
* It rejects a handler's writes on other connections, which a rollback would not undo.
* It checks that the transaction is neither aborted nor replaced. The handler runs between
  `Backend.enter_handler` and `leave_handler`, and the second statement fails otherwise.
* It raises a deadlock, a lock timeout or a lost connection even if the handler has caught it,
  because the handler's answer may then rest on a statement that has not run.
* It checks the transaction again at the commit, because hooks of the application follow a handler.

These rules hold for fences, completers and the inbox consumer alike.
"""

import logging
import re
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache, partial
from typing import Any, NoReturn

from sqlalchemy import Dialect

from trypact._call import (
    COMMIT_HOOK,
    ENDED_TRANSACTION,
    HID_DATABASE_ERROR,
    require_finished,
)
from trypact._database.after_transaction import masked_in_transaction
from trypact._database.compiled import Schemas
from trypact._database.connection import Driver, SqlConnection
from trypact._database.dialects.postgresql import is_aborted
from trypact._database.dialects.vitess import CHECK_SHARDS
from trypact._database.errors import (
    NO_CURSOR,
    ErrorClass,
    driver_message,
    error_code,
    is_interruption,
)
from trypact._database.running_handler import others_allowed, running_handler
from trypact._database.sql_text import (
    closes_all_cursors,
    find_transaction_end,
    is_write,
    may_lock,
    may_write,
)
from trypact._database.stale_rows import Reruns, RowChecks, StaleRows
from trypact.errors import FenceUnavailable, HandlerAnswer, ParticipantError, RetryLater

logger = logging.getLogger("trypact.fence")


MAYBE_COMMITTED = "the local transaction may or may not have been committed"

_TEMPORARY_TABLE = re.compile(
    r"\bTEMPORARY\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?(?:[^\s.(]+\.)?[`\"]?(\w+)", re.IGNORECASE
)


class SqlTransaction(SqlConnection):
    """An open local transaction in which a handler runs."""

    # The alternative to a write on another connection, for error messages.
    _remedy = "the connection that the handler receives"
    # The name of the fence's table, without its schema.
    fence_table = ""
    # Whether the participant has several databases, so that any other one may be a tenant's.
    is_tenant = False
    # Whether a handler has sent a statement that changes rows.
    has_written = False
    # The comparisons of the entities that a handler writes; None if it cannot run again.
    row_checks: RowChecks | None = None

    def __init__(
        self, handle: Any, dialect: Dialect, driver: Driver, schemas: Schemas = ()
    ) -> None:
        super().__init__(handle, dialect, driver, schemas)
        # The name of the running handler, for error messages. The next two fields hold its first
        # violation of the guard's rules, and the error for a write on another connection.
        self._subject = ""
        self._violation: ParticipantError | None = None
        self._other_write: ParticipantError | None = None
        # The deadlocks, lock timeouts and lost connections that the handler's statements have met.
        # They are raised after the handler even if it has caught them.
        self._interruptions: list[Exception] = []
        self._hooks: list[Callable[[bool], object]] = []

    # ------------------------------------------------------------ handlers

    def guard_handler[ResultT](
        self, handler: Callable[[Any], ResultT], subject: str, reruns: Reruns | None = None
    ) -> ResultT:
        """Run a handler with the connection, and check that the transaction is intact afterwards.

        Args:
            handler: writes on the connection.
            subject: names the handler in error messages.
            reruns: for a handler that can run again. Its ORM's writes are then compared with the
                rows that it has loaded, and a stale row raises StaleRows.

        Raises the handler's exceptions. Raises ParticipantError if the handler has tried to end the
        transaction, has hidden an error that aborted it, has written on another connection, or has
        returned a result that was never awaited. After an error that `note_error` has kept, raises
        that error instead of any answer but RetryLater.
        """
        self._subject = subject
        self._violation = None
        self._other_write = None
        self._interruptions = []
        self.driver.before_handler(self)
        try:
            with running_handler(self), self.driver.watched(self), self._watched():
                if reruns and self.backend.has_server and not self.row_checks:
                    self.row_checks = RowChecks(self, reruns)
                result = handler(self.handle)
        except Exception as error:
            # A handler may catch the guard's error about another connection, and refuse. The
            # guard's error is raised instead, because it tells the developer what to fix.
            if self._other_write is not None and isinstance(error, HandlerAnswer):
                raise self._other_write from None
            if isinstance(error, StaleRows) or not isinstance(error, RetryLater):
                self._raise_interruption()
            raise
        self._raise_interruption()
        require_finished(result, subject)
        if self._violation is not None:
            # The handler has caught the error and continued.
            raise self._violation
        if problem := self._problem() or self.driver.after_handler(self):
            raise ParticipantError(f"{subject} {problem}")
        return result

    def note_error(self, error: Exception, text: str) -> None:
        """Remember the error of a handler's statement if the call must be retried because of it."""
        if is_interruption(error, text, may_lock=may_lock(text, is_mysql=self.is_mysql)):
            self._interruptions.append(error)

    def _raise_interruption(self) -> None:
        """Raise the first error that `note_error` has kept, in the library's type, or StaleRows."""
        for error in self._interruptions:
            if self.classify_error(error) is not ErrorClass.NONE:
                raise error
        if self._interruptions:
            # The handler has used the driver below the library.
            with self.wrapped_errors(""):
                raise self._interruptions[0]
        if checks := self.row_checks:
            if checks.has_postponed:
                if not (problem := self._problem()):
                    checks.compare_postponed()
                elif problem == HID_DATABASE_ERROR:
                    checks.distrust_postponed()
            checks.raise_if_stale()

    def after_transaction(self, hook: Callable[[bool], object]) -> None:
        """Call `hook` later, with whether the running handler's writes were committed."""
        self._hooks.append(hook)

    @property
    def has_commit_hooks(self) -> bool:
        """Whether the handler has registered an `on_commit` callback of Django."""
        return False

    def note_violation(self, what: str) -> ParticipantError:
        """Record that the handler has broken a rule, and return the error for its first violation.

        `guard_handler` raises this error when the handler returns, even if the handler has caught
        it.
        """
        self._violation = self._violation or ParticipantError(f"{self._subject} {what}")
        return self._violation

    @property
    def has_violation(self) -> bool:
        """Whether the running handler can no longer succeed."""
        return self._violation is not None

    def note_other_write(self, what: str) -> ParticipantError:
        """Return the error for a write outside of this transaction, which replaces any answer."""
        self._other_write = self.note_violation(
            f"{what}, outside of its local transaction; use {self._remedy}, or `with "
            "trypact.fence.allow_other_connections()` for a write that is never rolled back"
        )
        return self._other_write

    def check_other_statement(self, text: str, where: str = "on another connection") -> None:
        """Reject a handler's statement on another connection if it writes."""
        if may_write(text, is_mysql=self.is_mysql) and not others_allowed.get():
            if is_write(text, is_mysql=self.is_mysql):
                raise self.note_other_write(f"writes {where}")
            _warn_of_procedure(self._subject)

    def reject(self, what: str) -> NoReturn:
        """Raise ParticipantError in the running handler, and again when the handler returns."""
        raise self.note_violation(what)

    def reject_end(self, how: str) -> NoReturn:
        """Reject a handler's attempt to end the transaction."""
        self.reject(f"must not {how}; trypact ends the local transaction")

    def rejecting_commit(self, connection: object) -> AbstractContextManager[None]:
        """Reject the methods of a DB-API connection that commit without the library's events."""
        methods: dict[str, Callable[..., object]] = {"commit": lambda: self.reject_end("commit")}
        # MySQL commits the open transaction at a BEGIN, and when autocommit is turned on.
        if self.is_mysql and callable(getattr(type(connection), "begin", None)):
            methods["begin"] = lambda: self.reject_end("call begin(), which commits")
        if self.is_mysql and callable(getattr(type(connection), "autocommit", None)):
            methods["autocommit"] = partial(self._set_autocommit, connection)
        return hiding_methods(connection, methods)

    def _set_autocommit(self, connection: Any, *arguments: object, **options: object) -> object:
        # The drivers have different names for the only parameter.
        if any((*arguments, *options.values())):
            self.reject_end("turn autocommit on, which commits")
        return type(connection).autocommit(connection, *arguments, **options)

    def check_statement(self, text: str) -> None:
        """Reject a handler's statement if it would end the transaction, or bypass the fence."""
        self.has_written = self.has_written or may_write(text, is_mysql=self.is_mysql)
        if words := find_transaction_end(text, is_mysql=self.is_mysql):
            self.reject_end(words)
        if self.backend.rejects_early_commits and closes_all_cursors(text):
            self.reject(
                "must not send CLOSE ALL, which closes trypact's cursor too; name the cursor"
            )
        # In MySQL, a temporary table even hides a table that is named with its database.
        if self.is_mysql and self.fence_table in _TEMPORARY_TABLE.findall(text):
            self.reject(f"must not name a temporary table {self.fence_table}; it hides the fence")
        if self.row_checks:
            self.row_checks.before_statement(text)

    # ------------------------------------------------------------ the end

    def commit(self) -> None:
        """Commit, and run the hooks.

        Raises the library's error if the database has rejected the commit, for example because of a
        deferred constraint, and FenceUnavailable if the outcome is unknown. Raises ParticipantError
        if a hook has aborted or ended the transaction, so that a COMMIT would store nothing.
        """
        if problem := self._problem():
            raise ParticipantError(f"{COMMIT_HOOK} {problem}")
        if is_aborted(self.driver_connection):
            raise ParticipantError(f"{COMMIT_HOOK} {HID_DATABASE_ERROR}")
        try:
            if self.is_vitess:
                self.send(CHECK_SHARDS)
            self._before_end("commit")
            self._commit()
        except Exception as error:
            if self.classify_error(error) is ErrorClass.UNAVAILABLE:
                raise FenceUnavailable(f"{MAYBE_COMMITTED}: {driver_message(error)}") from error
            if error_code(error) == NO_CURSOR:
                # The driver has sent `Backend.leave_handler` together with the COMMIT.
                raise ParticipantError(f"{self._subject} {ENDED_TRANSACTION}") from error
            raise
        self._run_hooks(committed=True)

    def close(self) -> None:
        """Roll back unless the transaction was committed."""
        try:
            self._before_end("rollback")
            self._close()
        finally:
            # The checks refer to this transaction, and only the garbage collector would free that
            # cycle.
            self.row_checks = None
            self._run_hooks(committed=False)

    def _before_end(self, method: str) -> None:
        if not self._problem():
            self.driver.before_end(self, method)

    def _run_hooks(self, *, committed: bool) -> None:
        hooks = self._hooks
        self._hooks = []
        for hook in hooks:
            try:
                hook(committed)
            except Exception as error:
                log_failed_hook(self._subject, error, committed=committed)

    # ------------------------------------------------------------ for each library

    @abstractmethod
    def _watched(self) -> AbstractContextManager[None]:
        """Pass a handler's statements to `check_statement`, and its commits to `reject_end`."""

    @abstractmethod
    def _problem(self) -> str:
        """Return why the library regards the transaction as lost; "" if it does not."""

    @abstractmethod
    def _commit(self) -> None:
        """Commit through the library. Raises its errors."""

    @abstractmethod
    def _close(self) -> None:
        """Roll back, if anything is open. It also follows a commit and a lost connection."""


@contextmanager
def hiding_methods(owner: object, methods: Mapping[str, Callable[..., object]]) -> Iterator[None]:
    """Replace methods of one object during a block.

    A method is left alone if the object already has an attribute of that name, for example because
    the application has patched it.
    """
    # An attribute of the object hides the method of its class. A class in C may allow none.
    attributes = getattr(owner, "__dict__", {})
    hidden = {name: method for name, method in methods.items() if name not in attributes}
    attributes.update(hidden)
    try:
        yield
    finally:
        for name in hidden:
            attributes.pop(name, None)


@lru_cache(maxsize=1024)
def _warn_of_procedure(subject: str) -> None:
    logger.warning(
        "%s calls a procedure on another connection, where no rollback would undo a write; use the "
        "handler's connection, or `with trypact.fence.allow_other_connections()` if it only reads",
        subject,
    )


def log_failed_hook(subject: str, error: Exception, *, committed: bool) -> None:
    """Log the exception of a hook, which cannot change the transaction's outcome."""
    outcome = "committed" if committed else "rolled back"
    message = "a commit hook of %s failed; the local transaction is %s"
    logger.error(message, subject, outcome, exc_info=masked_in_transaction(error))
