"""Processes with one instance name, at one coordinator and at two."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from trypact._enums import Kind
from trypact._participant.registration import Registration, registration_request

from tests.support.harness import Harness, run_harness
from tests.support.scripted_participant import ScriptedParticipant
from tests.support.shared_store import SharedStore

pytestmark = pytest.mark.long


class Process:
    """The registration of a process, whose heartbeats the test triggers."""

    def __init__(self, coordinator: Harness, endpoint: str) -> None:
        self._pauses: asyncio.Queue[float] = asyncio.Queue()
        self._heartbeats = asyncio.Semaphore(0)
        request = registration_request("stock", "one", endpoint, {"reserve": (Kind.TCC,)})
        self.registration = Registration(coordinator.server.address, request, self._sleep)

    async def _sleep(self, seconds: float) -> None:
        self._pauses.put_nowait(seconds)
        await self._heartbeats.acquire()

    async def start(self) -> None:
        self.registration.start()
        await self._until_pause()

    async def send_heartbeat(self) -> None:
        self._heartbeats.release()
        await self._until_pause()

    async def _until_pause(self) -> None:
        # A shorter pause is the back-off after an error.
        while await self._pauses.get() < 3.5:
            self._heartbeats.release()


class Coordinators:
    """Two coordinators of one journal, or the same one twice."""

    def __init__(self, first: Harness, second: Harness, stack: AsyncExitStack) -> None:
        self.first, self.second, self._stack = first, second, stack

    async def start(self, coordinator: Harness, endpoint: str) -> Process:
        process = Process(coordinator, endpoint)
        self._stack.push_async_callback(process.registration.stop)
        await process.start()
        return process

    async def server(self) -> ScriptedParticipant:
        return await self._stack.enter_async_context(ScriptedParticipant())

    async def live(self) -> dict[str, str]:
        """Return the endpoints of the live instances, after both coordinators agree on them."""
        views = []
        for harness in (self.first, self.second):
            await harness.coordinator.registry_exchange.refresh()
            (view,) = harness.coordinator.registry.overview()
            views.append(
                {i.instance: i.endpoint for i in view.instances if i.instance in view.live}
            )
        assert views[0] == views[1]
        return views[0]


@pytest.fixture(params=["one coordinator", "two coordinators"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[Coordinators]:
    store = SharedStore()
    async with AsyncExitStack() as stack:
        first = second = await stack.enter_async_context(run_harness(store, registers=False))
        if request.param == "two coordinators":
            other = run_harness(store, registers=False, name="second")
            second = await stack.enter_async_context(other)
        yield Coordinators(first, second, stack)


@pytest.mark.one_case
@pytest.mark.parametrize("shares_endpoint", [False, True])
@pytest.mark.parametrize("stopping", [0, 1])
async def test_process_stays_live_when_another_one_with_its_name_stops(
    pair: Coordinators, stopping: int, shares_endpoint: bool, caplog: pytest.LogCaptureFixture
) -> None:
    endpoints = [(await pair.server()).endpoint for _ in range(2)]
    if shares_endpoint:
        endpoints[1] = endpoints[0]
    processes = [
        await pair.start(pair.first, endpoints[0]),
        await pair.start(pair.second, endpoints[1]),
    ]
    for process in processes * 2:
        await pair.live()
        await process.send_heartbeat()
    assert sorted((await pair.live()).values()) == sorted(endpoints)
    assert caplog.text.count("has the instance name 'one' too") == 1

    await processes.pop(stopping).registration.stop()

    assert await pair.live() == {processes[0].registration.instance: endpoints[1 - stopping]}


async def test_restarted_process_replaces_its_predecessor_at_once(pair: Coordinators) -> None:
    crashed, restarted = await pair.server(), await pair.server()
    await pair.start(pair.first, crashed.endpoint)
    await pair.live()
    await crashed.die()

    await pair.start(pair.second, restarted.endpoint)

    assert await pair.live() == {"one": restarted.endpoint}


async def test_late_deregistration_does_not_affect_the_successor(pair: Coordinators) -> None:
    endpoint = (await pair.server()).endpoint
    predecessor = await pair.start(pair.first, endpoint)
    await pair.start(pair.second, endpoint)

    await predecessor.registration.stop()

    assert await pair.live() == {"one": endpoint}
