"""Clients and participants with the addresses of several coordinators."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trypact
from trypact import tcc
from trypact._client import routes, rpc
from trypact._enums import Kind
from trypact._participant.registration import Registration, registration_request
from trypact._shared.protocol import channels

from tests.support.servers.process import free_address
from tests.support.servers.proxy import Proxy
from tests.support.waiting import SECONDS_MAX
from tests.support.world import World, freeze


class MovingCoordinator(World):
    """A coordinator that can be restarted at its second address."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.addresses = [free_address() for _ in range(2)]
        self.settings["listen"] = self.addresses[0]

    async def move(self) -> None:
        await self.stop()
        self.settings["listen"] = self.addresses[1]
        await self.start()


@pytest.fixture
async def moving(tmp_path: Path) -> AsyncIterator[MovingCoordinator]:
    """A running coordinator with the bank, which is registered with both addresses."""
    moving = MovingCoordinator(tmp_path)
    await moving.start()
    addresses = ",".join(moving.addresses)
    async with moving.bank.participant.serve(coordinator=addresses, grace=0.1) as server:
        await server.wait_registered()
        yield moving
        moving.bank.release.set()
    await moving.stop()
    moving.bank.engine.dispose()


async def test_client_receives_the_outcome_from_the_next_coordinator(
    moving: MovingCoordinator,
) -> None:
    async with trypact.Client(",".join(moving.addresses), request_timeout=SECONDS_MAX) as client:
        executing = asyncio.create_task(
            client.execute("order", [tcc("bank.freeze", freeze(30, hold=True))], xid="17")
        )
        await moving.bank.until(lambda: bool(moving.bank.calls))
        await moving.move()
        moving.bank.release.set()

        assert (await executing).confirmed
        assert (await client.execute("order", [tcc("bank.freeze", freeze(1))])).confirmed
    assert moving.bank.account == (69, 0)


async def test_sync_client_uses_the_next_coordinator(moving: MovingCoordinator) -> None:
    branches = [tcc("bank.freeze", freeze(30))]
    with trypact.SyncClient(",".join(moving.addresses), request_timeout=SECONDS_MAX) as client:
        first = await asyncio.to_thread(client.execute, "order", branches, xid="17")
        await moving.move()

        assert await asyncio.to_thread(client.execute, "order", branches, xid="17") == first
    assert moving.bank.account == (70, 0)


async def test_clients_close_connections_that_they_have_left(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each request uses a new connection.
    monkeypatch.setattr(routes, "LIFETIME_S", 0.0)
    monkeypatch.setattr(routes, "RECONNECT_INTERVAL_S", 0.0)
    with trypact.SyncClient(world.endpoint) as sync_client:
        async with trypact.Client(world.endpoint) as client:
            for _ in range(3):
                await client.ping()
                await asyncio.to_thread(sync_client.ping)
            (connections,) = client._connections.values()
            assert len(connections._connections) == len(sync_client._connections) == 1


async def test_participant_sends_heartbeats_to_the_next_coordinator(
    moving: MovingCoordinator,
) -> None:
    pauses: asyncio.Queue[float] = asyncio.Queue()
    heartbeat = asyncio.Semaphore(0)

    async def sleep(seconds: float) -> None:
        pauses.put_nowait(seconds)
        await heartbeat.acquire()

    request = registration_request("stock", "one", "127.0.0.1:1", {"ship": (Kind.MESSAGE,)})
    registration = Registration(",".join(moving.addresses), request, sleep)
    registration.start()
    await pauses.get()
    await moving.move()
    heartbeat.release()

    # The interval of heartbeats. The back-off after a failure would be shorter.
    assert await pauses.get() >= 4.0
    await registration.stop()


@pytest.mark.real_time
async def test_client_repeats_a_request_if_its_coordinator_does_not_respond(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    fast = {"grpc.keepalive_time_ms": 100, "grpc.http2.ping_timeout_ms": 100}
    monkeypatch.setattr(channels, "DEFAULT_OPTIONS", (*channels.DEFAULT_OPTIONS, *fast.items()))
    async with Proxy(int(world.endpoint.rpartition(":")[2])) as proxy:
        addresses = f"127.0.0.1:{proxy.port},{world.endpoint}"
        async with trypact.Client(addresses) as client:
            client._own_rpc_client = rpc.RpcClient(addresses, 5.0, random=lambda: 0.5)
            await client.execute("order", [tcc("bank.freeze", freeze(1))])
            proxy.is_silent = True

            await client.execute("order", [tcc("bank.freeze", freeze(1))])
    assert world.bank.account == (98, 0)
