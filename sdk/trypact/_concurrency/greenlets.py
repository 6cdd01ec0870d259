"""Runs blocking code on an event loop, so that sync and async fences share one implementation.

`greenlet_spawn` calls a function in a greenlet, where `await_only` waits for an awaitable without
blocking the loop. Both are SQLAlchemy's, because its async drivers accept no other greenlets. A
module that must work without SQLAlchemy imports this one only for an async fence.
"""

import asyncio
from collections.abc import Callable

from sqlalchemy.util import await_only as await_only
from sqlalchemy.util import greenlet_spawn as greenlet_spawn


def sleep_in_greenlet(seconds: float) -> None:
    """Wait without blocking the event loop."""
    await_only(asyncio.sleep(seconds))


def run_with_timeout[ResultT](
    function: Callable[[], ResultT], seconds: float, message: str
) -> ResultT:
    """Call a function in a greenlet. After the timeout, cancel its wait and raise TimeoutError."""

    async def run() -> ResultT:
        try:
            async with asyncio.timeout(seconds) as timeout:
                return await greenlet_spawn(function)
        except TimeoutError as error:
            if timeout.expired():
                raise TimeoutError(message) from error
            raise

    return await_only(run())
