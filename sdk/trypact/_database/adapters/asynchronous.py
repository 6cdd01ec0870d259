"""Runs `async def` handlers in the guard, which is sync code in a greenlet of SQLAlchemy.

Waiting in the greenlet awaits on the event loop. This needs neither threads nor a second
implementation of the guard.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import cache, wraps
from inspect import (
    CORO_CLOSED,
    CORO_CREATED,
    getcoroutinestate,
    getmembers,
    isawaitable,
    iscoroutinefunction,
)
from types import CoroutineType
from typing import ParamSpec, TypeVar

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.util import await_only

from trypact._call import NEVER_AWAITED
from trypact._database.running_handler import running_transaction

ResultT = TypeVar("ResultT")
CoroutineT = TypeVar("CoroutineT", bound="CoroutineType[object, object, object]")
ParametersT = ParamSpec("ParametersT")

# The coroutines that the running handler has received from its connection or session.
_created: ContextVar[list["CoroutineType[object, object, object]"]] = ContextVar(
    "trypact_coroutines"
)


def in_greenlet(handler: Callable[..., Awaitable[ResultT] | ResultT]) -> Callable[..., ResultT]:
    """Return a function that awaits a handler. If its last argument is a connection, it is async.

    It raises ParticipantError if the handler has called a method of its connection or session
    without `await`, because that statement would be missing from the commit.
    """

    def run(*arguments: object) -> ResultT:
        *others, handle = arguments
        created: list[CoroutineType[object, object, object]] = []
        token = _created.set(created)
        try:
            result = handler(
                *others, as_async(handle) if isinstance(handle, Connection) else handle
            )
            result = await_only(result) if isawaitable(result) else result
        finally:
            _created.reset(token)
        unfinished = [each for each in created if getcoroutinestate(each) != CORO_CLOSED]
        for each in unfinished:
            if getcoroutinestate(each) == CORO_CREATED:
                each.close()
        if unfinished and (transaction := running_transaction()):
            name = unfinished[0].cr_code.co_qualname
            transaction.reject(f"made a call of {name} {NEVER_AWAITED}")
        return result

    return run


def as_async(connection: Connection) -> AsyncConnection:
    """Return the async form of a connection, whose coroutines `in_greenlet` checks."""
    # A new AsyncEngine would replace the application's as the proxy of this engine.
    engine = AsyncEngine._retrieve_proxy_for_target(connection.engine)  # noqa: SLF001
    checked: type[AsyncConnection] = with_checked_awaits(AsyncConnection)
    return checked(engine, connection)


def sleep_in_greenlet(seconds: float) -> None:
    """Wait without blocking the event loop."""
    await_only(asyncio.sleep(seconds))


@cache
def with_checked_awaits(cls: type) -> type:
    """Return a subclass of a connection or session whose coroutines `in_greenlet` checks."""
    methods = {
        name: _recording(method)
        for name, method in getmembers(cls, iscoroutinefunction)
        if not name.startswith("_")
    }
    return type(cls.__name__, (cls,), methods)


def _recording(method: Callable[ParametersT, CoroutineT]) -> Callable[ParametersT, CoroutineT]:
    @wraps(method)
    def call(*arguments: ParametersT.args, **options: ParametersT.kwargs) -> CoroutineT:
        coroutine = method(*arguments, **options)
        if running_transaction():
            _created.get([]).append(coroutine)
        return coroutine

    return call
