"""Runs a whole service with its databases on virtual time, on a loop that runs by itself."""

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from contextlib import nullcontext
from typing import Any

from trypact._shared.testing.virtual_loop import VirtualLoop
from trypact.testing import Environment
from trypact.testing._virtual_time import Work


class Stalled(Exception):
    """The loop has no ready callback and no timer, so it can never continue."""


class CalledFromThread(Exception):
    """Another thread has called the running loop."""


class InlineExecutor(Executor):
    """Runs each function in the calling thread, before `submit` returns."""

    def submit[ResultT](
        self, function: Callable[..., ResultT], /, *args: Any, **kwargs: Any
    ) -> Future[ResultT]:
        done: Future[ResultT] = Future()
        try:
            done.set_result(function(*args, **kwargs))
        except Exception as error:
            done.set_exception(error)
        return done


class StandaloneLoop(VirtualLoop):
    """A virtual loop for `run_until_complete`, which runs the functions of `asyncio.to_thread` too.

    Other threads cannot call the loop, because its time does not wait for them.
    """

    # The name of another thread that has called this loop.
    _called_from = ""

    def run_in_executor[ResultT](  # type: ignore[override]
        self, executor: Executor | None, function: Callable[..., ResultT], *args: Any
    ) -> asyncio.Future[ResultT]:
        """Run a function in a callback of this loop."""
        done: asyncio.Future[ResultT] = self.create_future()

        def run() -> None:
            if done.cancelled():
                return
            try:
                done.set_result(function(*args))
            except Exception as error:
                done.set_exception(error)

        self.call_soon(run)
        return done

    def call_soon_threadsafe[*ArgumentTs](
        self,
        callback: Callable[[*ArgumentTs], object],
        *args: *ArgumentTs,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        """Schedule a callback. A call from another thread makes the loop raise CalledFromThread."""
        running_in: int | None = self._thread_id  # type: ignore[attr-defined]
        if running_in not in (None, threading.get_ident()):
            self._called_from = threading.current_thread().name
        return super().call_soon_threadsafe(callback, *args, context=context)

    def _run_once(self) -> None:
        if self._called_from:
            name, self._called_from = self._called_from, ""
            raise CalledFromThread(
                f"the thread {name!r} called the event loop, whose virtual time does not wait for "
                "threads; use asyncio.to_thread, which runs the function on the loop"
            )
        if not self._due() and not self.advance_to_next_timer():
            raise Stalled
        super()._run_once()


class SameLoopBridge:
    """The bridge of an environment that is opened on a virtual loop.

    The caller, the handlers and their databases are on virtual time too, so there is nothing to
    convert. It has the methods of `VirtualTimeBridge`.

    Args:
        loop: the running loop.
        before_event: called before each callback of the loop.
    """

    paused = nullcontext

    def __init__(self, loop: VirtualLoop, before_event: Callable[[], None]) -> None:
        self.loop = loop
        loop.before_event = before_event

    async def run_in_virtual_time[ResultT](
        self, work: Coroutine[Any, Any, ResultT], held_lock: object = None
    ) -> ResultT:
        """Run a coroutine and return its result."""
        return await work

    async def wait_idle(self) -> None:
        """Return: callbacks that are due now run before the next timer."""

    async def run_in_real_time[ResultT](
        self, name: str, work: Work[ResultT], needed_lock: object = None
    ) -> ResultT:
        """Make a call, and return its result."""
        return await work()

    async def close(self, grace: float) -> None:
        """Stop calling `before_event`. The loop cancels its tasks when it ends."""
        self.loop.before_event = lambda: None


class StandaloneEnvironment(Environment):
    """An environment on a `StandaloneLoop`, whose caller and handlers are on virtual time too."""

    _threads = InlineExecutor()

    def _new_bridge(self) -> Any:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, StandaloneLoop)
        return SameLoopBridge(loop, self._before_event)

    async def _reuses_xid(self, call: object, endpoint: object) -> bool:
        """Save the query, because each simulation has new databases."""
        return False
