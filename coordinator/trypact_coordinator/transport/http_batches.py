"""Groups the concurrent calls of a batch handler, so that they share a request and a commit.

A call to an idle handler is sent at once. The calls that arrive during its request form the next
batch, so that batches grow with the load, and a library needs no scheduler. A call without a
success or a refusal in its batch is sent again alone, which is a mere duplicate for the fence. So
the failure of a batch is never the failure of a call.

A handler gets one batch at a time. Concurrent batches would wait for each other at a hot row until
they fail, and their single calls would then make the next batches fail too.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

from trypact._shared.protocol import limits

from trypact_coordinator.core.events import Answer
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Kind, Operation
from trypact_coordinator.ports import AnswerCallback, Endpoint
from trypact_coordinator.transport import http_wire

# The shares of a call's timeout for its wait in the queue and for its batch. In the remaining time,
# a Try can still be sent alone before it expires.
_QUEUE_SHARE = 1 / 2
_BATCH_SHARE = 1 / 4
# Above this number, the oldest handler is forgotten until its next response.
_HANDLERS_MAX = 16_384

# Sends a call in a request of its own, with its whole timeout. Returns that request.
SendAlone = Callable[[Call, Endpoint, AnswerCallback], asyncio.Task[Answer]]
# Sends calls with their records in one request. Returns an answer or None for each; never raises.
SendBatch = Callable[[Sequence[Call], bytes, Endpoint], Awaitable[Sequence[Answer | None]]]

# An endpoint, action, kind and operation, with the name and the fence id of a database.
_HandlerKey = tuple[Endpoint, str, Kind, Operation, str, str]


@dataclass(eq=False)
class _Handler:
    """A batch handler of one instance in one database."""

    endpoint: Endpoint
    needs_same_metadata: bool = False
    # The number of single calls that have succeeded or were refused.
    answers: int = 0
    # The numbers of calls that fit into the time limit, and whose answers fit into a response.
    calls_in_time: int = limits.HTTP_BATCH_CALLS_MAX
    calls_in_response: int = limits.HTTP_BATCH_CALLS_MAX

    @property
    def calls_max(self) -> int:
        """The size of the next batches."""
        return min(self.calls_in_time, self.calls_in_response)

    def on_answer(self, answer_bytes: int) -> None:
        """Count the answer to a single call, and fit the size of batches to the recent ones."""
        self.answers += 1
        fitting = max(limits.RESULT_BYTES_MAX // max(answer_bytes, 1), 1)
        self.calls_in_response = min(
            self.calls_in_response + 1, fitting, limits.HTTP_BATCH_CALLS_MAX
        )

    def on_batch_ended(self, calls: int, *, has_timed_out: bool) -> None:
        """Fit the size of batches to the handler's speed, or a slow one would always time out.

        Only a timeout counts, because under overload every request is slow, and smaller batches
        would add to the load.
        """
        if has_timed_out:
            self.calls_in_time = max(calls // 2, 2)
        else:
            self.calls_in_time = min(self.calls_in_time + 1, limits.HTTP_BATCH_CALLS_MAX)


@dataclass(eq=False, slots=True)
class _Queued:
    call: Call
    done: AnswerCallback
    # When it stops waiting for earlier requests, on the event loop's clock.
    due_at: float


class _Batch(NamedTuple):
    calls: list[_Queued]
    # Unused if there is only one call.
    body: bytes
    limit_ms: int


_QueueKey = tuple[_Handler, frozenset[tuple[str, str]]]


class Batches:
    """The batch handlers of all endpoints, with their queued calls."""

    def __init__(self, send_alone: SendAlone, send_batch: SendBatch) -> None:
        self._send_alone = send_alone
        self._send_batch = send_batch
        self._loop = asyncio.get_running_loop()
        self._handlers: dict[_HandlerKey, _Handler] = {}
        # A queue exists while a task sends its calls. The dispatcher limits their number.
        self._queues: dict[_QueueKey, deque[_Queued]] = {}
        # The calls that are queued or in a batch, and the tasks that send them.
        self._unanswered: dict[_Queued, Endpoint] = {}
        self._tasks: dict[asyncio.Task[None], Endpoint] = {}

    def on_response(self, call: Call, endpoint: Endpoint, response: http_wire.Response) -> None:
        """Read from the response to a single call whether its handler accepts batches."""
        if response.status != 200 or not (response.accepts_batches or self._handlers):
            return
        key = _handler_key(call, endpoint)
        handler = self._handlers.pop(key, None)
        if response.accepts_batches:
            handler = self._handlers[key] = handler or _Handler(endpoint)
            handler.needs_same_metadata = response.batch == http_wire.SAME_METADATA
            handler.on_answer(len(response.body))
            if len(self._handlers) > _HANDLERS_MAX:
                del self._handlers[next(iter(self._handlers))]

    def send(self, call: Call, endpoint: Endpoint, done: AnswerCallback) -> None:
        """Send a call, in a batch if possible."""
        handler = self._handlers.get(_handler_key(call, endpoint)) if self._handlers else None
        # A retried call would probably fail again, and roll back another batch.
        if handler is None or handler.calls_max == 1 or call.attempt > 1 or call.is_replay:
            self._send_alone(call, endpoint, done)
            return
        key = handler, frozenset(call.metadata if handler.needs_same_metadata else ())
        if key not in self._queues:
            self._queues[key] = deque()
            self._start(self._send_queue(key), endpoint)
        queued = _Queued(call, done, self._loop.time() + _queue_wait_s(call))
        self._queues[key].append(queued)
        self._unanswered[queued] = endpoint

    def abort(self, endpoint: Endpoint, answer: Answer) -> None:
        """End an endpoint's batches, and answer its calls that have no request of their own."""
        for task, to in self._tasks.items():
            if to == endpoint:
                task.cancel()
        for each in [each for each, to in self._unanswered.items() if to == endpoint]:
            del self._unanswered[each]
            self._loop.call_soon(each.done, each.call, answer)
        self._queues = {key: q for key, q in self._queues.items() if key[0].endpoint != endpoint}

    async def close(self, answer: Answer) -> None:
        """Abort the batches of all endpoints."""
        for endpoint in dict.fromkeys(self._tasks.values()):
            self.abort(endpoint, answer)
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _start(self, work: Coroutine[Any, Any, None], endpoint: Endpoint) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks[task] = endpoint
        task.add_done_callback(self._tasks.pop)
        return task

    async def _send_queue(self, key: _QueueKey) -> None:
        handler, queue = key[0], self._queues[key]
        while queue:
            batch = _take_batch(queue, handler.calls_max)
            sending = self._start(self._send(handler, batch), handler.endpoint)
            if queue:
                wait_s = queue[0].due_at - self._loop.time()
            else:
                wait_s = _queue_wait_s(batch.calls[0].call)
            await asyncio.wait([sending], timeout=wait_s)
        del self._queues[key]

    async def _send(self, handler: _Handler, batch: _Batch) -> None:
        """Send a batch, and then its unanswered calls. Return when the next batch can follow."""
        answers: Sequence[Answer | None] = [None] * len(batch.calls)
        if len(batch.calls) > 1:
            calls = [each.call for each in batch.calls]
            timeout = asyncio.timeout(batch.limit_ms / 1000)
            with contextlib.suppress(TimeoutError):
                async with timeout:
                    answers = await self._send_batch(calls, batch.body, handler.endpoint)
            handler.on_batch_ended(len(calls), has_timed_out=timeout.expired())
        requests = set()
        for each, answer in zip(batch.calls, answers, strict=True):
            del self._unanswered[each]
            if answer is None:
                requests.add(self._send_alone(each.call, handler.endpoint, each.done))
            else:
                self._loop.call_soon(each.done, each.call, answer)
        await _wait_while_answering(handler, requests)


async def _wait_while_answering(handler: _Handler, requests: set[asyncio.Task[Answer]]) -> None:
    """Wait for single calls that take turns at a row, but not for calls that hang."""
    answers_before = None
    while requests and handler.answers != answers_before:
        answers_before = handler.answers
        _, requests = await asyncio.wait(requests, timeout=limits.HTTP_BATCH_WAIT_MS_MAX / 1000)


def _handler_key(call: Call, endpoint: Endpoint) -> _HandlerKey:
    branch = call.branch
    return endpoint, branch.action, branch.kind, call.operation, call.database, call.fence_id


def _queue_wait_s(call: Call) -> float:
    return call.timeout_ms * _QUEUE_SHARE / 1000


def _take_batch(queue: deque[_Queued], calls_max: int) -> _Batch:
    """Remove the oldest calls that fit into one batch, or else only the oldest call."""
    calls = [each.call for each in islice(queue, calls_max)]
    timeout_ms = min(call.timeout_ms for call in calls)
    limit_ms = min(max(int(timeout_ms * _BATCH_SHARE), 1), limits.HTTP_BATCH_MS_MAX)
    records = list(_fitting_records(calls, limit_ms)) if len(calls) > 1 else []
    taken = [queue.popleft() for _ in range(max(len(records), 1))]
    return _Batch(taken, b"".join(records), limit_ms)


def _fitting_records(calls: Sequence[Call], limit_ms: int) -> Iterator[bytes]:
    size = 0
    for call in calls:
        try:
            record = http_wire.batch_record_of(call, limit_ms)
        except http_wire.NotJson:
            return
        size += len(record)
        if size > limits.HTTP_BATCH_BYTES_MAX:
            return
        yield record
