"""Groups concurrent single-row work of an async service: one query for many requests.

A service that starts transactions usually reads and writes a few rows for each request. A separate
query for each of them needs a connection, a thread and a round trip. `Grouped` collects the
requests that arrive while a query runs, and handles them all with the next query.
"""

import asyncio
from asyncio import Future, Task
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from inspect import iscoroutinefunction
from typing import Generic, NamedTuple, TypeVar, cast

# How long queued items wait for the running group before the next one starts beside it.
GROUP_WAIT_MAX_S = 0.2
# The longest time for which a group collects items.
ACCUMULATION_MAX_S = 0.05

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


class _Queued(NamedTuple, Generic[ItemT, ResultT]):
    item: ItemT
    result: "Future[ResultT]"


class Grouped(Generic[ItemT, ResultT]):
    """Combines concurrent calls for single items into one call of a function for many items.

    The items that arrive while one group runs form the next group. After a group of several items,
    the next group collects items for as long as the previous group took, but for at most 50 ms. A
    lone caller therefore never waits.

    Args:
        function: receives the items of a group, and returns a result or an exception for each, in
            the same order. A plain function runs on a thread. If it raises, it is called again for
            each item alone, so that one item cannot fail the others. A call that raises must
            therefore have no effect, so write in a single database transaction.
        size: the maximum number of items in a group.

    Use an instance in one event loop only.
    """

    def __init__(
        self,
        function: Callable[
            [Sequence[ItemT]],
            Sequence[ResultT | Exception] | Awaitable[Sequence[ResultT | Exception]],
        ],
        *,
        size: int = 64,
    ) -> None:
        if size < 1:
            raise ValueError(f"size: is {size}; allowed: 1 or more")
        self._function = function
        self._is_async = iscoroutinefunction(function)
        self._size = size
        self._queued: deque[_Queued[ItemT, ResultT]] = deque()
        self._tasks: set[Task[None]] = set()
        # The group that the next one waits for.
        self._blocking: Task[None] | None = None
        # Set while the next group waits for more items.
        self._accumulation: asyncio.TimerHandle | None = None

    async def __call__(self, item: ItemT) -> ResultT:
        """Return the function's result for this item, or raise its exception."""
        result: Future[ResultT] = asyncio.get_running_loop().create_future()
        self._queued.append(_Queued(item, result))
        self._start()
        return await result

    def _start(self) -> None:
        """Start the next group, unless one runs, nothing is queued, or it waits for more items."""
        if self._blocking is not None or not self._queued:
            return
        if self._accumulation is not None:
            if len(self._queued) < self._size:
                return
            self._accumulation.cancel()
            self._accumulation = None
        loop = asyncio.get_running_loop()
        # The task starts in the next iteration of the loop, so that a burst forms one group.
        task = self._blocking = loop.create_task(self._run())
        self._tasks.add(task)
        timer = loop.call_later(GROUP_WAIT_MAX_S, self._unblock, task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: timer.cancel())

    def _end_accumulation(self) -> None:
        self._accumulation = None
        self._start()

    def _unblock(self, task: "Task[None] | None") -> None:
        if task is self._blocking:
            self._blocking = None
            self._start()

    async def _run(self) -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        started_at = loop.time()
        count = min(len(self._queued), self._size)
        group = [self._queued.popleft() for _ in range(count)]
        try:
            failed = await self._answer(group)
            if count > 1 and task is self._blocking:
                delay_s = min(loop.time() - started_at, ACCUMULATION_MAX_S)
                self._accumulation = loop.call_later(delay_s, self._end_accumulation)
            self._unblock(task)
            await asyncio.gather(*(self._answer([queued]) for queued in failed))
        finally:
            # After a cancellation, for example when the event loop ends.
            for queued in group:
                queued.result.cancel()
            self._unblock(task)

    async def _answer(
        self, group: Sequence[_Queued[ItemT, ResultT]]
    ) -> Sequence[_Queued[ItemT, ResultT]]:
        """Answer a group; return the items that have to run alone."""
        results: Sequence[ResultT | Exception]
        try:
            results = await self._call([queued.item for queued in group])
            if len(results) != len(group):
                raise ValueError(f"the function returned {len(results)} results for {len(group)}")
        except Exception as error:
            if len(group) > 1:
                return group
            results = [error]
        for queued, result in zip(group, results, strict=True):
            if queued.result.done():
                # Its caller was cancelled.
                continue
            if isinstance(result, Exception):
                queued.result.set_exception(result)
            else:
                queued.result.set_result(result)
        return ()

    async def _call(self, items: Sequence[ItemT]) -> Sequence[ResultT | Exception]:
        if self._is_async:
            return await cast("Awaitable[Sequence[ResultT | Exception]]", self._function(items))
        return await asyncio.to_thread(
            cast("Callable[..., Sequence[ResultT | Exception]]", self._function), items
        )
