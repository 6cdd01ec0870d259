"""Runs coroutines on an event loop for other threads.

`close` ends all submitted calls, so that no thread waits forever for a loop that has stopped.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any


class LoopCalls:
    """The calls of other threads to the running event loop."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._is_closed = False
        self._pending: set[Future[Any]] = set()

    def submit[ResultT](
        self, work: Callable[[], Coroutine[Any, Any, ResultT]]
    ) -> Future[ResultT] | None:
        """Start a task with the caller's context variables; return None after `close`."""
        with self._lock:
            if self._is_closed or self.loop.is_closed():
                return None
            future = asyncio.run_coroutine_threadsafe(work(), self.loop)
            self._pending.add(future)
        future.add_done_callback(self._pending.discard)
        return future

    async def close(self, grace: float | None = None) -> None:
        """Accept no further calls, and cancel those that still run after `grace` seconds."""
        with self._lock:
            self._is_closed = True
        if pending := list(map(asyncio.wrap_future, self._pending.copy())):
            ended = asyncio.gather(*pending, return_exceptions=True)
            await asyncio.wait([ended], timeout=grace)
            for each in pending:
                each.cancel()
            await ended


@asynccontextmanager
async def entered_on(
    loop: asyncio.AbstractEventLoop, manager: AbstractAsyncContextManager[object]
) -> AsyncIterator[None]:
    """Enter and leave a context manager in a task of another loop, which must outlast the block.

    Raises the errors of the manager, which does not see those of the block.
    """
    entered: Future[None] = Future()
    leaving: Future[None] = Future()

    async def hold() -> None:
        async with manager:
            entered.set_result(None)
            await asyncio.wrap_future(leaving)

    held = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(hold(), loop))
    try:
        await asyncio.wait(
            (asyncio.wrap_future(entered), held), return_when=asyncio.FIRST_COMPLETED
        )
        if entered.done():
            yield
    finally:
        leaving.set_result(None)
        await asyncio.shield(held)
