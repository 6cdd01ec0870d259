"""The marks with which a user chooses the form of a handler."""

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeGuard, TypeVar

from trypact._database.loaded_types import is_loaded_type

if TYPE_CHECKING:
    from trypact._participant.sql.counter import Counter
    from trypact._participant.sql.statement_action import Statement

MarkedT = TypeVar("MarkedT", bound=Callable[..., object])
TargetT = TypeVar("TargetT")

_BATCH_MARK = "__trypact_batch_handler__"
_SHARING_MARK = "__trypact_shares_commit__"


def batch_handler(handler: MarkedT) -> MarkedT:
    """Mark a handler that takes many calls of its operation at once.

        @batch_handler
        def confirm(self, calls: Sequence[Call[Reserve]], connection: Connection) -> None: ...

    The handler receives one or more calls, each of a different branch. It returns one item for each
    call, in the same order: the result, `Refuse(...)`, `RetryLater(...)` or PENDING. None means
    that all calls succeeded without a result.

    Its calls share a local transaction with each other, and never with another handler.

    The handler must not write anything for a call that it refuses or postpones. If it raises, all
    its writes are rolled back, and it runs again for each call individually.

    Raises TypeError for an object that cannot be marked.
    """
    _mark(handler, _BATCH_MARK)
    return handler


def shares_commit(target: TargetT) -> TargetT:
    """Let the calls of a plain handler, or of all in a class, share commits with other calls.

        @bank.tcc("debit")
        @shares_commit
        class Debit: ...

    Under load, up to 32 calls then run one after another in one local transaction, each behind a
    savepoint. A call ends as it would alone, except that PostgreSQL gives all of them the same
    `now()`. The handler should run a few quick statements and wait for nothing else, because the
    other calls wait for it. It should lock one contended row: with several, as for the lines of an
    order, the batches of two instances can deadlock.

    It needs PostgreSQL, MySQL or MariaDB at READ COMMITTED. At another level and on SQLite, the
    participant logs a warning and commits each call individually. With a fence outside of a SQL
    database, the participant raises TypeError at its start.

    Raises TypeError for a statement or a batch handler, which need no mark, and for an object that
    cannot be marked.
    """
    if is_statement(target) or is_batch_handler(target):
        raise TypeError(
            "shares_commit: statements and batch handlers already share commits; allowed: a plain "
            "handler, or the class of an action"
        )
    is_wrapped = isinstance(target, staticmethod | classmethod)
    _mark(target.__func__ if is_wrapped else target, _SHARING_MARK)  # type: ignore[attr-defined]
    return target


def _mark(target: object, mark: str) -> None:
    try:
        setattr(target, mark, True)
    except AttributeError:
        name = type(target).__name__
        raise TypeError(f"a {name} cannot be marked; allowed: the function itself") from None


def is_batch_handler(handler: object) -> bool:
    """Whether a handler is marked with `batch_handler`."""
    return bool(getattr(handler, _BATCH_MARK, False))


def has_shares_commit(target: object) -> bool:
    """Whether a handler or the class of an action is marked with `shares_commit`."""
    return getattr(target, _SHARING_MARK, None) is True


def is_statement(handler: object) -> "TypeGuard[Statement]":
    """Whether a handler is the result of `trypact.statement`."""
    return is_loaded_type(handler, "trypact._participant.sql.statement_action", "Statement")


def is_counter(handler: object) -> "TypeGuard[Counter]":
    """Whether a handler is the result of `counter.take` or `counter.add`."""
    return is_loaded_type(handler, "trypact._participant.sql.counter", "Counter")
