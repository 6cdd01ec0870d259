"""ExecuteStream: many requests about many transactions over one stream.

A request that starts a one-shot transaction needs no task, only a callback. The other requests
are processed by the unary methods, each in a task.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import lru_cache
from typing import Any

from google.protobuf.message import Message
from google.rpc import code_pb2, status_pb2
from trypact._shared.protocol.send_buffer import SendBuffer
from trypact.v1 import initiator_pb2

from trypact_coordinator.core.errors import InvalidArgument, Overloaded
from trypact_coordinator.core.scopes import Rights
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.runtime.admission.start_request import StartRequest
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.transactions.wait_conditions import settled_or_conflicting
from trypact_coordinator.server import wire
from trypact_coordinator.server.errors import EXECUTE_STREAM, status_bytes
from trypact_coordinator.server.field_count import RejectedItem
from trypact_coordinator.timers import TimerQueue

# Backpressure: the stream is no longer read if it has this many replies that the initiator has not
# read, or this many requests without a reply. The second limit is as high as that for unary calls.
# If it were low, requests that wait for a slow participant would block the commits and rollbacks of
# other transactions behind them.
UNSENT_REPLIES_MAX = 8192
REQUESTS_MAX = 50_000
# Approximate size of a reply and of each of its branches, without results and reasons.
_REPLY_BYTES = 256
_BRANCH_BYTES = 192

Item = initiator_pb2.ExecuteStreamRequest.Item
Batch = initiator_pb2.ExecuteStreamRequest | RejectedItem
# The unary method of any request but Execute. Its context has only `time_remaining`.
UnaryMethod = Callable[[Any, object], Awaitable[Message]]
# An executed transaction, a serialized google.rpc.Status, or a reply without its id.
Result = Transaction | bytes | initiator_pb2.ExecuteStreamResponse.Item
# A marker in the buffer of replies. It sets `draining` in the next response.
_DRAINING = (0, b"")

_TIMED_OUT: bytes = status_pb2.Status(
    code=code_pb2.DEADLINE_EXCEEDED,
    message="The request timed out at the coordinator. Its transaction continues.",
).SerializeToString()


class _ExecuteRequest(StartRequest):
    """An Execute without a reply; `id` is the initiator's id of the request."""

    __slots__ = ("_item", "_stream", "id", "timeout_ms")

    def __init__(self, stream: ExecuteStream, item: Item) -> None:
        execute = item.execute
        super().__init__(execute.begin.xid, stream.rights, execute.xid_is_new)
        self.id = item.id
        self.timeout_ms = item.timeout_ms
        self._stream = stream
        self._item: Item | None = item

    def parse(self) -> None:
        """Read the item, and release it, because it keeps its whole message in memory."""
        if self._item is not None:
            default_timeout_ms = self._stream.default_timeout_ms
            self.spec, self.branches, until = wire.execution_of(
                self._item.execute, default_timeout_ms, self.rights.name
            )
            self.condition = settled_or_conflicting(self.spec, self.branches, until, self.rights)
            if self._item.execute.reject_if_cancelled:
                self.reject_if_cancelled()
            self._item = None

    def reply(self, result: Transaction | Exception) -> None:
        """Send the reply."""
        self._stream.reply(self, result)


class _UnaryRequest:
    """Any other request without a reply."""

    __slots__ = ("_timeout_ms", "id", "task")

    def __init__(self, item: Item) -> None:
        self.id = item.id
        self._timeout_ms = item.timeout_ms
        self.task: asyncio.Task[None] | None = None

    def time_remaining(self) -> float | None:
        """Return the request's timeout in seconds, as the context of a new unary call does."""
        return self._timeout_ms / 1000 if self._timeout_ms > 0 else None


Request = _ExecuteRequest | _UnaryRequest


class ExecuteStream:
    """One initiator's stream.

    Args:
        coordinator: runs the transactions.
        unary_methods: process the other requests, by the name of their field in `Item`.
        rights: of the initiator.
        on_failed: called with the error of each failed request.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        unary_methods: Mapping[str, UnaryMethod],
        rights: Rights,
        on_failed: Callable[[Exception], None],
    ) -> None:
        self.rights = rights
        self._on_failed = on_failed
        self.default_timeout_ms = coordinator.policy.default_timeout_ms
        self._starter = coordinator.starter
        self._initiators = coordinator.initiators
        self._unary_methods = unary_methods
        self._replies: SendBuffer[tuple[int, Result]] = SendBuffer()
        # Requests without a reply.
        self._pending: set[Request] = set()
        self._timeouts: TimerQueue[Request] = TimerQueue(self._on_timeout)
        # The number of requests that were read and whose replies are not written.
        self._unwritten = 0
        self._written = asyncio.Event()

    async def serve(
        self, requests: AsyncIterator[Batch]
    ) -> AsyncIterator[initiator_pb2.ExecuteStreamResponse]:
        """Yield batches of replies until the initiator has closed and every request has one.

        If the initiator disconnects, its transactions continue.
        """
        reading = asyncio.create_task(self._read(requests))
        try:
            async for replies in self._replies:
                response = initiator_pb2.ExecuteStreamResponse()
                for reply in replies:
                    if reply is _DRAINING:
                        response.draining = True
                        continue
                    id_, result = reply
                    item = response.items.add(id=id_)
                    if isinstance(result, Transaction):
                        wire.write_outcome(item.execute.outcome, result)
                        if not result.decided_at:
                            item.execute.fence_id = self._initiators.local_commit_fence(result)
                    elif isinstance(result, bytes):
                        item.status = result
                    else:
                        item.MergeFrom(result)
                yield response
                # The yield returns only when gRPC has taken the message. Counting the replies after
                # it makes `_read` pause while the initiator does not read.
                self._unwritten -= len(replies)
                self._written.set()
            await reading
        finally:
            self._timeouts.clear()
            reading.cancel()
            while self._pending:
                self._cancel(self._pending.pop())

    def drain(self) -> None:
        """Notify the initiator that new requests should go to another coordinator."""
        self._unwritten += 1
        self._replies.put(_DRAINING, 0)

    async def _read(self, requests: AsyncIterator[Batch]) -> None:
        try:
            async for message in requests:
                if isinstance(message, RejectedItem):
                    await self._reject(message)
                    continue
                # The starter receives all Executes of a message together.
                batch: list[_ExecuteRequest] = []
                for item in message.items:
                    while self._is_full():
                        # The collected requests are submitted before the wait, because their
                        # replies may be what frees the space.
                        self._submit(batch)
                        batch = []
                        await self._wait_for_write()
                    self._unwritten += 1
                    if item.HasField("execute"):
                        batch.append(_ExecuteRequest(self, item))
                    else:
                        self._call_unary_method(item)
                self._submit(batch)
            while self._unwritten:
                await self._wait_for_write()
        finally:
            self._replies.close()

    async def _reject(self, item: RejectedItem) -> None:
        while self._is_full():
            await self._wait_for_write()
        self._unwritten += 1
        self._pending.add(request := _UnaryRequest(Item(id=item.id)))
        self.reply(request, item.error)

    def _submit(self, batch: list[_ExecuteRequest]) -> None:
        if not batch:
            return
        self._pending.update(batch)
        self._starter.submit(batch)
        for request in batch:
            # The starter rejects most requests at once, and those need no timer.
            if request in self._pending:
                self._set_timeout(request, request.timeout_ms)

    def _is_full(self) -> bool:
        return self._unwritten >= REQUESTS_MAX or len(self._replies) >= UNSENT_REPLIES_MAX

    async def _wait_for_write(self) -> None:
        self._written.clear()
        await self._written.wait()

    def _set_timeout(self, request: Request, timeout_ms: int) -> None:
        if timeout_ms > 0:
            self._timeouts.set(request, timeout_ms / 1000)

    def _call_unary_method(self, item: Item) -> None:
        request = _UnaryRequest(item)
        self._pending.add(request)
        self._set_timeout(request, item.timeout_ms)
        field = item.WhichOneof("request")
        if field is None:
            allowed = ", ".join(["execute", *self._unary_methods])
            self.reply(request, InvalidArgument("request", f"is required; set one of {allowed}"))
            return
        # A copy, because a part of a message keeps the whole message in memory.
        message = type(getattr(item, field))()
        message.CopyFrom(getattr(item, field))
        request.task = asyncio.create_task(self._run_unary_method(request, field, message))

    async def _run_unary_method(self, request: _UnaryRequest, field: str, message: Message) -> None:
        try:
            response = await self._unary_methods[field](message, request)
        except Exception as error:  # becomes the status that the unary method would end with
            self.reply(request, error)
        else:
            result = initiator_pb2.ExecuteStreamResponse.Item()
            getattr(result, field).CopyFrom(response)
            self._put(request, result, _REPLY_BYTES + response.ByteSize())

    def reply(self, request: Request, result: Transaction | Exception) -> None:
        """Send the transaction, or the status that a unary call would end with."""
        if isinstance(result, Transaction):
            size = _REPLY_BYTES
            for branch in result.branches:
                size += len(branch.result) + len(branch.reason) + _BRANCH_BYTES
            self._put(request, result, size)
            return
        self._on_failed(result)
        if type(result) is Overloaded:
            self._put(request, _overloaded_status(str(result), result.retry_after_ms))
        else:
            self._put(request, status_bytes(EXECUTE_STREAM, result))

    def _on_timeout(self, request: Request) -> None:
        self._cancel(request)
        self._put(request, _TIMED_OUT)

    def _cancel(self, request: Request) -> None:
        """Stop waiting for a request's result. Its transaction continues."""
        if isinstance(request, _ExecuteRequest):
            self._starter.cancel(request)
        elif request.task is not None:
            request.task.cancel()

    def _put(self, request: Request, result: Result, size_bytes: int = _REPLY_BYTES) -> None:
        if request not in self._pending:
            return
        self._pending.discard(request)
        self._timeouts.cancel(request)
        self._replies.put((request.id, result), size_bytes)


@lru_cache(maxsize=64)
def _overloaded_status(message: str, retry_after_ms: int) -> bytes:
    """Serialize the status once for all requests that are rejected together."""
    return status_bytes(EXECUTE_STREAM, Overloaded(message, retry_after_ms))
