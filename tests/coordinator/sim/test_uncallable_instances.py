"""With the default timing, only an instance that no coordinator has ever reached gets no orders."""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
from trypact._shared.protocol.ids import uuid7
from trypact_coordinator.core.errors import ParticipantUnavailable, ShuttingDown
from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Decision, Failure, Spec
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import Endpoint, Instance
from trypact_coordinator.runtime.admission import starter
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import EndpointHandler, LoopbackTransport

from tests.coordinator.sim.one_coordinator import ACTIONS, NOTE, PAY
from tests.support.shared_store import SharedStore
from tests.support.virtual_loop import StandaloneLoop

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]


async def bank(call: Call) -> Answer:
    return Ok()


class Scene:
    """Two coordinators, each with the addresses that it reaches. Instances use the first one."""

    def __init__(self, loop: StandaloneLoop) -> None:
        self._loop = loop
        self._store = SharedStore(lambda: 1_000_000_000 + loop.now_us)
        self.networks: list[dict[str, EndpointHandler]] = [{}, {}]
        self.coordinators: list[Coordinator] = []
        self.heartbeats: dict[str, asyncio.Task[None]] = {}

    async def start(self) -> None:
        for number, network in enumerate(self.networks):
            clock = JournalClock(lambda: self._loop.now_us * 1000)
            journal, transport = MemoryJournal(self._store), LoopbackTransport(network)
            coordinator = Coordinator(
                journal, transport, uuid7(), clock, Policy(), RuntimeSettings()
            )
            await coordinator.start(f"c{number}")
            self.coordinators.append(coordinator)

    async def stop(self) -> None:
        while self.coordinators:
            await self.coordinators.pop().stop(0)

    def open(self, address: str) -> None:
        for network in self.networks:
            network[address] = bank

    async def register(self, address: str, busy_s: float = 0) -> None:
        async def send_heartbeats() -> None:
            await asyncio.sleep(busy_s)
            while True:
                await asyncio.sleep(4.5)
                await self.coordinators[0].registry.renew("bank", address)

        instance = Instance("bank", address, address, ACTIONS, 0)
        await self.coordinators[0].registration.register(instance)
        await self.coordinators[1].registry_exchange.refresh()
        self.heartbeats[address] = asyncio.create_task(send_heartbeats())

    async def deregister(self, address: str) -> None:
        self.heartbeats.pop(address).cancel()
        await self.coordinators[0].registry.deregister("bank", address)

    async def order(self, coordinator: Coordinator, xid: str, timeout_s: int = 60) -> Decision:
        """Return the journal's decision, which is UNKNOWN after a rejection."""
        spec = Spec(xid=xid, name="order", fingerprint=b"f", timeout_ms=timeout_s * 1000)
        with contextlib.suppress(ParticipantUnavailable):
            await coordinator.initiators.execute(spec, (PAY,), WaitUntil.SETTLED)
        return (await coordinator.initiators.decision(xid, False)).decision

    async def orders(self, timeout_s: int = 60) -> list[Decision]:
        """Send one order to each coordinator."""
        numbered = enumerate(self.coordinators)
        return await asyncio.gather(*(self.order(each, str(n), timeout_s) for n, each in numbered))

    async def rejections(self, seconds: int) -> list[int]:
        """Return for each second how many coordinators reject a Try. None may reject a message."""
        counts = [0] * seconds
        for second in range(seconds):
            await asyncio.sleep(1)
            for coordinator in self.coordinators:
                coordinator.registry.check([NOTE])
                try:
                    coordinator.registry.check([PAY])
                except ParticipantUnavailable:
                    counts[second] += 1
        return counts


def run(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    loop = StandaloneLoop(random.Random(1))

    async def main() -> None:
        scene = Scene(loop)
        await scene.start()
        await scenario(scene)
        await scene.stop()

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(main())


@pytest.mark.parametrize(
    ("address", "timeout_s", "wait_s"),
    [("127.0.0.1:1", 60, 6), ("http://localhost", 60, 16), ("bank:1", 60, 16), ("bank:1", 2, 3)],
)
def test_first_orders_are_rejected_without_a_record_when_the_instance_never_responds(
    address: str, timeout_s: int, wait_s: int
) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.register(address)
        async with asyncio.timeout(wait_s):
            assert await scene.orders(timeout_s) == [Decision.UNKNOWN] * 2

    run(scenario)


def test_order_is_rejected_at_once_when_too_many_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.register("bank:1")
        orders = asyncio.gather(*(scene.order(scene.coordinators[0], xid) for xid in "abc"))
        await asyncio.sleep(1)
        scene.open("bank:1")
        assert Counter(await orders) == {Decision.CONFIRM: 2, Decision.UNKNOWN: 1}

    monkeypatch.setattr(starter, "WAITING_STARTS_MAX", 2)
    run(scenario)


def test_waiting_order_ends_when_its_coordinator_stops() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.register("bank:1")
        order = asyncio.create_task(scene.order(scene.coordinators[0], "a"))
        await asyncio.sleep(1)
        await scene.stop()
        with pytest.raises(ShuttingDown):
            await order

    run(scenario)


@pytest.mark.parametrize("repair", ["network", "another instance"])
def test_tries_are_rejected_until_the_repair_even_after_a_restart(repair: str) -> None:
    address = "127.0.0.1:7100"

    async def scenario(scene: Scene) -> None:
        await scene.register(address)
        assert (await scene.rejections(10))[7:] == [2, 2, 2]
        await scene.stop()
        await scene.start()
        assert (await scene.rejections(5))[2:] == [2, 2, 2]
        with pytest.raises(
            ParticipantUnavailable, match="cannot call 'bank' at the loopback address"
        ):
            scene.coordinators[1].registry.check([PAY])

        scene.open(address if repair == "network" else "new:1")
        if repair == "another instance":
            await scene.register("new:1")
        assert not any(await scene.rejections(20))

    run(scenario)


@pytest.mark.parametrize("reaching", [0, 1])
def test_no_try_is_rejected_when_only_one_coordinator_reaches_the_instance(reaching: int) -> None:
    async def scenario(scene: Scene) -> None:
        scene.networks[reaching]["bank:1"] = bank
        await scene.register("bank:1")
        assert await scene.order(scene.coordinators[reaching], "a") is Decision.CONFIRM
        assert not any(await scene.rejections(20))

    run(scenario)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("address", "closed_s", "busy_s"),
    [("localhost:1", 4, 0), ("localhost:1", 10, 6), ("bank:1", 12, 0), ("http://localhost", 12, 0)],
)
def test_no_try_is_rejected_during_a_slow_start(address: str, closed_s: int, busy_s: int) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.register(address, busy_s)
        orders = asyncio.create_task(scene.orders())
        assert not any(await scene.rejections(closed_s))
        scene.open(address)
        assert not any(await scene.rejections(10))
        assert await orders == [Decision.CONFIRM] * 2

    run(scenario)


def test_tries_stay_rejected_when_the_successor_has_the_same_fault() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.register("localhost:1")
        await scene.rejections(10)
        await scene.deregister("localhost:1")
        await scene.register("localhost:2")
        assert await scene.rejections(20) == [2] * 20

    run(scenario)


def test_successor_has_until_its_predecessor_lapses() -> None:
    async def scenario(scene: Scene) -> None:
        scene.open("old:1")
        await scene.register("old:1")
        await scene.deregister("old:1")
        await scene.register("localhost:1")
        orders = asyncio.create_task(scene.orders())
        assert not any(await scene.rejections(13))
        assert (await scene.rejections(4))[2:] == [2, 2]
        assert await orders == [Decision.UNKNOWN] * 2

    run(scenario)


def test_no_try_is_rejected_when_only_the_pings_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ping(_: object, endpoint: Endpoint, timeout_ms: int) -> Unknown:
        return Unknown("a gateway drops unsigned requests", Failure.UNREACHABLE)

    async def scenario(scene: Scene) -> None:
        scene.open("bank:1")
        await scene.register("bank:1")
        assert not any(await scene.rejections(20))

    monkeypatch.setattr(LoopbackTransport, "ping", ping)
    run(scenario)
