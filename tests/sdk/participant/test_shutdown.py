"""Stopping a participant while the coordinator has an open call stream."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import trypact
from trypact import tcc
from trypact._participant import registration
from trypact._participant.grpc.server import ParticipantServer
from trypact._shared.protocol import limits
from trypact._web.service import Service
from trypact.fence import sqlite_engine

from tests.support.waiting import SECONDS_MAX, until
from tests.support.world import Bank, Freeze, World, freeze
from tests.timeouts import LONG_MS, LONG_S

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


async def test_stopping_service_finishes_the_open_branches_of_all_its_participants(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DEREGISTRATION_WAIT_MS_MAX", LONG_MS)
    monkeypatch.setattr(registration, "DEREGISTER_TIMEOUT_S", LONG_S)
    await world.start()
    assert world.coordinator is not None
    affinity, old = world.coordinator.coordinator.affinity, world.bank
    new = Bank(sqlite_engine(tmp_path / "new.db"))
    vault = trypact.Participant("vault", fence=old.fence)
    vault.saga("pay")(Freeze(old))
    service = Service(coordinator=world.endpoint)
    service.participants += [old.participant, vault]
    serving = AsyncExitStack()
    await serving.enter_async_context(service.serving())

    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        async with client.transaction("order") as tx:
            await tx.try_("bank.freeze", freeze(30))
            await tx.try_("vault.pay", freeze(5), kind="saga")
            successor = new.participant.serve(coordinator=world.endpoint)
            await successor.start()
            await successor.wait_registered()
            stopping = asyncio.create_task(serving.aclose())
            await until(lambda: len(affinity.leaving) == 2)
        await stopping
        await successor.stop()

    assert [operation for operation, _ in old.calls] == ["try", "try", "confirm"]
    assert new.calls == []
    new.engine.dispose()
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
