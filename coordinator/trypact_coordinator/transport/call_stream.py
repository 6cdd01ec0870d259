"""CallStream: batches of calls and answers over one stream to a participant.

A unary call costs each side tens of microseconds of CPU, a call in a batch only a few. Answers are
matched to their calls by key and may arrive in any order.
"""

import asyncio
import math
from collections import OrderedDict
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from grpc.aio import EOF  # type: ignore[attr-defined]
from msgspec.structs import replace
from trypact._shared.protocol.limits import METADATA_BYTES_MAX, SURPLUS_ANSWERS_MAX
from trypact._shared.protocol.send_buffer import SendBuffer
from trypact.v1 import participant_pb2

from trypact_coordinator.core.events import Ok, Refused, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.ports import AnswerCallback, LateAnswer
from trypact_coordinator.transport import wire

Key = tuple[str, str, int, int]
# A call, the callback for its answer, and the end of its timeout on the event loop's clock.
PendingCall = tuple[Call, AnswerCallback, float]

# One timer checks all calls, this long after the earliest timeout. That costs less than a timer for
# each call.
_TIMEOUT_DELAY_S = 0.05
# The number of timed-out calls of one stream whose late answers are accepted. At 256 concurrent
# calls with a timeout of 5 s, these are the calls of at least 80 s.
TIMED_OUT_CALLS_MAX = 4_096
# Approximate size of a call without its payload.
_CALL_BYTES = 256
_TIMED_OUT = Unknown("DEADLINE_EXCEEDED: no answer within the call's timeout", Failure.TIMED_OUT)
_ENDED = Unknown("UNAVAILABLE: the participant ended the stream", Failure.UNREACHABLE)
_FLOODED = replace(
    wire.invalid_answer("the stream has more answers than calls"), is_undecodable=True
)


class CallStream:
    """The pending calls of one stream."""

    def __init__(self) -> None:
        self._send_buffer: SendBuffer[PendingCall] = SendBuffer()
        self._pending: dict[Key, PendingCall] = {}
        # Calls that have timed out, oldest first. The participant may still answer them.
        self._timed_out: OrderedDict[Key, tuple[Call, AnswerCallback]] = OrderedDict()
        self._loop = asyncio.get_running_loop()
        # The timer, and the timeout for which it is set. That call may have its answer by now.
        self._timeout_handle: asyncio.TimerHandle | None = None
        self._earliest_timeout_at = math.inf
        # Whether the participant has sent any message.
        self.has_received = False
        self._answers_left = SURPLUS_ANSWERS_MAX

    def __len__(self) -> int:
        """Return the number of pending calls."""
        return len(self._pending)

    def send(self, call: Call, done: AnswerCallback, now: float) -> None:
        """Queue a call; `now` is the time of the event loop's clock."""
        self._answers_left += 2
        branch = call.branch
        key = (call.xid, branch.id, call.operation, call.attempt)
        if key in self._pending:
            # Only a transaction that was loaded again sends the same call twice.
            first_call, callback, _ = self._pending[key]
            replaced = Unknown("ABORTED: the same call was sent again")
            self._loop.call_soon(callback, first_call, replaced)
        times_out_at = now + call.timeout_ms / 1000
        pending = self._pending[key] = (call, done, times_out_at)
        size_bytes = len(branch.payload) + (METADATA_BYTES_MAX if call.metadata else 0)
        for branch_id, action, result in call.shared_results:
            size_bytes += 2 * len(branch_id) + len(action) + len(result or b"")
        self._send_buffer.put(pending, size_bytes + _CALL_BYTES)
        if times_out_at < self._earliest_timeout_at:
            self._set_timer(times_out_at)

    async def run(self, stream: Any) -> tuple[grpc.StatusCode, Unknown]:
        """Send calls and process answers until the stream ends; return its status and an answer.

        The caller must then call `fail_pending` or `take_pending`.
        """
        writing = self._loop.create_task(self._write(stream))
        try:
            while (data := await stream.read()) is not EOF:
                self.has_received = True
                if (response := _read(data)) is None:
                    stream.cancel()
                    return grpc.StatusCode.DATA_LOSS, wire.undecodable(data, "CallStreamResponse")
                self._answers_left -= len(response.items) or 1
                if self._answers_left < 0:
                    stream.cancel()
                    return grpc.StatusCode.DATA_LOSS, _FLOODED
                for item in response.items:
                    self._on_answer(item)
        except grpc.aio.AioRpcError as error:
            return error.code(), wire.from_exception(error)
        finally:
            writing.cancel()
        return grpc.StatusCode.OK, _ENDED

    @property
    def last_timeout_at(self) -> float:
        """When all pending calls have timed out, on the event loop's clock."""
        return max((at for _, _, at in self._pending.values()), default=self._loop.time())

    def fail_pending(self, answer: Unknown) -> None:
        """Give all pending calls the same answer."""
        for call, done in self.take_pending():
            done(call, answer)

    def take_pending(self) -> list[tuple[Call, AnswerCallback]]:
        """Remove and return all pending calls."""
        self._set_timer(math.inf)
        calls = [(call, done) for call, done, _ in self._pending.values()]
        self._pending.clear()
        return calls

    async def _write(self, stream: Any) -> None:
        try:
            async for batch in self._send_buffer:
                now = self._loop.time()
                calls = [call for call, _, times_out_at in batch if times_out_at > now]
                if calls:
                    await stream.write(wire.call_stream_request(calls).SerializeToString())
        except grpc.aio.AioRpcError, asyncio.InvalidStateError:
            pass  # the stream has ended; `run` gets the reason

    def _on_answer(self, item: participant_pb2.CallStreamResponse.Item) -> None:
        key = (item.xid, item.branch_id, item.operation, item.attempt)
        pending = self._pending.pop(key, None)
        answer = wire.decode(item.answer)
        if pending is None:
            timed_out = self._timed_out.pop(key, None)
            if timed_out is not None and isinstance(answer, Ok | Refused):
                call, done = timed_out
                done(call, LateAnswer(answer))
            return
        call, done, _ = pending
        done(call, answer)

    def _set_timer(self, times_out_at: float) -> None:
        """Replace the timer with one for a timeout, or with none if that is infinite."""
        if self._timeout_handle is not None:
            self._timeout_handle.cancel()
        self._timeout_handle, self._earliest_timeout_at = None, times_out_at
        if times_out_at < math.inf:
            check_at = times_out_at + _TIMEOUT_DELAY_S
            self._timeout_handle = self._loop.call_at(check_at, self._check_timeouts)

    def _check_timeouts(self) -> None:
        """Answer the calls that have timed out."""
        now = self._loop.time()
        expired = [key for key, (_, _, at) in self._pending.items() if at <= now]
        later = (at for _, _, at in self._pending.values() if at > now)
        self._set_timer(min(later, default=math.inf))
        if expired:
            # Otherwise the buffer of a participant that does not read would grow.
            self._send_buffer.remove_if(lambda pending: pending[2] <= now)
        for key in expired:
            call, done, _ = self._pending.pop(key)
            without_payload = replace(
                call, branch=replace(call.branch, payload=b""), shared_results=()
            )
            self._timed_out[key] = without_payload, done
            if len(self._timed_out) > TIMED_OUT_CALLS_MAX:
                self._timed_out.popitem(last=False)
            done(call, _TIMED_OUT)


def _read(data: bytes) -> participant_pb2.CallStreamResponse | None:
    try:
        return participant_pb2.CallStreamResponse.FromString(data)
    except DecodeError:
        return None
