"""A deterministic event loop on virtual time, without sockets, threads or a clock.

When no callback is ready, time advances to the next timer. Callbacks that are ready at the same
time run in random order, determined by the seed. Times are integer microseconds internally, and
seconds for asyncio.

The loop runs by itself with `run_until_complete`, or inside another loop, which calls `run_ready`
and `advance_to_next_timer`. By itself, it also runs the functions of `asyncio.to_thread`, as
callbacks. So a whole service with its databases can run on virtual time. Other threads cannot call
the loop, because its time does not wait for them.
"""

import asyncio
import contextvars
import heapq
import random
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, TypeVar, TypeVarTuple

ResultT = TypeVar("ResultT")
ArgumentTs = TypeVarTuple("ArgumentTs")


class Stalled(Exception):
    """The loop has no ready callback and no timer, so it can never continue."""


class CalledFromThread(Exception):
    """Another thread has called the running loop."""


class InlineExecutor(Executor):
    """Runs each function in the calling thread, before `submit` returns."""

    def submit(
        self, function: Callable[..., ResultT], /, *args: Any, **kwargs: Any
    ) -> "Future[ResultT]":
        done: Future[ResultT] = Future()
        try:
            done.set_result(function(*args, **kwargs))
        except Exception as error:
            done.set_exception(error)
        return done


class VirtualLoop(asyncio.BaseEventLoop):
    """Runs callbacks in virtual time.

    Args:
        rng: determines the order of callbacks that are ready at the same time.
        before_event: called before each callback.
    """

    before_event: Callable[[], None]

    def __init__(self, rng: random.Random, before_event: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self.now_us = 0
        self.events = 0
        self._rng = rng
        self.before_event = before_event
        # The name of another thread that has called this loop.
        self._called_from = ""

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self.now_us / 1e6

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, function: Callable[..., ResultT], *args: Any
    ) -> "asyncio.Future[ResultT]":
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

    def call_soon_threadsafe(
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

    def run_ready(self) -> None:
        """Run all callbacks that are due now, from a callback of another loop."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            while self._due():
                self._run_once()
        finally:
            asyncio._set_running_loop(outer)

    def advance_to_next_timer(self) -> bool:
        """Set the time to that of the next timer; return False if there is none."""
        at_us = self._next_us()
        if at_us is None:
            return False
        self.now_us = max(self.now_us, at_us)
        return True

    def _due(self) -> bool:
        ready: Any = self._ready  # type: ignore[attr-defined]
        at_us = self._next_us()
        return bool(ready) or (at_us is not None and at_us <= self.now_us)

    def _next_us(self) -> int | None:
        """Return the time of the next timer in microseconds, rounded up."""
        scheduled: Any = self._scheduled  # type: ignore[attr-defined]
        while scheduled and scheduled[0]._cancelled:
            heapq.heappop(scheduled)._scheduled = False
        if not scheduled:
            return None
        # Rounding down would run a timer early, and asyncio.sleep would set it again and again.
        at_us = int(scheduled[0]._when * 1e6)
        while at_us / 1e6 < scheduled[0]._when:
            at_us += 1
        return at_us

    def _run_once(self) -> None:
        if self._called_from:
            name, self._called_from = self._called_from, ""
            raise CalledFromThread(
                f"the thread {name!r} called the event loop, whose virtual time does not wait for "
                "threads; use asyncio.to_thread, which runs the function on the loop"
            )
        ready: Any = self._ready  # type: ignore[attr-defined]
        scheduled: Any = self._scheduled  # type: ignore[attr-defined]
        at_us = self._next_us()
        if not ready:
            if at_us is None:
                raise Stalled
            self.now_us = max(self.now_us, at_us)
        while scheduled and scheduled[0]._when <= self.time():
            handle = heapq.heappop(scheduled)
            handle._scheduled = False
            ready.append(handle)
        batch = list(ready)
        ready.clear()
        if len(batch) > 1:
            self._rng.shuffle(batch)
        try:
            while batch and not self._stopping:  # type: ignore[attr-defined]
                if not batch[-1]._cancelled:
                    self.events += 1
                    self.before_event()
                handle = batch.pop()
                if not handle._cancelled:
                    handle._run()
        finally:
            ready.extend(batch)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: cancelled timers are dropped when they are due."""

    def _process_events(self, event_list: object) -> None:
        raise NotImplementedError

    def _write_to_self(self) -> None:
        """Do nothing: there is no selector to wake."""
