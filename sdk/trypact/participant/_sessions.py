"""Passes an ORM session to handlers, if they are annotated with one or their fence has a factory.

def try_(self, call: Call[Reserve], session: Session) -> None:
session.add(Reservation(xid=call.xid))
"""

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from trypact._database.handlers.running import running_sessions
from trypact.participant._handlers import batch_handler, is_batch_handler
from trypact.participant._signatures import annotated_type, annotation_of, handler_name, is_async

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


def with_session(subject: str, function: FunctionT, position: int) -> FunctionT:
    """Return a function that takes a connection, and passes an ORM session to the given one.

    Returns the given function if it is annotated with a connection.

    Args:
        subject: the action, or another description for error messages.
        function: a handler of (call, connection), or an effect of (connection).
        position: the index of the connection, which is the last argument.

    Raises TypeError for an async session in a plain function, and the other way round.
    """
    annotated = None
    try:
        annotated = annotated_type(function, position)
    except Exception as error:  # the annotation may be valid for type checkers only
        annotation = str(annotation_of(function, position))
        if annotation.endswith("Connection"):
            return function
        if annotation.endswith("Session"):
            raise TypeError(
                f"{subject}: {handler_name(function)} takes a {annotation}, but {error}; allowed: "
                "a class that is imported outside of `if TYPE_CHECKING`"
            ) from None
    if getattr(annotated, "__name__", "").endswith("Connection"):
        return function
    session_types, asynchronous = _session_types(), is_async(function)
    if not inspect.isclass(annotated) or not issubclass(annotated, tuple(session_types.values())):
        annotated = None
    elif not issubclass(annotated, session_types[asynchronous]):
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
        if (session := _open_session(session_type, connection)) is None:
            return function(*arguments)
        result = function(*others, session)
        # An async completer also takes a plain function; the guard commits its session.
        if not connection.dialect.is_async:
            # Before the result is encoded, which may be an entity with generated values.
            running_sessions().commit()
        return result

    return run


def _with_async_session(function: Callable[..., Any], session_type: Any) -> Callable[..., Any]:
    async def run(*arguments: Any) -> Any:
        *others, connection = arguments
        if (session := _open_session(session_type, connection)) is None:
            return await function(*arguments)
        result = await function(*others, session)
        await connection.run_sync(lambda _: running_sessions().commit())
        return result

    return run


def _open_session(session_type: Any, connection: Any) -> Any:
    """Return the handler's session, or None. Raises TypeError if it lacks the annotated type."""
    sessions, session = running_sessions(), None
    if sessions and (session_type or sessions.factory):
        session = sessions.open(session_type, connection)
    if session_type and not isinstance(session, session_type):
        raise TypeError(
            f"the handler takes a {session_type.__name__}, but its fence passes a "
            f"{type(session or connection).__name__}; allowed: SqlAlchemyFence or "
            "AsyncSqlAlchemyFence with an engine, or with a sessionmaker whose `class_` is that one"
        )
    return session
