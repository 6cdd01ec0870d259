"""Runs `async def` handlers in the guard, which is sync code in a greenlet of SQLAlchemy.

Waiting in the greenlet awaits on the event loop. This needs neither threads nor a second
implementation of the guard.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import cache, partial, wraps
from inspect import (
    CORO_CLOSED,
    CORO_CREATED,
    getcoroutinestate,
    getmembers,
    isawaitable,
    iscoroutinefunction,
)
from types import CoroutineType
from typing import cast

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, async_scoped_session

from trypact._call import NEVER_AWAITED
from trypact._concurrency.greenlets import await_only
from trypact._database.running_handler import (
    RunningTransaction,
    abandon_sessions,
    running_transaction,
)
from trypact.errors import ParticipantError

type _Coroutine = "CoroutineType[object, object, object]"


class _Statements:
    """Tracks the calls that an async handler makes on its connection or session.

    `asyncio.gather` raises the first exception while its other tasks continue. Without this
    tracking, their statements would run after the rollback, and the next transaction on that
    connection would commit them.
    """

    def __init__(self, handle: object, connection: object) -> None:
        self._connection = connection
        self._created: list[_Coroutine] = []
        self._in_flight: set[asyncio.Future[None]] = set()
        self._handles = {handle}
        self._has_ended = False

    def create(self, owner: object, name: str, call: Callable[[], Awaitable[object]]) -> _Coroutine:
        """Return a coroutine that makes a call of a method of `owner`."""
        coroutine = cast("_Coroutine", self._await_tracked(owner, name, call))
        coroutine.__qualname__ = name
        if not self._has_ended:
            self._created.append(coroutine)
        return coroutine

    async def _await_tracked(
        self, owner: object, name: str, call: Callable[[], Awaitable[object]]
    ) -> object:
        if self._has_ended:
            if self._belongs_to_handler(owner):
                raise ParticipantError(
                    f"{name} was called after its handler had ended; a task that outlives the "
                    "handler needs its own connection or session"
                )
            return await call()
        # A scoped session outlives the handler, and its registry decides which tasks may use it.
        if not isinstance(owner, async_scoped_session):
            self._handles.add(owner)
        finished = asyncio.get_running_loop().create_future()
        self._in_flight.add(finished)
        try:
            return await call()
        finally:
            self._in_flight.remove(finished)
            finished.set_result(None)

    def _belongs_to_handler(self, owner: object) -> bool:
        # The result of `session.connection()` may have had no call while the handler ran.
        if isinstance(owner, AsyncConnection) and owner.sync_connection is self._connection:
            return True
        return owner in self._handles

    def require_awaited(self, transaction: RunningTransaction) -> None:
        """Reject a handler that has returned without awaiting a call."""
        unfinished = [each for each in self._created if getcoroutinestate(each) != CORO_CLOSED]
        for each in unfinished:
            if getcoroutinestate(each) == CORO_CREATED:
                each.close()
        if unfinished:
            transaction.reject(f"made a call of {unfinished[0].__qualname__} {NEVER_AWAITED}")

    def end(self) -> None:
        """Reject further calls, and wait for those in flight. Needs a greenlet."""
        self._has_ended = True
        if self._in_flight:
            await_only(asyncio.wait(self._in_flight))


# The tracker of the running handler. The tasks that the handler starts inherit it.
_statements: ContextVar[_Statements | None] = ContextVar("trypact_statements", default=None)


def in_greenlet[ResultT](
    handler: Callable[..., Awaitable[ResultT] | ResultT],
) -> Callable[..., ResultT]:
    """Wrap an async handler in a blocking function, which must be called in a greenlet.

    If the last argument is a SQLAlchemy `Connection`, the handler receives it as an
    `AsyncConnection`.

    The wrapper raises ParticipantError if the handler has called a method of its connection or
    session without `await`, because that statement would be missing from the commit. Before it
    returns, it waits for the statements that the handler's tasks still have in flight.
    """

    def await_handler(*arguments: object) -> ResultT:
        result = handler(*arguments)
        return await_only(result) if isawaitable(result) else result

    def invoke_and_check_awaits(*arguments: object) -> ResultT:
        *others, last = arguments
        handle = as_async(last) if isinstance(last, Connection) else last
        if (transaction := running_transaction()) is None:
            return await_handler(*others, handle)
        statements = _Statements(handle, transaction.handle)
        token = _statements.set(statements)
        try:
            result = await_handler(*others, handle)
            statements.require_awaited(transaction)
        except BaseException:
            # The sessions are abandoned before `end` waits, because the handler's other tasks
            # continue during that wait.
            abandon_sessions()
            raise
        finally:
            _statements.reset(token)
            statements.end()
        return result

    return invoke_and_check_awaits


def as_async(connection: Connection) -> AsyncConnection:
    """Return the async form of a connection, whose coroutines `in_greenlet` checks."""
    # A new AsyncEngine would replace the application's as the proxy of this engine.
    engine = AsyncEngine._retrieve_proxy_for_target(connection.engine)  # noqa: SLF001
    checked: type[AsyncConnection] = with_checked_awaits(AsyncConnection)
    return checked(engine, connection)


@cache
def with_checked_awaits(cls: type) -> type:
    """Return a subclass of a connection or session whose coroutines `in_greenlet` checks."""
    methods = {
        name: _recording(method)
        for name, method in getmembers(cls, iscoroutinefunction)
        if not name.startswith("_")
    }
    return type(cls.__name__, (cls,), methods)


def _recording(method: Callable[..., _Coroutine]) -> Callable[..., _Coroutine]:
    @wraps(method)
    def call(owner: object, /, *arguments: object, **options: object) -> _Coroutine:
        bound = partial(method, owner, *arguments, **options)
        statements = _statements.get()
        return statements.create(owner, method.__qualname__, bound) if statements else bound()

    return call
