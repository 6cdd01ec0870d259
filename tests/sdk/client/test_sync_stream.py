"""The ExecuteStream that the threads of a SyncClient share."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from google.rpc import error_details_pb2, status_pb2
from trypact._client import sync_connection
from trypact.contrib.services import using_token_file
from trypact.errors import HeldElsewhere
from trypact.v1 import initiator_pb2

from tests.sdk.client.scripted_coordinator import (
    Batches,
    ScriptedCoordinator,
    confirmed,
    replies_to,
    stream_handler,
)
from tests.support.repository import ROOT
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World
from tests.timeouts import LONG_S


@pytest.fixture(autouse=True)
def lasting_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_connection, "STREAM_IDLE_S", LONG_S)


@asynccontextmanager
async def busy_client(serve: Callable[..., Any]) -> AsyncIterator[trypact.SyncClient]:
    """Yield a client whose first request, a unary call, stays in flight."""
    arrived = asyncio.Event()

    async def unary(request: initiator_pb2.ExecuteRequest, context: Any) -> bytes:
        if request.begin.xid == "first":
            arrived.set()
            await asyncio.Event().wait()
        request.begin.xid += " as a unary call"
        return confirmed(request).SerializeToString()

    handler = grpc.unary_unary_rpc_method_handler(unary, initiator_pb2.ExecuteRequest.FromString)
    async with ScriptedCoordinator(Execute=handler, ExecuteStream=stream_handler(serve)) as server:
        with trypact.SyncClient(server.endpoint, request_timeout=SECONDS_MAX) as client:
            first = asyncio.create_task(execute(client, "first"))
            await arrived.wait()
            yield client
        with pytest.raises(trypact.OutcomeUnknown, match="this client was closed"):
            await first


async def execute(client: trypact.SyncClient, xid: str) -> str:
    branches = [trypact.tcc("stock.reserve")]
    return (await asyncio.to_thread(client.execute, "order", branches, xid=xid)).xid


async def test_threads_share_a_stream_and_receive_their_own_replies() -> None:
    xids = ["a", "b", "c"]

    async def serve(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        received = initiator_pb2.ExecuteStreamRequest()
        while len(received.items) < len(xids):
            received.MergeFrom(await anext(requests))
        yield replies_to(received)

    async with busy_client(serve) as client:
        assert await asyncio.gather(*(execute(client, xid) for xid in xids)) == xids


async def test_request_is_retried_when_its_stream_breaks() -> None:
    served = Batches()
    served.break_next = True
    served.break_with = grpc.StatusCode.RESOURCE_EXHAUSTED

    async with busy_client(served.serve) as client:
        assert await execute(client, "a") == "a"

    assert served.streams == 2


async def test_request_becomes_a_unary_call_when_another_coordinator_holds_its_xid() -> None:
    # A status without retries, because a retry on a new connection would be a unary call too.
    status = status_pb2.Status(code=grpc.StatusCode.ABORTED.value[0])
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason=HeldElsewhere.code))

    async def serve(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        async for request in requests:
            response = replies_to(request)
            response.items[0].status = status.SerializeToString()
            yield response

    async with busy_client(serve) as client:
        assert await execute(client, "a") == "a as a unary call"


async def test_request_has_the_token_of_its_own_context(tmp_path: Path) -> None:
    tokens = []

    async def serve(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        async for request in requests:
            tokens.append(dict(context.invocation_metadata())["authorization"])
            yield replies_to(request)

    async with busy_client(serve) as client:
        for name in ("shop", "bank", "shop"):
            (tmp_path / name).write_text(name)
            with using_token_file(tmp_path / name):
                await execute(client, "a")

    assert tokens == ["Bearer shop", "Bearer bank", "Bearer shop"]


async def test_stream_of_a_draining_coordinator_ends_after_its_replies() -> None:
    async def serve(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        first = await anext(requests)
        yield initiator_pb2.ExecuteStreamResponse(draining=True)
        assert [request async for request in requests] == []
        yield replies_to(first)

    async with busy_client(serve) as client:
        assert await execute(client, "a") == "a"


async def test_stream_ends_when_it_is_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_connection, "STREAM_IDLE_S", 0.01)
    ended = asyncio.Semaphore(0)

    async def serve(requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        async for request in requests:
            yield replies_to(request)
        ended.release()

    async with busy_client(serve) as client, asyncio.timeout(SECONDS_MAX):
        for _ in range(2):
            await execute(client, "a")
            await ended.acquire()


async def test_request_without_a_reply_ends_at_its_timeout_or_with_its_client() -> None:
    arrived = asyncio.Event()

    async def serve(requests: AsyncIterator[Any], context: Any) -> None:
        async for _ in requests:
            arrived.set()

    async with busy_client(serve) as client:
        waiting = asyncio.create_task(execute(client, "a"))
        await arrived.wait()
        client._own_rpc_client.request_timeout = 0.01
        with pytest.raises(trypact.OutcomeUnknown, match="no reply within the timeout"):
            await execute(client, "b")
        assert not waiting.done()

    with pytest.raises(trypact.OutcomeUnknown, match="this client was closed"):
        await waiting


@pytest.mark.one_case
@pytest.mark.processes
@pytest.mark.parametrize("situation", ["blocked_loop", "preloaded", "forking", "gevent", "at_exit"])
async def test_process_places_orders_and_exits_with_an_open_stream(
    world: World, situation: str
) -> None:
    command = [sys.executable, "-m", "tests.sdk.client.streaming_worker", world.endpoint, situation]

    done = await asyncio.to_thread(
        subprocess.run, command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX
    )

    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert world.bank.account == (98, 0)
