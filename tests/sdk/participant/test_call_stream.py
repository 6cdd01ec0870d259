"""The participant's side of CallStream."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from trypact._enums import Operation
from trypact._participant.calls.answers import error_answer
from trypact._participant.grpc import call_stream
from trypact._participant.grpc.call_stream import CallStreamHandler, Reply
from trypact.v1 import participant_pb2, transaction_pb2

from tests.support.stopped_clock import StoppedClock

Item = participant_pb2.CallStreamRequest.Item
OK = transaction_pb2.Answer(ok=transaction_pb2.Answer.Ok(result=b"r"))


def handle_call(
    call: participant_pb2.BranchCall,
    operation: Operation,
    decision: int,
    reply: Reply,
    timeout_ms: int = 0,
) -> None:
    if call.xid.startswith("no"):
        reply(error_answer(transaction_pb2.FAILURE_UNREACHABLE, "not now"))
    elif call.xid.startswith("late"):
        asyncio.get_running_loop().call_soon(reply, OK)
    else:
        reply(OK)


async def replies_to(
    *xids: str, operation: Any = transaction_pb2.OPERATION_TRY
) -> dict[str, participant_pb2.CallStreamResponse.Item]:
    async def requests() -> AsyncIterator[participant_pb2.CallStreamRequest]:
        for xid in xids:
            call = participant_pb2.BranchCall(xid=xid)
            yield participant_pb2.CallStreamRequest(items=[Item(operation=operation, call=call)])

    responses = CallStreamHandler(handle_call).serve(requests())
    return {item.xid: item async for response in responses for item in response.items}


async def test_call_stream_replies_to_each_call() -> None:
    replies = await replies_to("late", "no", "x")

    assert replies["no"].answer.error.message == "not now"
    assert replies["late"].answer == replies["x"].answer == OK


async def test_call_stream_sends_answers_together_but_does_not_wait_for_a_slow_call(
    clock: StoppedClock,
) -> None:
    replies: asyncio.Queue[Reply] = asyncio.Queue()

    async def requests() -> AsyncIterator[participant_pb2.CallStreamRequest]:
        calls = [participant_pb2.BranchCall(xid=xid) for xid in ("slow", "a", "b")]
        items = [Item(operation=transaction_pb2.OPERATION_TRY, call=call) for call in calls]
        yield participant_pb2.CallStreamRequest(items=items)

    async def advance() -> None:
        clock.now_s += call_stream.ANSWER_INTERVAL_S
        for _ in range(5):
            await asyncio.sleep(0)

    stream = CallStreamHandler(lambda call, _, __, reply, ___: replies.put_nowait(reply))
    responses = aiter(stream.serve(requests()))
    first = asyncio.ensure_future(anext(responses))
    slow, a, b = [await replies.get() for _ in range(3)]
    a(OK)
    await asyncio.sleep(0)
    b(OK)
    await advance()
    await advance()

    assert first.done()
    assert [item.xid for item in first.result().items] == ["a", "b"]
    slow(OK)
    assert [item.xid async for response in responses for item in response.items] == ["slow"]


async def test_call_stream_reports_missing_operation() -> None:
    replies = await replies_to("x", operation=transaction_pb2.OPERATION_UNSPECIFIED)

    assert replies["x"].answer.error.message == "operation is missing"


async def test_call_stream_answers_more_calls_than_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(call_stream, "CALLS_MAX", 2)

    replies = await replies_to(*(f"{kind}{n}" for kind in ("late", "x") for n in range(5)))

    assert len(replies) == 10


async def test_call_stream_starts_no_call_above_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """A coordinator keeps sending calls to hung handlers, because their timeouts make room."""
    monkeypatch.setattr(call_stream, "CALLS_MAX", 2)
    started: asyncio.Queue[object] = asyncio.Queue()

    async def requests() -> AsyncIterator[participant_pb2.CallStreamRequest]:
        items = [Item(operation=transaction_pb2.OPERATION_TRY)] * 10
        yield participant_pb2.CallStreamRequest(items=items)

    stream = CallStreamHandler(lambda call, *_: started.put_nowait(call))
    serving = asyncio.ensure_future(anext(stream.serve(requests())))
    await started.get()
    serving.cancel()

    assert started.qsize() == 1


async def test_call_stream_drain_answers_running_calls_and_ends() -> None:
    started: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

    def slow(
        call: participant_pb2.BranchCall, operation: Operation, decision: int, reply: Reply, *_: int
    ) -> None:
        started.set_result(reply)

    async def requests() -> AsyncIterator[participant_pb2.CallStreamRequest]:
        call = participant_pb2.BranchCall(xid="x")
        item = Item(operation=transaction_pb2.OPERATION_TRY, call=call)
        yield participant_pb2.CallStreamRequest(items=[item])
        await asyncio.Event().wait()  # the coordinator keeps the stream open

    async def collect() -> list[participant_pb2.CallStreamResponse.Item]:
        return [item async for response in stream.serve(requests()) for item in response.items]

    stream = CallStreamHandler(slow)
    collecting = asyncio.create_task(collect())
    reply_to_call = await started
    stream.drain()
    reply_to_call(OK)
    (reply,) = await collecting

    assert reply.answer == OK
