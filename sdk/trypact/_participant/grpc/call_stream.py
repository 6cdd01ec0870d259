"""Serves the RPC CallStream: many calls over one stream.

The answers to the calls of one message are sent together if they become ready in quick succession.
The coordinator then writes one batch of records for all of them, which halves its CPU time.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial

from trypact._enums import Operation, from_wire
from trypact._participant.calls.answers import error_answer
from trypact._participant.calls.scheduler import CALLS_MAX
from trypact._shared.protocol.send_buffer import SendBuffer
from trypact.v1 import participant_pb2, transaction_pb2

# A finished answer waits for the other calls of its message, so that all are sent together. The
# wait ends after an interval in which no further answer has become ready, or after
# `ANSWER_INTERVALS_MAX` intervals. So one slow call delays the others by two intervals at most.
ANSWER_INTERVAL_S = 0.01
ANSWER_INTERVALS_MAX = 10


_Answer = participant_pb2.CallStreamResponse.Item
Reply = Callable[[transaction_pb2.Answer], None]
# The arguments are the call, its operation, the transaction's decision, a callback that receives
# the answer exactly once, and the call's timeout in milliseconds.
HandleCall = Callable[[participant_pb2.BranchCall, Operation, int, Reply, int], None]


class _Answers:
    """Collects the answers to the calls of one message."""

    def __init__(self, calls: int, send: Callable[[list[_Answer]], None]) -> None:
        self._missing = calls
        self._send = send
        self._ready: list[_Answer] = []
        self._timer: asyncio.TimerHandle | None = None

    def add(self, answer: _Answer) -> None:
        self._ready.append(answer)
        self._missing -= 1
        if not self._missing:
            self._flush()
        elif self._timer is None:
            self._wait(ANSWER_INTERVALS_MAX)

    def _wait(self, intervals: int) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(ANSWER_INTERVAL_S, self._check, len(self._ready), intervals)

    def _check(self, ready_before: int, intervals: int) -> None:
        if len(self._ready) > ready_before and intervals > 1:
            self._wait(intervals - 1)
        else:
            self._flush()

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        ready = self._ready
        self._ready = []
        self._timer = None
        self._send(ready)


class CallStreamHandler:
    """One coordinator's stream.

    Args:
        handle_call: runs one call.
    """

    def __init__(self, handle_call: HandleCall) -> None:
        self._handle_call = handle_call
        self._replies: SendBuffer[participant_pb2.CallStreamResponse.Item] = SendBuffer()
        # Calls without an answer.
        self._running = 0
        # Calls whose answer has not been sent, including the running ones.
        self._unsent = 0
        self._changed = asyncio.Event()
        self._draining = asyncio.Event()

    def drain(self) -> None:
        """Stop reading. The stream ends once all running calls are answered."""
        self._draining.set()

    async def serve(
        self, requests: AsyncIterator[participant_pb2.CallStreamRequest]
    ) -> AsyncIterator[participant_pb2.CallStreamResponse]:
        """Yield batches of answers until the coordinator closes the stream and all are sent.

        If the coordinator disconnects, running calls continue, and the coordinator retries them.
        """
        reading = asyncio.create_task(self._read(requests))
        try:
            async for items in self._replies:
                yield participant_pb2.CallStreamResponse(items=items)
                # The yield returns only when gRPC has taken the message. Counting the answers after
                # it gives backpressure: if the coordinator stops reading answers, `_receive` stops
                # reading calls.
                self._unsent -= len(items)
                self._changed.set()
            await reading
        finally:
            reading.cancel()

    async def _read(self, requests: AsyncIterator[participant_pb2.CallStreamRequest]) -> None:
        receiving = asyncio.create_task(self._receive(requests))
        draining = asyncio.create_task(self._draining.wait())
        try:
            await asyncio.wait((receiving, draining), return_when=asyncio.FIRST_COMPLETED)
            if receiving.done():
                receiving.result()
            else:
                receiving.cancel()
                await asyncio.wait((receiving,))
            while self._running:
                await self._wait_for_change()
        finally:
            receiving.cancel()
            draining.cancel()
            self._replies.close()

    async def _receive(self, requests: AsyncIterator[participant_pb2.CallStreamRequest]) -> None:
        async for batch in requests:
            answers = _Answers(len(batch.items), self._send)
            for item in batch.items:
                while self._unsent >= CALLS_MAX:
                    await self._wait_for_change()
                self._start(item, answers)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _start(self, item: participant_pb2.CallStreamRequest.Item, answers: _Answers) -> None:
        self._unsent += 1
        self._running += 1
        reply = partial(self._reply, item, answers)
        operation = from_wire(Operation, item.operation)
        if operation is None:
            reply(error_answer(transaction_pb2.FAILURE_PARTICIPANT_ERROR, "operation is missing"))
        else:
            self._handle_call(item.call, operation, item.decision, reply, item.timeout_ms)

    def _reply(
        self,
        item: participant_pb2.CallStreamRequest.Item,
        answers: _Answers,
        answer: transaction_pb2.Answer,
    ) -> None:
        call = item.call
        reply = participant_pb2.CallStreamResponse.Item(
            xid=call.xid,
            branch_id=call.branch_id,
            operation=item.operation,
            attempt=call.attempt,
        )
        reply.answer.CopyFrom(answer)
        answers.add(reply)

    def _send(self, replies: list[_Answer]) -> None:
        for reply in replies:
            self._replies.put(reply, reply.ByteSize())
        self._running -= len(replies)
        if not self._running:
            self._changed.set()
