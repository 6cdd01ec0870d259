"""Groups the concurrent calls of a batch handler, so that they share a request and a commit.

A call to an idle handler is sent at once. The calls that arrive during its request form the next
batch, so that batches grow with the load, and a library needs no scheduler. A call without a
success or a refusal in its batch is sent again alone, which is a mere duplicate for the fence. So
the failure of a batch is never the failure of a call.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from trypact._protocol import limits

from trypact_coordinator.core.events import Answer
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Kind, Operation
from trypact_coordinator.ports import AnswerCallback
from trypact_coordinator.transport import http_wire

# The wait for a batch and the batch itself each take at most this share of a call's timeout, so
# that a Try can still be sent alone before it expires.
_TIMEOUT_SHARE = 1 / 4

# Sends a call in a request of its own, with its whole timeout. Returns that request.
SendAlone = Callable[[Call, AnswerCallback], asyncio.Task[Answer]]
# Sends calls with their records in one request. Returns an answer or None for each; never raises.
SendBatch = Callable[[Sequence[Call], bytes], Awaitable[Sequence[Answer | None]]]

# An action, kind and operation, with the name and the fence id of a database.
_HandlerKey = tuple[str, Kind, Operation, str, str]


@dataclass(eq=False)
class _Handler:
    """A batch handler in one database."""

    needs_same_metadata: bool = False
    # The numbers of calls that fit into the time limit, and whose answers fit into a response.
    calls_in_time: int = limits.HTTP_BATCH_CALLS_MAX
    calls_in_response: int = limits.HTTP_BATCH_CALLS_MAX

    @property
    def calls_max(self) -> int:
        """The size of the next batches."""
        return max(min(self.calls_in_time, self.calls_in_response), 1)

    def on_answer(self, answer_bytes: int) -> None:
        """Fit the size of batches to the largest answer that a single call has had."""
        fitting = limits.RESULT_BYTES_MAX // max(answer_bytes, 1)
        self.calls_in_response = min(self.calls_in_response, fitting)

    def on_batch_ended(self, calls: int, *, has_timed_out: bool) -> None:
        """Fit the size of batches to the handler's speed, or a slow one would always time out.

        Only a timeout counts, because under overload every request is slow, and smaller batches
        would add to the load.
        """
        if has_timed_out:
            self.calls_in_time = max(calls // 2, 2)
        else:
            self.calls_in_time = min(self.calls_in_time + 1, limits.HTTP_BATCH_CALLS_MAX)


class _QueueKey(NamedTuple):
    handler: _Handler
    metadata: frozenset[tuple[str, str]]


@dataclass(eq=False, slots=True)
class _Queued:
    call: Call
    done: AnswerCallback


class Batches:
    """The batch handlers of one endpoint, with their queued calls."""

    def __init__(self, send_alone: SendAlone, send_batch: SendBatch) -> None:
        self._send_alone = send_alone
        self._send_batch = send_batch
        self._loop = asyncio.get_running_loop()
        self._handlers: dict[_HandlerKey, _Handler] = {}
        # A queue exists while a task sends its calls. The dispatcher limits their number.
        self._queues: dict[_QueueKey, list[_Queued]] = {}
        # The calls that are queued or in a batch.
        self._unanswered: set[_Queued] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def on_response(self, call: Call, response: http_wire.Response) -> None:
        """Read from the response to a single call whether its handler accepts batches."""
        if response.accepts_batches:
            handler = self._handlers.setdefault(_handler_key(call), _Handler())
            handler.needs_same_metadata = response.batch == http_wire.SAME_METADATA
            if response.status == 200:
                handler.on_answer(len(response.body))
        elif self._handlers and response.status == 200:
            self._handlers.pop(_handler_key(call), None)

    def send(self, call: Call, done: AnswerCallback) -> None:
        """Send a call, in a batch if possible."""
        handler = self._handlers.get(_handler_key(call)) if self._handlers else None
        # A repeated call would probably fail again, and roll back another batch.
        if handler is None or call.attempt > 1 or call.is_replay:
            self._send_alone(call, done)
            return
        key = _QueueKey(handler, frozenset(call.metadata if handler.needs_same_metadata else ()))
        if key not in self._queues:
            self._queues[key] = []
            self._start(self._send_queue(key))
        queued = _Queued(call, done)
        self._queues[key].append(queued)
        self._unanswered.add(queued)

    def abort(self, answer: Answer) -> None:
        """End all batches, and give this answer to the calls without a request of their own."""
        for task in self._tasks:
            task.cancel()
        for each in self._unanswered:
            self._loop.call_soon(each.done, each.call, answer)
        self._unanswered.clear()
        self._queues.clear()

    async def join(self) -> None:
        """Wait until no call is queued or in a batch."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _send_queue(self, key: _QueueKey) -> None:
        while queued := self._queues[key]:
            self._queues[key] = []
            timeout_ms = min(each.call.timeout_ms for each in queued)
            limit_ms = min(max(int(timeout_ms * _TIMEOUT_SHARE), 1), limits.HTTP_BATCH_MS_MAX)
            requests = [
                self._start(self._send(key.handler, batch, body, limit_ms))
                for batch, body in _split(queued, key.handler.calls_max, limit_ms)
            ]
            wait_ms = min(limit_ms, limits.HTTP_BATCH_WAIT_MS_MAX)
            await asyncio.wait(requests, timeout=wait_ms / 1000)
        del self._queues[key]

    async def _send(
        self, handler: _Handler, batch: list[_Queued], body: bytes, limit_ms: int
    ) -> None:
        if len(batch) == 1:
            (lone,) = batch
            self._unanswered.remove(lone)
            await asyncio.wait([self._send_alone(lone.call, lone.done)])
            return
        timeout = asyncio.timeout(limit_ms / 1000)
        answers: Sequence[Answer | None] = [None] * len(batch)
        with contextlib.suppress(TimeoutError):
            async with timeout:
                answers = await self._send_batch([each.call for each in batch], body)
        handler.on_batch_ended(len(batch), has_timed_out=timeout.expired())
        self._unanswered.difference_update(batch)
        for each, answer in zip(batch, answers, strict=True):
            if answer is None:
                self._send_alone(each.call, each.done)
            else:
                self._loop.call_soon(each.done, each.call, answer)


def _handler_key(call: Call) -> _HandlerKey:
    return call.branch.action, call.branch.kind, call.operation, call.database, call.fence_id


def _split(
    queued: list[_Queued], calls_max: int, limit_ms: int
) -> Iterator[tuple[list[_Queued], bytes]]:
    """Yield batches within the limits, each with its body. A single call needs no such body."""
    if len(queued) == 1:
        yield queued, b""
        return
    batch: list[_Queued] = []
    body = bytearray()
    for each in queued:
        try:
            record = http_wire.batch_record_of(each.call, limit_ms)
        except http_wire.NotJson:
            yield [each], b""
            continue
        is_full = len(batch) == calls_max or len(body) + len(record) > limits.HTTP_BATCH_BYTES_MAX
        if batch and is_full:
            yield batch, bytes(body)
            batch = []
            body.clear()
        batch.append(each)
        body += record
    if batch:
        yield batch, bytes(body)
