"""A participant with async handlers and a real coordinator."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy.ext.asyncio import AsyncConnection
from trypact import errors, tcc
from trypact._participant.grpc.server import ParticipantServer

from tests.sdk.till import Till
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    world = World(tmp_path)
    await world.start()
    yield world
    await world.stop()


@pytest.fixture
async def till(tmp_path: Path) -> AsyncIterator[Till]:
    till = Till(tmp_path)
    await till.create()
    yield till
    await till.engine.dispose()


async def start_server(till: Till, world: World, grace: float) -> ParticipantServer:
    server = till.participant.serve(coordinator=world.endpoint, grace=grace)
    await server.start()
    await server.wait_registered()
    return server


@pytest.fixture
async def server(till: Till, world: World) -> AsyncIterator[ParticipantServer]:
    server = await start_server(till, world, 0.1)
    yield server
    till.release.set()
    await server.stop()


@pytest.mark.usefixtures("server")
async def test_async_handlers_serve_try_confirm_and_cancel(
    till: Till, client: trypact.Client
) -> None:
    outcome = await client.execute("order", [tcc("till.take", {})], xid="17")
    assert outcome.result("take") == {"held": 30}
    assert await till.account() == (70, 0)
    with pytest.raises(trypact.TransactionCancelled, match="no money"):
        await client.execute(
            "order",
            [tcc("till.take", {}), tcc("till.take", {"refuse": "no money"})],
            wait_until="settled",
        )
    assert await till.account() == (70, 0)
    assert till.contexts[0] == ("17", "take", "till.take", "try")


@pytest.mark.usefixtures("server")
async def test_async_handler_pending_try_is_completed(till: Till, client: trypact.Client) -> None:
    async def take(connection: AsyncConnection) -> dict[str, int]:
        await till.move(connection, -30, 30)
        return {"held": 30}

    completer = till.participant.completer(client)
    executed = asyncio.create_task(
        client.execute("order", [tcc("till.take", {"pending": True})], xid="17")
    )
    while True:
        try:
            await completer.run("17", "take", "try", take)
            break
        except errors.CompletionTooEarly:
            await asyncio.sleep(0)

    assert (await executed).result("take") == {"held": 30}
    assert await till.account() == (70, 0)
    with pytest.raises(TypeError, match="AsyncSqlAlchemyFence is async, but the SyncClient is not"):
        till.participant.completer(trypact.SyncClient("127.0.0.1:1"))


async def test_participant_stop_waits_for_async_handler(
    till: Till, world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = await start_server(till, world, grace=60.0)
    servicer: Any = server._servicer
    drain = servicer.drain

    def drain_and_release() -> None:
        drain()
        till.release.set()

    monkeypatch.setattr(servicer, "drain", drain_and_release)
    executed = asyncio.create_task(
        client.execute("order", [tcc("till.take", {"hold": True})], xid="17", wait_until="decided")
    )
    await till.inside.wait()
    async with asyncio.timeout(SECONDS_MAX):
        await server.stop()

    # The transaction can only be confirmed if the Try was answered.
    assert (await executed).confirmed
    assert till.cancelled == 0
    assert await till.account() == (70, 30)


async def test_participant_stop_cancels_async_handler_after_grace(
    till: Till, world: World, client: trypact.Client, caplog: pytest.LogCaptureFixture
) -> None:
    server = await start_server(till, world, grace=0.05)
    executed = asyncio.create_task(
        client.execute("order", [tcc("till.take", {"hold": True})], xid="17")
    )
    await till.inside.wait()
    async with asyncio.timeout(SECONDS_MAX):
        await server.stop()

    assert till.cancelled == 1
    assert await till.account() == (100, 0)
    assert "till is stopping: cancelling 1 handlers" in caplog.text
    till.release.set()
    again = await start_server(till, world, grace=0.1)
    assert (await executed).confirmed
    await again.stop()
    assert await till.account() == (70, 0)


async def test_async_handler_continues_when_coordinator_disconnects(
    till: Till, world: World, server: ParticipantServer
) -> None:
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        executed = asyncio.create_task(
            client.execute("order", [tcc("till.take", {"hold": True})], xid="17")
        )
        await till.inside.wait()
        await world.stop()
        till.release.set()
        await world.start()
        await asyncio.gather(executed, return_exceptions=True)
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        assert (await client.wait("17")).confirmed
    assert till.cancelled == 0
    assert len(till.contexts) == 1, "the Try ran more than once"
