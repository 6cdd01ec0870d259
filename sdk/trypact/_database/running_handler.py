"""The local transaction of the running handler, for code that does not receive its connection."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trypact._database.adapters.guard import SqlTransaction
    from trypact._database.adapters.sessions import HandlerSessions

# A task that a handler starts inherits both, and may outlive the handler.
# The list holds the transaction, and is emptied to release such tasks.
_running: ContextVar[list["SqlTransaction"]] = ContextVar("trypact_handler_transaction")
others_allowed = ContextVar("trypact_others_allowed", default=False)


@contextmanager
def running_handler(transaction: "SqlTransaction") -> Iterator[None]:
    """Mark a block, and the tasks that it starts, as the handler of a SqlTransaction."""
    token = _running.set([transaction])
    try:
        yield
    finally:
        _running.get().clear()
        _running.reset(token)


def release_tasks() -> None:
    """Stop regarding the tasks that the running handler has started as part of it."""
    _running.set([_running.get().pop()])


def running_transaction() -> "SqlTransaction | None":
    """Return the SqlTransaction of the handler that has called this code, if it still runs."""
    return next(iter(_running.get(())), None)


def running_sessions() -> "HandlerSessions | None":
    """Return the HandlerSessions of that handler; None if it has none."""
    return getattr(running_transaction(), "sessions", None)


@contextmanager
def allow_other_connections() -> Iterator[None]:
    """Let a handler write on connections other than that of its local transaction.

    Such a write stays after a refusal or a crash, and is repeated by each retry.

    >>> def log_attempt(call, connection):
    ...     with allow_other_connections(), engine.begin() as other:
    ...         other.exec_driver_sql("UPDATE statistics SET attempts = attempts + 1")
    """
    token = others_allowed.set(True)
    try:
        yield
    finally:
        others_allowed.reset(token)
