"""ExecuteStream over gRPC."""

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.rpc import status_pb2
from grpc.aio import EOF  # type: ignore[attr-defined]
from trypact.v1 import initiator_pb2, transaction_pb2
from trypact.v1.transaction_pb2 import BranchState, Decision
from trypact_coordinator.core.scopes import UNRESTRICTED
from trypact_coordinator.server import execute_stream
from trypact_coordinator.server.execute_stream import ExecuteStream

from tests.support.harness import Harness, branch
from tests.support.scripted_participant import hangs, pends, refuses

Item = initiator_pb2.ExecuteStreamRequest.Item
TRYING, CONFIRMED, CANCELLED = 1, 4, 5


def item(id_: int, xid: str, *branch_ids: str) -> Item:
    request = initiator_pb2.ExecuteRequest(
        begin=initiator_pb2.Begin(xid=xid, name="test"),
        branches=[branch(branch_id) for branch_id in branch_ids],
    )
    return Item(id=id_, execute=request)


def tried(id_: int, xid: str, branch_id: str) -> Item:
    request = initiator_pb2.TransactionServiceTryRequest(
        xid=xid, begin=initiator_pb2.Begin(xid=xid, name="test"), branch=branch(branch_id)
    )
    return Item(id=id_, try_branch=request)


async def send(stream: Any, *items: Item) -> None:
    await stream.write(initiator_pb2.ExecuteStreamRequest(items=items))


async def replies(stream: Any, count: int) -> dict[int, Any]:
    """Read that many replies, by id."""
    read: dict[int, Any] = {}
    while len(read) < count:
        for reply in (await stream.read()).items:
            read[reply.id] = reply
    return read


def status_of(reply: Any) -> status_pb2.Status:
    return status_pb2.Status.FromString(reply.status)


async def test_stream_replies_have_the_id_of_their_request(harness: Harness) -> None:
    harness.participant.on("no", "Try", refuses("sold out"))
    stream = harness.transactions.ExecuteStream()

    await send(stream, item(1, "x1", "a"), item(2, "x2", "no"), item(3, "x3", "c"))
    results = await replies(stream, 3)

    states = {id_: reply.execute.outcome.state for id_, reply in results.items()}
    assert states == {1: CONFIRMED, 2: CANCELLED, 3: CONFIRMED}
    assert results[2].execute.outcome.reason == "sold out"


async def test_slow_transaction_does_not_delay_others_on_stream(harness: Harness) -> None:
    release = harness.participant.hold("slow", "Try")
    stream = harness.transactions.ExecuteStream()

    await send(stream, item(1, "x1", "slow"), item(2, "x2", "b"))

    assert list(await replies(stream, 1)) == [2]
    release.set()
    assert list(await replies(stream, 1)) == [1]


async def test_draining_coordinator_notifies_streams_and_replies_to_them(
    harness: Harness,
) -> None:
    release = harness.participant.hold("slow", "Try")
    before = harness.transactions.ExecuteStream()
    await send(before, item(1, "x1", "slow"))
    await harness.participant.called("slow", "Try")

    await harness.server.drain()
    after = harness.transactions.ExecuteStream()

    assert (await before.read()).draining
    assert (await after.read()).draining
    await before.done_writing()
    release.set()
    assert list(await replies(before, 1)) == [1]
    assert await before.read() is EOF


async def test_invalid_request_does_not_end_the_stream(harness: Harness) -> None:
    stream = harness.transactions.ExecuteStream()

    await send(stream, item(1, "with space", "b"), item(2, "x2"), item(3, "x3", "b"))
    results = await replies(stream, 3)

    for id_, field in ((1, "xid"), (2, "branches")):
        status = status_of(results[id_])
        assert status.code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
        assert status.message.startswith(field)
    assert results[3].execute.outcome.state == CONFIRMED


async def test_repeated_request_on_stream_joins_transaction(harness: Harness) -> None:
    stream = harness.transactions.ExecuteStream()

    await send(stream, item(1, "x", "b"), item(2, "x", "b"), item(3, "x", "other"))
    results = await replies(stream, 3)

    assert results[1].execute == results[2].execute
    assert b"XID_CONFLICT" in results[3].status
    assert harness.participant.count("b", "Try") == 1


async def test_stream_requests_leave_no_reference_cycles(harness: Harness) -> None:
    harness.participant.on("no", "Try", refuses("sold out"))
    stream = harness.transactions.ExecuteStream()
    await send(stream, tried(1, "x", "b"))
    await replies(stream, 1)
    gc.collect()
    flags = gc.get_debug()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        await send(stream, item(1, "x1", "a", "b"), item(2, "x2", "no"), item(3, "with space", "c"))
        await send(stream, tried(4, "x4", "no"))
        await send(
            stream, Item(id=5, commit=initiator_pb2.CommitRequest(xid="x", branch_ids=["b"]))
        )
        await replies(stream, 5)
        gc.collect()
        left = {type(found) for found in gc.garbage}
    finally:
        gc.set_debug(flags)
        gc.garbage.clear()

    # The `__module__` of some of Cython's types is a descriptor.
    assert not [kind for kind in left if str(kind.__module__).startswith("trypact_coordinator")]


async def test_stream_serves_interactive_transactions(harness: Harness) -> None:
    harness.participant.on("no", "Try", refuses("sold out"))
    stream = harness.transactions.ExecuteStream()

    begin = initiator_pb2.BeginRequest(begin=initiator_pb2.Begin(xid="y", name="test"))
    await send(stream, tried(1, "x", "b"), tried(2, "z", "no"), Item(id=3, begin=begin))
    first = await replies(stream, 3)
    commit = initiator_pb2.CommitRequest(xid="x", branch_ids=["b"])
    rollback = initiator_pb2.RollbackRequest(xid="y", reason="changed its mind")
    await send(stream, Item(id=4, commit=commit), Item(id=5, rollback=rollback), item(6, "o", "b"))
    then = await replies(stream, 3)

    assert [first[id_].WhichOneof("reply") for id_ in (1, 2, 3)] == ["try_branch"] * 2 + ["begin"]
    assert first[1].try_branch.branch.state == BranchState.BRANCH_STATE_TRIED
    assert first[2].try_branch.branch.reason == "sold out"
    assert first[3].begin.outcome.state == TRYING
    assert then[4].commit.outcome.state == CONFIRMED
    assert then[5].rollback.outcome.state == CANCELLED
    assert then[6].execute.outcome.state == CONFIRMED


async def test_stream_errors_equal_those_of_unary_methods(
    harness: Harness,
) -> None:
    stream = harness.transactions.ExecuteStream()

    unknown = initiator_pb2.CommitRequest(xid="never begun")
    await send(stream, Item(id=1, commit=unknown), tried(2, "with space", "b"), Item(id=3))
    results = await replies(stream, 3)

    with pytest.raises(grpc.aio.AioRpcError) as plain:
        await harness.transactions.Commit(unknown)
    assert status_of(results[1]).message == plain.value.details()
    assert status_of(results[2]).message.startswith("xid")
    assert status_of(results[3]).code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    assert "execute, begin, try_branch, commit, rollback" in status_of(results[3]).message


@pytest.mark.real_time
async def test_try_can_be_rolled_back_after_its_request_timed_out(harness: Harness) -> None:
    await harness.shorten_call_timeout()
    harness.participant.on("b", "Try", hangs())
    stream = harness.transactions.ExecuteStream()
    request = tried(1, "x", "b")
    request.timeout_ms = 50

    await send(stream, request)
    late = (await replies(stream, 1))[1]
    rollback = initiator_pb2.RollbackRequest(xid="x", reason="too slow", wait_until=1)
    await send(stream, Item(id=2, rollback=rollback))
    ended = (await replies(stream, 1))[2]

    assert status_of(late).code == grpc.StatusCode.DEADLINE_EXCEEDED.value[0]
    assert ended.rollback.outcome.state == CANCELLED


@pytest.mark.real_time
async def test_pending_tries_do_not_block_decisions_on_stream(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execute_stream, "UNSENT_REPLIES_MAX", 2)
    await harness.shorten_call_timeout()
    harness.participant.on("b", "Try", *[hangs()] * 9)
    stream = harness.transactions.ExecuteStream()
    rollback = initiator_pb2.RollbackRequest(xid="x1", reason="too slow", wait_until=1)

    await send(stream, *(tried(number, f"x{number}", "b") for number in range(1, 4)))
    await send(stream, Item(id=4, rollback=rollback))
    results = await replies(stream, 2)

    assert sorted(results) == [1, 4]
    assert results[4].rollback.outcome.state == CANCELLED


async def test_stream_pauses_reading_while_too_many_requests_wait(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Admission control does not count requests for an existing transaction."""
    monkeypatch.setattr(execute_stream, "REQUESTS_MAX", 2)
    harness.participant.on("b", "Try", *[hangs()] * 9)
    stream = harness.transactions.ExecuteStream()
    repeated = [tried(number, "x", "b") for number in (1, 2)]
    repeated[0].timeout_ms = 50

    # The last request is rejected as soon as it is read, because it has no content.
    await send(stream, *repeated, Item(id=3))

    assert list(await replies(stream, 2)) == [1, 3]


async def test_stream_pauses_reading_while_replies_are_unread(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execute_stream, "UNSENT_REPLIES_MAX", 2)
    requested: list[int] = []

    async def requests() -> AsyncIterator[initiator_pb2.ExecuteStreamRequest]:
        for number in range(1, 9):
            requested.append(number)
            # Rejected at once, because it has no content.
            yield initiator_pb2.ExecuteStreamRequest(items=[Item(id=number)])
            await asyncio.sleep(0)

    responses = ExecuteStream(harness.coordinator, {}, UNRESTRICTED, print).serve(requests())
    read = [reply.id for reply in (await anext(responses)).items]
    for _ in range(100):
        await asyncio.sleep(0)
    # Two replies are unread. One more request was received and waits.
    assert requested == list(range(1, len(read) + 4))

    read += [reply.id async for response in responses for reply in response.items]
    assert read == list(range(1, 9))


async def test_pending_request_does_not_reference_its_message(harness: Harness) -> None:
    message = initiator_pb2.ExecuteStreamRequest(
        items=[Item(id=1, commit=initiator_pb2.CommitRequest(xid="mine"))]
    )

    async def requests() -> AsyncIterator[initiator_pb2.ExecuteStreamRequest]:
        yield message

    async def commit(request: initiator_pb2.CommitRequest, _: object) -> Any:
        # A request that were a part of the message would change with it.
        message.items[0].commit.xid = "changed"
        outcome = transaction_pb2.TransactionOutcome(xid=request.xid)
        return initiator_pb2.CommitResponse(outcome=outcome)

    responses = ExecuteStream(harness.coordinator, {"commit": commit}, UNRESTRICTED, print).serve(
        requests()
    )

    xids = [one.commit.outcome.xid async for each in responses for one in each.items]
    assert xids == ["mine"]


async def test_transaction_continues_after_its_request_timed_out(harness: Harness) -> None:
    release = harness.participant.hold("b", "Confirm")
    stream = harness.transactions.ExecuteStream()
    request = item(1, "x", "b")
    request.timeout_ms = 50

    await send(stream, request)
    late = (await replies(stream, 1))[1]

    assert status_of(late).code == grpc.StatusCode.DEADLINE_EXCEEDED.value[0]
    release.set()
    outcome = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    assert outcome.outcome.state == CONFIRMED


async def test_transactions_continue_after_stream_is_cancelled(harness: Harness) -> None:
    release = harness.participant.hold("b", "Try")
    stream = harness.transactions.ExecuteStream()
    await send(stream, item(1, "x", "b"))
    await harness.participant.called("b", "Try")

    stream.cancel()
    # The coordinator receives this request after the cancellation.
    await harness.begin("later")
    release.set()

    outcome = await harness.transactions.Wait(initiator_pb2.WaitRequest(xid="x"))
    assert outcome.outcome.decision == Decision.DECISION_CONFIRM


@pytest.mark.parametrize("disconnects", [False, True])
async def test_transaction_without_waiting_requests_is_evicted(
    harness: Harness, disconnects: bool
) -> None:
    harness.participant.on("b", "Confirm", pends())
    stream = harness.transactions.ExecuteStream()
    # The first starts the transaction, the second joins it.
    requests = item(1, "x", "b"), item(2, "x", "b")
    for request in requests:
        request.timeout_ms = 60_000 if disconnects else 50
    await send(stream, *requests)
    await harness.participant.called("b", "Confirm")

    if disconnects:
        stream.cancel()
    else:
        results = await replies(stream, 2)
        assert all(b"timed out" in results[id_].status for id_ in (1, 2))

    while "x" in harness.coordinator._driver:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0)


async def test_stream_sends_all_replies_after_half_close(harness: Harness) -> None:
    stream = harness.transactions.ExecuteStream()
    await send(stream, *(item(number, f"x{number}", "b") for number in range(1, 51)))
    await stream.done_writing()

    assert sorted(await replies(stream, 50)) == list(range(1, 51))
    assert await stream.read() is grpc.aio.EOF
    assert await stream.code() is grpc.StatusCode.OK


async def test_starting_coordinator_rejects_stream(harness: Harness) -> None:
    harness.server._ready = False
    stream = harness.transactions.ExecuteStream()

    await asyncio.gather(send(stream, item(1, "x", "b")), return_exceptions=True)

    assert await stream.code() is grpc.StatusCode.UNAVAILABLE
    harness.server._ready = True
