"""Runs a virtual event loop inside the event loop of a test.

The coordinator runs on a `VirtualLoop`, in callbacks of the test's loop. The test, the handlers,
their threads and their databases stay on real time, while minutes of the coordinator pass at once.

Virtual time advances only while a caller waits for a coroutine on the virtual loop. It stands still
while a handler or a completer runs, unless that code itself waits for the virtual loop. So the
speed of the machine does not affect the order of events. Calls from virtual to real time are
serialised, which makes the history deterministic for a seed, even with threads.
"""

import asyncio
import contextvars
import random
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from trypact._shared.testing.virtual_loop import VirtualLoop
from trypact.errors import CoordinatorUnavailable, TrypactError

type Work[ResultT] = Callable[[], Coroutine[Any, Any, ResultT]]

# Real seconds after which a running handler raises HandlerTimeout.
HANDLER_TIMEOUT_S = 30.0


class HandlerTimeout(TrypactError):
    """A handler has run for 30 s of real time, during which virtual time stands still.

    To test a call that never returns, inject a fault instead:

    >>> async with Environment([inventory]) as env:
    ...     script = env.faults("inventory.reserve", "try").then_hang()
    ...     await env.execute("order", [tcc("inventory.reserve")], timeout=60)
    Traceback (most recent call last):
    trypact.errors.TransactionFailed: transaction ... was cancelled, because branch ... failed: ...
    """


class _RealTimeCall:
    """A call from virtual to real time, for example of a handler."""

    def __init__(self) -> None:
        # Number of coroutines on the virtual loop that it waits for, such as a nested transaction.
        self.waits_for = 0
        self.done = False


class _VirtualTask(NamedTuple):
    """A task on the virtual loop that a caller in real time waits for."""

    result: asyncio.Future[Any]
    # The call from virtual time in whose context the caller runs.
    caller: _RealTimeCall | None


current_call: contextvars.ContextVar[_RealTimeCall | None] = contextvars.ContextVar(
    "current_call", default=None
)


class VirtualTimeBridge:
    """A virtual loop inside the running event loop, and the calls between them.

    Args:
        seed: determines the order of callbacks that are ready at the same time.
        before_event: called before each callback of the virtual loop.
    """

    def __init__(self, seed: int, before_event: Callable[[], None] = lambda: None) -> None:
        self.loop = VirtualLoop(random.Random(seed), before_event)  # noqa: S311 - not a secret
        self.loop.set_exception_handler(self._on_unhandled_error)
        self._outer = asyncio.get_running_loop()
        self._thread = threading.current_thread()
        # Callbacks run in this context, not in that of the caller that happens to trigger them.
        self._context = contextvars.copy_context()
        self._tasks: dict[asyncio.Task[Any], _VirtualTask] = {}
        # The function that starts each call, in the order of their arrival.
        self._queued_calls: deque[Callable[[], None]] = deque()
        self._idle_waiters: list[asyncio.Future[None]] = []
        # Running calls, except those that wait for the virtual loop.
        self._running: set[_RealTimeCall] = set()
        self._real_tasks: set[asyncio.Task[Any]] = set()
        self._step_is_scheduled = False

    async def run_in_virtual_time[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        """Run a coroutine on the virtual loop and return its result; virtual time advances.

        Raises CoordinatorUnavailable if called from another event loop than the constructor.
        """
        if asyncio.get_running_loop() is not self._outer:
            work.close()
            raise CoordinatorUnavailable(
                "this environment was opened in another event loop; open and use it in the same "
                "one, for example in a fixture with the scope of the test"
            )
        task = self.loop.create_task(work)
        entry = _VirtualTask(self._outer.create_future(), current_call.get())
        self._tasks[task] = entry
        task.add_done_callback(self._on_task_done)
        self._begin_wait(entry.caller)
        self._schedule_step()
        try:
            result: ResultT = await entry.result
            return result
        finally:
            if not task.done():
                task.cancel()
                self._end_wait(entry.caller)
                self._tasks[task] = entry._replace(caller=None)
                self._schedule_step()

    async def wait_idle(self) -> None:
        """Wait until the virtual loop has nothing left to do at the current virtual time."""
        reached: asyncio.Future[None] = self._outer.create_future()
        caller = current_call.get()
        self._idle_waiters.append(reached)
        self._begin_wait(caller)
        self._schedule_step()
        try:
            await reached
        finally:
            self._end_wait(caller)

    async def run_in_real_time[ResultT](self, name: str, work: Work[ResultT]) -> ResultT:
        """Make a call from the virtual loop to real time, after all earlier ones have ended.

        Args:
            name: of the call, for error messages.
            work: runs in a task of the outer loop.
        """
        done: asyncio.Future[asyncio.Task[ResultT]] = self.loop.create_future()
        self._queued_calls.append(partial(self._start_call, _RealTimeCall(), name, work, done))
        return (await done).result()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop virtual time during the block, except while the block waits for the virtual loop.

        Unlike the other methods, it can be used on any thread.
        """
        if (outer := current_call.get()) is not None and not outer.done:
            # Time stands still already, and must continue when the outer call waits.
            yield
            return
        self._running.add(call := _RealTimeCall())
        token = current_call.set(call)
        try:
            yield
        finally:
            current_call.reset(token)
            if threading.current_thread() is self._thread:
                self._end_call(call)
            elif not self.loop.is_closed():
                self._outer.call_soon_threadsafe(self._end_call, call)

    async def close(self, grace: float) -> None:
        """Cancel all tasks of the virtual loop, and after `grace` seconds their real calls."""
        closed: asyncio.Future[None] = self._outer.create_future()
        # The virtual loop runs in callbacks only: a task cannot run inside another task.
        self._outer.call_soon(self._cancel_all, closed)
        await closed
        if self._real_tasks:
            _, late = await asyncio.wait(self._real_tasks, timeout=grace)
            for task in late:
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    # ------------------------------------------------------------ callbacks of the outer loop

    def _schedule_step(self) -> None:
        if not self._step_is_scheduled and not self._running:
            self._step_is_scheduled = True
            self._outer.call_soon(self._step, context=self._context)

    def _step(self) -> None:
        """Run ready callbacks; then start a queued call, or advance time if a caller waits."""
        self._step_is_scheduled = False
        if self._running or self.loop.is_closed():
            return
        self.loop.run_ready()
        if self._running:
            return
        if self._queued_calls:
            self._queued_calls.popleft()()
        elif self._idle_waiters:
            reached = self._idle_waiters.pop()
            if not reached.done():
                reached.set_result(None)
            self._schedule_step()
        elif self._tasks and self.loop.advance_to_next_timer():
            self._schedule_step()

    def _cancel_all(self, closed: asyncio.Future[None]) -> None:
        while tasks := asyncio.all_tasks(self.loop):
            for task in tasks:
                task.cancel()
            self.loop.run_ready()
        self.loop.close()
        closed.set_result(None)

    def _start_call(
        self, call: _RealTimeCall, name: str, work: Work[Any], done: asyncio.Future[Any]
    ) -> None:
        timer = self._outer.call_later(HANDLER_TIMEOUT_S, self._on_timeout, name)
        self._running.add(call)

        def on_done(task: asyncio.Task[Any]) -> None:
            timer.cancel()
            self._real_tasks.remove(task)
            if not done.done():
                done.set_result(task)
            self._end_call(call)

        # Tasks that the call starts inherit `current_call`.
        context = self._context.copy()
        context.run(current_call.set, call)
        task = self._outer.create_task(work(), context=context)
        self._real_tasks.add(task)
        task.add_done_callback(on_done)

    def _end_call(self, call: _RealTimeCall) -> None:
        call.done = True
        self._running.discard(call)
        self._schedule_step()

    def _begin_wait(self, call: _RealTimeCall | None) -> None:
        """Let virtual time advance: a running call now waits for the virtual loop."""
        if call is not None and not call.done:
            call.waits_for += 1
            self._running.discard(call)

    def _end_wait(self, call: _RealTimeCall | None) -> None:
        if call is not None and not call.done:
            call.waits_for -= 1
            if not call.waits_for:
                self._running.add(call)

    def _on_timeout(self, name: str) -> None:
        error = HandlerTimeout(
            f"the handler of {name} has not returned within {HANDLER_TIMEOUT_S:g} s of real time, "
            "and virtual time stands still while a handler runs; make it return, or replace it by "
            "a fault such as env.faults(...).then_hang()"
        )
        self._fail_waiting(error)

    def _fail_waiting(self, error: BaseException) -> None:
        for entry in self._tasks.values():
            if not entry.result.done():
                entry.result.set_exception(error)

    def _on_unhandled_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Raise an unhandled exception of the virtual loop in all waiting callers."""
        error = context.get("exception") or RuntimeError(context["message"])
        self._fail_waiting(error)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        result, caller = self._tasks.pop(task)
        self._end_wait(caller)
        if task.cancelled():
            result.cancel()
        elif result.done():
            task.exception()
        elif (error := task.exception()) is not None:
            result.set_exception(error)
        else:
            result.set_result(task.result())
