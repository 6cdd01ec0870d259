"""Stopping a participant while the coordinator has an open call stream."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import trypact
from trypact import tcc
from trypact._participant.grpc.server import ParticipantServer

from tests.support.waiting import SECONDS_MAX
from tests.support.world import World, freeze

# Longer than the test's timeout, so that waiting for the whole grace period fails the test.
GRACE_S = 60.0


@pytest.fixture
async def world(tmp_path: Path) -> World:
    """A world without a running participant."""
    return World(tmp_path)


async def start_server(world: World) -> ParticipantServer:
    await world.start()
    server = world.bank.participant.serve(coordinator=world.endpoint, grace=GRACE_S)
    await server.start()
    await server.wait_registered()
    return server


async def test_idle_participant_stops_immediately_with_open_stream(world: World) -> None:
    server = await start_server(world)
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        await client.execute("order", [tcc("bank.freeze", freeze(30))])
        async with asyncio.timeout(GRACE_S / 2):
            await server.stop()

    await world.stop()


async def test_order_waits_for_the_successor_when_the_last_instance_has_stopped(
    world: World,
) -> None:
    server = await start_server(world)
    await server.stop()
    branches = [tcc("bank.freeze", freeze(30))]
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        await client.execute("order", branches, xid="17", wait_until="begun")
        async with world.bank.participant.serve(coordinator=world.endpoint):
            assert (await client.execute("order", branches, xid="17")).confirmed

    await world.stop()


async def test_participant_stop_answers_running_call_of_stream(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = await start_server(world)
    bank = world.bank
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        branches = [tcc("bank.freeze", freeze(30, hold=True))]
        executed = asyncio.create_task(client.execute("order", branches, xid="17"))
        await asyncio.to_thread(bank.holding.wait, SECONDS_MAX)
        # The handler ends only after the stream has started to drain.
        servicer: Any = server._servicer
        drain = servicer.drain

        def drain_and_release() -> None:
            drain()
            bank.release.set()

        monkeypatch.setattr(servicer, "drain", drain_and_release)
        async with asyncio.timeout(SECONDS_MAX):
            await server.stop()

        # The transaction can only be confirmed if the Try was answered.
        assert (await client.wait("17", "decided")).confirmed
        executed.cancel()
        await asyncio.gather(executed, return_exceptions=True)
    await world.stop()
