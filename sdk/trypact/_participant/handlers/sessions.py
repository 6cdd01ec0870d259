"""Passes an ORM session to a handler that is annotated with one, or whose fence has a factory."""

import inspect
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module

from trypact._database.running_handler import abandon_sessions, running_sessions
from trypact._participant.handlers.signatures import (
    annotated_type,
    annotation_of,
    handler_name,
    is_or_wraps_async_def,
)
from trypact.errors import HandlerAnswer

# The module and the name of SQLAlchemy's class, by whether it is async.
_SESSION_TYPES = {
    False: ("sqlalchemy.orm", "Session"),
    True: ("sqlalchemy.ext.asyncio", "AsyncSession"),
}


def blocking_handler(
    subject: str, function: Callable[..., object], position: int, *, is_async: bool
) -> Callable[..., object]:
    """Return a plain function that takes the fence's connection, and calls the user's function.

    It passes an ORM session, unless the user's function is annotated with a connection.

    Args:
        subject: the action, or another description for error messages.
        function: a handler of (call, connection), or an effect of (connection).
        position: the index of the connection, which is the last argument.
        is_async: whether the fence is async. The returned function then needs a greenlet.

    Raises TypeError for an async session in a plain function, and the other way round.
    """
    call = function
    if is_async:
        from trypact._database.adapters.asynchronous import in_greenlet

        call = in_greenlet(function)
    takes_connection, session_type = _annotated_handle(
        subject, function, position, is_async=is_async
    )
    call = partial(_invoke_and_abandon_sessions_on_failure, call)
    if takes_connection:
        return call

    def invoke_with_session(*arguments: object) -> object:
        *others, connection = arguments
        if (session := _open_session(session_type, connection)) is None:
            return call(*arguments)
        result = call(*others, session)
        # The session is flushed before the result is encoded, because the result may be an entity
        # whose values the database generates. It is not flushed if all calls were refused: their
        # changes are rolled back anyway, and might violate a constraint.
        if not all(_refusals(result)) and (sessions := running_sessions()):
            sessions.commit()
        return result

    return invoke_with_session


def _invoke_and_abandon_sessions_on_failure(
    function: Callable[..., object], *arguments: object
) -> object:
    """Invoke a handler. If it fails or refuses a call, its tasks may no longer use its session.

    Tasks that the handler has started could otherwise continue to write after the rollback.
    """
    try:
        result = function(*arguments)
    except BaseException:
        abandon_sessions()
        raise
    if any(_refusals(result)):
        abandon_sessions()
    return result


def _refusals(result: object) -> list[bool]:
    """Return for each call of a function or a batch handler whether it is refused or postponed."""
    results = result if isinstance(result, list | tuple) and result else [result]
    return [isinstance(each, HandlerAnswer) for each in results]


def _annotated_handle(
    subject: str, function: Callable[..., object], position: int, *, is_async: bool
) -> tuple[bool, type | None]:
    """Return whether a function is annotated with a connection, and its class of sessions."""
    annotated = None
    try:
        annotated = annotated_type(function, position)
    except Exception:  # the annotation may be valid for type checkers only
        annotation = str(annotation_of(function, position))
        if annotation.endswith("Connection"):
            return True, None
        for module, name in _SESSION_TYPES.values():
            if annotation.rpartition(".")[2] == name:
                annotated = getattr(import_module(module), name)
    if getattr(annotated, "__name__", "").endswith("Connection"):
        return True, None
    session_types = _session_types()
    asynchronous = is_async and is_or_wraps_async_def(function)
    if not inspect.isclass(annotated) or not issubclass(annotated, tuple(session_types.values())):
        return False, None
    if not issubclass(annotated, session_types[asynchronous]):
        form = "an `async def`" if asynchronous else "a plain function"
        raise TypeError(
            f"{subject}: {handler_name(function)} is {form}, so it must take "
            f"{session_types[asynchronous].__name__} instead of {annotated.__name__}"
        )
    return False, annotated


def _session_types() -> dict[bool, type]:
    """Return the base class of sync sessions (False) and of async ones (True), if imported."""
    return {
        asynchronous: getattr(sys.modules[module], name)
        for asynchronous, (module, name) in _SESSION_TYPES.items()
        if module in sys.modules
    }


def _open_session(session_type: type | None, connection: object) -> object:
    """Return the handler's session, or None. Raises TypeError if it lacks the annotated type."""
    sessions = running_sessions()
    session = None
    if sessions and (session_type or sessions.factory):
        session = sessions.open(session_type) if session_type else sessions.open()
    if session_type and not isinstance(session, session_type):
        raise TypeError(
            f"the handler takes a {session_type.__name__}, but its fence passes a "
            f"{type(session or connection).__name__}; use SqlAlchemyFence or AsyncSqlAlchemyFence "
            "with an engine, or with a sessionmaker whose `class_` is the handler's session class"
        )
    return session
