"""ExecuteStream of the async client."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, cast

import grpc
import pytest
import pytest_asyncio
import trypact
from trypact._client import routes
from trypact._client.execute_stream import PATH, ExecuteStream
from trypact._client.rpc import RpcFailure
from trypact.v1 import initiator_pb2

from tests.sdk.client.scripted_coordinator import (
    Batches,
    ScriptedCoordinator,
    confirmed,
    replies_to,
    stream_handler,
)
from tests.support.waiting import SECONDS_MAX


@pytest_asyncio.fixture
async def batches() -> AsyncIterator[tuple[Batches, trypact.Client]]:
    served = Batches()
    async with (
        ScriptedCoordinator(ExecuteStream=served.handler) as coordinator,
        trypact.Client(coordinator.endpoint, request_timeout=SECONDS_MAX) as client,
    ):
        yield served, client


Served = tuple[Batches, trypact.Client]
BRANCHES = [trypact.tcc("inventory.reserve")]


async def test_execute_stream_sends_ready_requests_in_one_batch(batches: Served) -> None:
    served, client = batches
    await client.execute("warm.up", BRANCHES)

    outcomes = await asyncio.gather(
        *(client.execute("order.submit", BRANCHES, xid=f"x{number}") for number in range(100))
    )

    assert [outcome.xid for outcome in outcomes] == [f"x{number}" for number in range(100)]
    assert served.streams == 1
    assert served.sizes[1:] == [100]


async def test_execute_stream_limits_batches_by_count_and_bytes(batches: Served) -> None:
    served, client = batches
    await client.execute("warm.up", BRANCHES)
    large = [trypact.tcc("inventory.reserve", b"x" * 200_000)]

    await asyncio.gather(*(client.execute("many", BRANCHES) for _ in range(300)))
    await asyncio.gather(*(client.execute("large", large) for _ in range(10)))

    assert served.sizes[1:] == [256, 44, 5, 5]


@pytest.mark.parametrize(
    "status", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED]
)
async def test_execute_stream_is_reopened_and_requests_retried(
    batches: Served, status: grpc.StatusCode
) -> None:
    served, client = batches
    served.break_next = True
    served.break_with = status

    outcome = await client.execute("order.submit", BRANCHES, xid="x")

    assert outcome.xid == "x"
    assert served.streams == 2


async def test_execute_stream_is_not_broken_by_an_oversized_request(batches: Served) -> None:
    served, client = batches
    large = [trypact.tcc("inventory.reserve", b"x" * 200_000, id=f"b{n}") for n in range(25)]

    outcome, refused = await asyncio.gather(
        client.execute("order.submit", BRANCHES, xid="x"),
        client.execute("order.submit", large),
        return_exceptions=True,
    )

    assert isinstance(outcome, trypact.Outcome)
    # It is sent as a unary call, which this coordinator does not implement.
    assert isinstance(refused, trypact.OutcomeUnknown)
    assert served.streams == 1


async def test_execute_stream_cancelled_caller_does_not_affect_others(batches: Served) -> None:
    _, client = batches
    cancelled = asyncio.create_task(client.execute("order.submit", BRANCHES, xid="gone"))
    await asyncio.sleep(0)
    cancelled.cancel()

    assert (await client.execute("order.submit", BRANCHES, xid="stays")).xid == "stays"
    with pytest.raises(asyncio.CancelledError):
        await cancelled


async def test_client_closes_the_stream_of_a_draining_coordinator_after_its_replies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(routes, "RECONNECT_INTERVAL_S", 0.0)
    closed, released = asyncio.Event(), asyncio.Event()

    async def serve(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        first = await anext(requests)
        if not closed.is_set():
            yield initiator_pb2.ExecuteStreamResponse(draining=True)
            assert [request async for request in requests] == []
            closed.set()
            await released.wait()
        yield replies_to(first)

    async with (
        ScriptedCoordinator(ExecuteStream=stream_handler(serve)) as coordinator,
        trypact.Client(coordinator.endpoint, request_timeout=SECONDS_MAX) as client,
    ):
        waiting = asyncio.create_task(client.execute("order", BRANCHES, xid="waiting"))
        await closed.wait()
        assert (await client.execute("order", BRANCHES, xid="new")).xid == "new"
        assert not waiting.done()

        released.set()
        assert (await waiting).xid == "waiting"


async def no_events() -> None:
    """Replace the processing of gRPC's events."""


async def test_execute_stream_requests_have_individual_deadlines() -> None:
    async def silent(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for _ in requests:
            pass
        yield b""

    handler = grpc.stream_stream_rpc_method_handler(silent)
    async with (
        ScriptedCoordinator(ExecuteStream=handler) as coordinator,
        grpc.aio.insecure_channel(coordinator.endpoint) as channel,
    ):
        method = cast("Callable[[], Any]", channel.stream_stream(PATH, None, None))
        stream = ExecuteStream(method, on_end=lambda failure: None, process_events=no_events)
        request = initiator_pb2.ExecuteRequest()
        last, second, first = (stream.send(request, seconds) for seconds in (60.0, 0.02, 0.001))

        late = RpcFailure("DEADLINE_EXCEEDED", "no reply within the timeout")
        assert [await second, await first] == [late, late]
        assert not last.done()

        await stream.close()
        assert await last == RpcFailure(
            "CANCELLED", "this client was closed before the response arrived"
        )


async def test_execute_stream_closed_before_its_first_step_fails_requests(batches: Served) -> None:
    _, client = batches
    request = asyncio.create_task(client.execute("order.submit", BRANCHES))
    await asyncio.sleep(0)
    await client.close()

    with pytest.raises(trypact.OutcomeUnknown, match="this client was closed"):
        async with asyncio.timeout(SECONDS_MAX):
            await request


async def test_execute_stream_ends_after_an_unreadable_batch() -> None:
    async def garbled(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for _ in requests:
            yield b"\xff"

    handler = grpc.stream_stream_rpc_method_handler(garbled)
    async with (
        ScriptedCoordinator(ExecuteStream=handler) as coordinator,
        trypact.Client(coordinator.endpoint) as client,
    ):
        with pytest.raises(trypact.OutcomeUnknown, match="DATA_LOSS"):
            await client.execute("order.submit", BRANCHES)


async def test_execute_stream_carries_interactive_requests(batches: Served) -> None:
    served, client = batches

    async def order(number: int) -> trypact.Outcome:
        async with client.transaction("order.submit", xid=f"x{number}") as tx:
            await asyncio.gather(*(tx.try_("inventory.reserve") for _ in range(2)))
        return tx.outcome

    ended = await asyncio.gather(*map(order, range(3)), client.execute("order.submit", BRANCHES))

    assert all(outcome.confirmed for outcome in ended)
    assert served.streams == 1
    # The first requests of all transactions, then three commits.
    assert served.sizes == [7, 3]


async def test_execute_stream_retries_try_after_a_broken_stream(
    batches: Served,
) -> None:
    served, client = batches
    served.break_next = True

    async with client.transaction("order.submit") as tx:
        await tx.try_("inventory.reserve")

    assert tx.outcome.confirmed
    assert served.streams == 2
    assert served.sizes == [1, 1, 1]


async def test_request_is_retried_when_the_coordinator_cancels_it() -> None:
    """A coordinator cancels the calls that are in flight at the end of its grace period."""
    failures = 2

    async def get(request: initiator_pb2.GetRequest, context: Any) -> initiator_pb2.GetResponse:
        nonlocal failures
        if failures:
            failures -= 1
            await context.abort(grpc.StatusCode.CANCELLED)
        outcome = confirmed(initiator_pb2.ExecuteRequest(begin={"xid": request.xid})).outcome
        return initiator_pb2.GetResponse(outcome=outcome)

    handler = grpc.unary_unary_rpc_method_handler(
        get, initiator_pb2.GetRequest.FromString, initiator_pb2.GetResponse.SerializeToString
    )
    async with ScriptedCoordinator(Get=handler) as coordinator:
        async with trypact.Client(coordinator.endpoint) as client:
            assert (await client.get("17")).confirmed
        failures = 2
        with trypact.SyncClient(coordinator.endpoint) as sync_client:
            assert (await asyncio.to_thread(sync_client.get, "17")).confirmed
