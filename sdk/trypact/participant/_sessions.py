"""Passes an ORM session to the handlers that are annotated with one.

    def try_(self, call: Call[Reserve], session: Session) -> None:
        session.add(Reservation(xid=call.xid))

The session uses the fence's connection, behind a savepoint. So an error of a flush rolls back the
session's writes and not the fence's local transaction, and `session.commit()` only releases the
savepoint. Its `after_commit` listeners run after the fence's commit.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, TypeVar, cast

from trypact.participant._handlers import batch_handler, is_batch_handler
from trypact.participant._signatures import annotated_type, annotation_of, handler_name, is_async

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

# Attributes stay readable after the commit, because a result can be read from an entity.
_OPTIONS = {"join_transaction_mode": "create_savepoint", "expire_on_commit": False}


def with_session(subject: str, function: FunctionT, position: int) -> FunctionT:
    """Return a function that takes a connection, and passes an ORM session to the given one.

    Returns the given function if its connection is not annotated with a session.

    Args:
        subject: the action, or another description for error messages.
        function: a handler of (call, connection), or an effect of (connection).
        position: the index of the connection, which is the last argument.

    Raises TypeError for an async session in a plain function, and the other way round.
    """
    try:
        annotated = annotated_type(function, position)
    except Exception as error:  # the annotation may be valid for type checkers only
        annotation = str(annotation_of(function, position))
        if not annotation.endswith("Session"):
            return function
        raise TypeError(
            f"{subject}: {handler_name(function)} takes a {annotation}, but {error}; allowed: a "
            "class that is imported outside of `if TYPE_CHECKING`"
        ) from None
    session_types = _session_types()
    if not inspect.isclass(annotated) or not issubclass(annotated, tuple(session_types.values())):
        return function
    asynchronous = is_async(function)
    if not issubclass(annotated, session_types[asynchronous]):
        form = "an `async def`" if asynchronous else "a plain function"
        raise TypeError(
            f"{subject}: {handler_name(function)} is {form} and takes a {annotated.__name__}; "
            f"allowed: {session_types[asynchronous].__name__}"
        )
    adapt = _with_async_session if asynchronous else _with_sync_session
    adapted: Any = wraps(function)(adapt(function, annotated))
    if is_batch_handler(function):
        batch_handler(adapted)
    return cast("FunctionT", adapted)


def _session_types() -> dict[bool, type]:
    """Return the base class of sync sessions (False) and of async ones (True), if imported."""
    modules = {
        False: ("sqlalchemy.orm", "Session"),
        True: ("sqlalchemy.ext.asyncio", "AsyncSession"),
    }
    return {
        asynchronous: getattr(sys.modules[module], name)
        for asynchronous, (module, name) in modules.items()
        if module in sys.modules
    }


def _with_sync_session(function: Callable[..., Any], session_type: Any) -> Callable[..., Any]:
    def run(*arguments: Any) -> Any:
        *others, connection = arguments
        session = _open_session(session_type, connection)
        with _original_errors(), session:
            result = function(*others, session)
            session.commit()
            return result

    return run


def _with_async_session(function: Callable[..., Any], session_type: Any) -> Callable[..., Any]:
    from trypact._database.handlers.asynchronous import with_checked_awaits

    session_type = with_checked_awaits(session_type)

    async def run(*arguments: Any) -> Any:
        *others, connection = arguments
        session = _open_session(session_type, connection)
        with _original_errors():
            async with session:
                result = await function(*others, session)
                await session.commit()
                return result

    return run


def _open_session(session_type: Any, connection: Any) -> Any:
    """Return a session on the fence's connection. Raises TypeError for fences without one."""
    from sqlalchemy import Connection
    from sqlalchemy.ext.asyncio import AsyncConnection

    if not isinstance(connection, Connection | AsyncConnection):
        raise TypeError(
            f"the handler takes a {session_type.__name__}, but its fence passes a "
            f"{type(connection).__name__}; allowed: SqlAlchemyFence or AsyncSqlAlchemyFence"
        )
    return session_type(bind=connection, **_OPTIONS)


@contextmanager
def _original_errors() -> Iterator[None]:
    """Raise the error that has ended the transaction, not that of the lost savepoint.

    MySQL removes all savepoints after a deadlock. The session then fails to roll back, and this
    error would hide the deadlock, after which the fence must retry.
    """
    from trypact._database.handlers.guard import savepoint_problem

    try:
        yield
    except Exception as error:
        original = error.__context__
        if not savepoint_problem(error) or not isinstance(original, Exception):
            raise
        raise original from None
