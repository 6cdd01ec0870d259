"""The local transaction of the running handler, for code that does not receive its connection.

This module imports no database library, so that each layer of the SDK can use it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NoReturn, Protocol

if TYPE_CHECKING:
    from sqlalchemy import Dialect


class RunningTransaction(Protocol):
    """The part of the guard's transaction that the code around a handler uses."""

    dialect: "Dialect"
    # Whether the participant has several databases, so that any other one may be a tenant's.
    is_tenant: bool

    @property
    def has_commit_hooks(self) -> bool:
        """Whether the handler has registered an `on_commit` callback of Django."""
        ...

    def reject(self, what: str) -> NoReturn:
        """Raise ParticipantError in the running handler, and again when the handler returns."""
        ...

    def check_other_statement(self, text: str) -> None:
        """Reject a handler's statement on another connection if it writes."""
        ...


class RunningSessions(Protocol):
    """The ORM session of a running handler."""

    @property
    def factory(self) -> object:
        """The application's factory of sessions; None if the fence has only an engine."""
        ...

    def open(self, session_type: type = ...) -> object:
        """Return the handler's session. Without a factory, it has this type."""
        ...

    def commit(self) -> None:
        """Write the changes of the handler's session."""
        ...


# A task that a handler starts inherits both, and may outlive the handler.
# The list holds the transaction, and is emptied to release such tasks.
_running: ContextVar[list[RunningTransaction]] = ContextVar("trypact_handler_transaction")
others_allowed = ContextVar("trypact_others_allowed", default=False)
is_users_thread = ContextVar("trypact_is_users_thread", default=False)


@contextmanager
def in_users_thread() -> Iterator[None]:
    """Mark a block in which a fence runs for a request of the application, and not for a call.

    Django's connections then stay open, because the caller may have cursors on them, and Flask's
    application context stays that of the caller.
    """
    token = is_users_thread.set(True)
    try:
        yield
    finally:
        is_users_thread.reset(token)


@contextmanager
def running_handler(transaction: RunningTransaction) -> Iterator[None]:
    """Mark a block, and the tasks that it starts, as the handler of a transaction."""
    token = _running.set([transaction])
    try:
        yield
    finally:
        _running.get().clear()
        _running.reset(token)


def release_tasks() -> None:
    """Stop regarding the tasks that the running handler has started as part of it."""
    _running.set([_running.get().pop()])


def running_transaction() -> RunningTransaction | None:
    """Return the transaction of the handler that has called this code, if it still runs."""
    return next(iter(_running.get(())), None)


def running_sessions() -> RunningSessions | None:
    """Return the sessions of that handler; None if its library has none."""
    return getattr(running_transaction(), "sessions", None)


@contextmanager
def allow_other_connections() -> Iterator[None]:
    """Let a handler write on connections other than that of its local transaction.

    Such a write is not rolled back after a refusal or a crash, and each retry writes it again.

    >>> def log_attempt(call, connection):
    ...     with allow_other_connections(), engine.begin() as other:
    ...         other.exec_driver_sql("UPDATE statistics SET attempts = attempts + 1")
    """
    token = others_allowed.set(True)
    try:
        yield
    finally:
        others_allowed.reset(token)
