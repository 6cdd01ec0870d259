"""Admission control over real gRPC: new transactions are rejected, existing ones are not."""

import asyncio
import gc
import itertools
import tracemalloc
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2
from trypact.v1 import admin_pb2, initiator_pb2
from trypact_coordinator.runtime.admission.starter import Starter
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.server import execute_stream
from trypact_coordinator.server.admin import service as admin_service

from tests.support.harness import (
    SHORT_CALL_TIMEOUT_MS,
    Harness,
    branch,
    hold_journal,
    refused,
)
from tests.support.waiting import SECONDS_MAX, until

Item = initiator_pb2.ExecuteStreamRequest.Item
CONFIRMED, CANCELLED = 4, 5


def overload(harness: Harness, active_transactions: int = 1_000_000) -> None:
    """Set the number of active transactions that admission control reads."""
    harness.coordinator._admission._load = Load()
    harness.coordinator._admission._load.active_transactions = active_transactions


def end_overload(harness: Harness) -> None:
    harness.coordinator._admission._load = harness.coordinator._load


def rejections(harness: Harness) -> dict[str, int]:
    """Return the number of rejected transactions by reason."""
    return {
        reason: count for reason, count in harness.coordinator.stats.rejections.items() if count
    }


def item(id_: int, xid: str, branch_id: str = "b", **fields: Any) -> Item:
    request = initiator_pb2.ExecuteRequest(
        begin=initiator_pb2.Begin(xid=xid, name="test"),
        branches=[branch(branch_id, **fields)],
    )
    return Item(id=id_, execute=request)


async def send(stream: Any, *items: Item) -> None:
    await stream.write(initiator_pb2.ExecuteStreamRequest(items=items))


async def replies(stream: Any, count: int) -> dict[int, Any]:
    """Read that many replies, by id."""
    read: dict[int, Any] = {}
    while len(read) < count:
        for reply in (await stream.read()).items:
            read[reply.id] = reply
    return read


async def call(stream: Any, request: Item) -> Any:
    await send(stream, request)
    return (await replies(stream, 1))[request.id]


async def test_overloaded_stream_rejects_only_unknown_xids(harness: Harness) -> None:
    release = harness.participant.hold("slow", "Try")
    stream = harness.transactions.ExecuteStream()
    await call(stream, item(1, "settled"))
    await send(stream, item(2, "active", "slow"))
    await until(lambda: "active" in harness.coordinator._driver, period_s=0)
    overload(harness)

    await send(
        stream, item(3, "settled"), item(4, "new"), item(5, "active", "slow"), item(6, "a b")
    )
    results = await replies(stream, 3)
    release.set()
    results |= await replies(stream, 2)

    for id_ in (2, 3, 5):
        assert results[id_].execute.outcome.state == CONFIRMED
    for id_ in (4, 6):
        status = status_pb2.Status.FromString(results[id_].status)
        assert status.code == grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]
        info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
        assert status.details[0].Unpack(info)
        assert status.details[1].Unpack(retry)
        assert info.reason == "OVERLOADED"
        assert 0 < retry.retry_delay.ToMilliseconds() < 1_000
    assert rejections(harness) == {"OVERLOADED": 2}


async def test_new_xid_is_rejected_without_journal_lookup(harness: Harness) -> None:
    stream = harness.transactions.ExecuteStream()
    new, unknown = item(1, "new"), item(2, "unknown")
    new.execute.xid_is_new = True
    overload(harness)
    # Lookups fail with ShuttingDown from now on.
    await harness.coordinator.starter.close()

    await send(stream, new, unknown)
    results = await replies(stream, 2)

    codes = {id_: status_pb2.Status.FromString(one.status).code for id_, one in results.items()}
    assert codes[1] == grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]
    assert codes[2] == grpc.StatusCode.UNAVAILABLE.value[0]


@pytest.mark.parametrize("xid_is_new", [False, True])
async def test_rejected_request_is_admitted_once(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, xid_is_new: bool
) -> None:
    admitted: list[str] = []
    admit = Starter._admit

    def counting(self: Starter, spec: Any, *others: Any) -> Any:
        admitted.append(spec.xid)
        return admit(self, spec, *others)

    monkeypatch.setattr(Starter, "_admit", counting)
    request = item(1, "stream", action="unknown.reserve")
    request.execute.xid_is_new = xid_is_new
    reply = await call(harness.transactions.ExecuteStream(), request)
    with refused("FAILED_PRECONDITION", "UNKNOWN_PARTICIPANT"):
        await harness.execute(branch(action="unknown.reserve"), xid="unary")

    assert b"UNKNOWN_PARTICIPANT" in reply.status
    assert admitted == ["stream", "unary"]
    assert rejections(harness) == {"UNKNOWN_PARTICIPANT": 2}


async def test_stream_rejects_message_with_more_requests_than_its_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execute_stream, "REQUESTS_MAX", 4)
    stream = harness.transactions.ExecuteStream()
    overload(harness)

    await send(stream, *(item(number, f"new{number}") for number in range(10)))

    assert all(reply.status for reply in (await replies(stream, 10)).values())


async def test_rejected_xid_is_accepted_after_the_overload(harness: Harness) -> None:
    stream = harness.transactions.ExecuteStream()
    overload(harness)
    assert (await call(stream, item(1, "x"))).status
    with refused("RESOURCE_EXHAUSTED", "OVERLOADED"):
        await harness.execute(branch(), xid="x")
    end_overload(harness)
    assert (await call(stream, item(2, "x"))).execute.outcome.state == CONFIRMED


async def test_retry_of_known_xid_is_not_counted_as_rejected(harness: Harness) -> None:
    await harness.execute(branch(), xid="settled")
    overload(harness)
    assert (await harness.execute(branch(), xid="settled")).state == CONFIRMED
    stream = harness.transactions.ExecuteStream()
    await call(stream, item(1, "settled"))
    assert rejections(harness) == {}

    with refused("RESOURCE_EXHAUSTED", "OVERLOADED"):
        await harness.execute(branch(), xid="new")
    assert rejections(harness) == {"OVERLOADED": 1}


async def test_admission_limits_records_in_flight_and_not_transactions(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal_is_open = hold_journal(harness, monkeypatch)
    limit = RuntimeSettings().records_in_flight_max
    stream = harness.transactions.ExecuteStream()
    begins = [initiator_pb2.Begin(xid=f"x{number}", name="test") for number in range(limit + 1)]
    requests = [initiator_pb2.BeginRequest(begin=begin) for begin in begins]
    await send(stream, *(Item(id=id_, begin=request) for id_, request in enumerate(requests)))

    ((id_, rejected),) = (await replies(stream, 1)).items()
    assert id_ == limit
    assert b"The coordinator is overloaded" in rejected.status
    assert harness.coordinator._load.records_in_flight == limit
    journal_is_open.set()
    assert not any(reply.status for reply in (await replies(stream, limit)).values())
    # Those transactions wait for their initiators, without a record in flight.
    assert (await harness.execute(branch(), xid="y")).state == CONFIRMED


@pytest.mark.parametrize("ending", ["Commit", "Rollback"])
async def test_interactive_transaction_continues_during_overload(
    harness: Harness, ending: str
) -> None:
    await harness.begin()
    overload(harness)
    await harness.try_(branch("a"))
    await harness.try_(branch("b"))
    with refused("RESOURCE_EXHAUSTED", "OVERLOADED"):
        await harness.begin("y")
    end = getattr(harness.transactions, ending)
    request = getattr(initiator_pb2, f"{ending}Request")(xid="x", wait_until=1)
    if ending == "Commit":
        request.branch_ids.extend(["a", "b"])
    expected = CONFIRMED if ending == "Commit" else CANCELLED
    assert (await end(request)).outcome.state == expected


@pytest.mark.parametrize("is_overloaded", [True, False])
async def test_rejected_requests_are_released_without_garbage_collection(
    harness: Harness, is_overloaded: bool
) -> None:
    async def reject(xid: str) -> None:
        with pytest.raises(grpc.aio.AioRpcError):
            await harness.execute(branch(action="no.such", payload=b"x" * 250_000), xid=xid)

    if is_overloaded:
        overload(harness)
    await reject("first")
    gc.collect()
    gc.disable()
    tracemalloc.start(1)
    try:
        for number in range(10):
            await reject(f"x{number}")
        # The client has the error a few turns before the last request's handler ends.
        async with asyncio.timeout(SECONDS_MAX):
            await until(lambda: tracemalloc.get_traced_memory()[0] < 250_000, period_s=0)
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.real_time
async def test_unavailable_participant_causes_rejections_only_for_itself(harness: Harness) -> None:
    await harness.register("127.0.0.1:1", "coupon", SHORT_CALL_TIMEOUT_MS)
    branches = [branch(f"b{number}", action="coupon.reserve") for number in range(8)]

    with refused("RESOURCE_EXHAUSTED", "OVERLOADED") as error:
        async with asyncio.timeout(SECONDS_MAX):
            for number in itertools.count():
                request = initiator_pb2.ExecuteRequest(
                    begin=initiator_pb2.Begin(xid=f"x{number}", name="test", timeout_ms=50),
                    branches=branches,
                    wait_until=initiator_pb2.WAIT_UNTIL_DECIDED,
                )
                await harness.transactions.Execute(request)

    assert "coupon.reserve, which is overloaded or down" in error[0].message
    assert (await harness.execute(branch(), xid="y")).state == CONFIRMED


async def test_search_is_rejected_while_too_many_are_running(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Searches would delay transactions, because they share the event loop."""
    monkeypatch.setattr(admin_service, "SEARCH_START_TIMEOUT_S", 0.01)
    journal_is_open, running = asyncio.Event(), asyncio.Semaphore(0)
    journal = harness.coordinator._journal
    find = journal.find

    async def held(*search: Any) -> Any:
        running.release()
        await journal_is_open.wait()
        return await find(*search)

    monkeypatch.setattr(journal, "find", held)
    request = admin_pb2.ListTransactionsRequest()
    searches = [
        asyncio.ensure_future(harness.admin.ListTransactions(request))
        for _ in range(admin_service.SEARCHES_MAX)
    ]
    for _ in searches:
        await running.acquire()
    with refused("RESOURCE_EXHAUSTED", "OVERLOADED"):
        await harness.admin.ListTransactions(request)

    journal_is_open.set()
    await asyncio.gather(*searches)
    await harness.admin.ListTransactions(request)
