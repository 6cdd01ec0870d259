"""Deploys of a participant under load, on virtual time and with default timing."""

import asyncio
import contextlib
import itertools
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from trypact.protocol.ids import uuid7
from trypact.testing.virtual_loop import VirtualLoop
from trypact_coordinator.core.errors import HeldElsewhere
from trypact_coordinator.core.events import Answer, Ok
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Kind,
    Operation,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.participants.registry_exchange import NOT_REGISTERED
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.server.explain.explanation import explain
from trypact_coordinator.transport.loopback import EndpointHandler, LoopbackTransport

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]
on_one_and_three = pytest.mark.parametrize("coordinators", [1, 3])

# The branches that both releases serve, and those of only one. `bank.book` changes its kind.
BRANCHES = {
    name: [
        BranchSpec("b", Kind.TCC, f"bank.{name}"),
        BranchSpec("b", Kind.MESSAGE, "", topic=name),
        *(BranchSpec("b", kind, "bank.book") for kind in kinds),
    ]
    for name, kinds in {"both": [], "old": [Kind.TCC], "new": [Kind.SAGA]}.items()
}
EFFECTS = {
    Kind.TCC: {Operation.TRY, Operation.CONFIRM},
    Kind.SAGA: {Operation.TRY},
    Kind.MESSAGE: {Operation.DELIVER},
}
# All coordinators have noticed a crash after this time.
LAPSE_S = 26


def instance_of(name: str) -> Instance:
    """Return the registration of an instance such as "old-1"."""
    branches = BRANCHES["both"] + BRANCHES[name.partition("-")[0]]
    actions = tuple(
        (b.action.removeprefix("bank.") or f"on_{b.topic}", (b.kind,)) for b in branches
    )
    topics = tuple((b.topic, f"on_{b.topic}") for b in branches if b.topic)
    return Instance("bank", name, name, actions, 0, topics=topics)


class Order(NamedTuple):
    """A transaction with one branch, and whether a coordinator has accepted it."""

    xid: str
    branch: BranchSpec
    is_accepted: bool


class Site:
    """Coordinators of one journal, and the instances of one participant."""

    def __init__(self, loop: VirtualLoop, *, shared: bool) -> None:
        self._loop = loop
        self._store = MemoryStore(lambda: 1_000_000_000 + loop.now_us, shared=shared)
        self._endpoints: dict[str, EndpointHandler] = {}
        self._heartbeats: dict[str, asyncio.Task[None]] = {}
        self._numbers = itertools.count()
        self._random = random.Random(1)
        self.coordinators: list[Coordinator] = []
        self.orders: list[Order] = []
        self.effects: dict[str, set[Operation]] = defaultdict(set)
        self.misrouted: list[Call] = []

    async def start_coordinators(self, count: int) -> None:
        """Stop all coordinators, and start new ones."""
        while self.coordinators:
            await self.coordinators.pop().stop(0)
        for number in range(count):
            coordinator = Coordinator(
                MemoryJournal(self._store),
                LoopbackTransport(self._endpoints),
                uuid7(),
                JournalClock(lambda: self._loop.now_us * 1000),
                Policy(),
                RuntimeSettings(),
            )
            await coordinator.start(f"c{number}")
            self.coordinators.append(coordinator)

    async def start(self, name: str, row: Instance | None = None) -> None:
        instance = row or instance_of(name)
        coordinator = self.coordinators[len(self._heartbeats) % len(self.coordinators)]

        async def answer(call: Call) -> Answer:
            if (call.branch.action.partition(".")[2], (call.branch.kind,)) not in instance.actions:
                self.misrouted.append(call)
            await asyncio.sleep(0.2)
            if name not in self._endpoints:
                raise ConnectionResetError
            self.effects[call.xid].add(call.operation)
            return Ok()

        async def send_heartbeats() -> None:
            while True:
                await coordinator.registry.renew("bank", name)
                await asyncio.sleep(5)

        self._endpoints[name] = answer
        await coordinator.registration.register(instance)
        self._heartbeats[name] = asyncio.create_task(send_heartbeats())
        await asyncio.sleep(3)

    async def crash(self, name: str) -> None:
        self._heartbeats[name].cancel()
        del self._endpoints[name]

    async def stop(self, name: str) -> None:
        await self._random.choice(self.coordinators).registry.deregister("bank", name)
        await asyncio.sleep(0.5)
        await self.crash(name)

    async def order(self, branch: BranchSpec) -> Order:
        xid, coordinator = f"x-{next(self._numbers)}", self._random.choice(self.coordinators)
        try:
            await coordinator.initiators.execute(
                Spec(xid, "order", 60_000, b"1"), (branch,), WaitUntil.BEGUN
            )
        except NOT_REGISTERED:
            self.orders.append(Order(xid, branch, is_accepted=False))
        else:
            self.orders.append(Order(xid, branch, is_accepted=True))
        return self.orders[-1]

    async def get(self, xid: str) -> Transaction:
        for coordinator in self.coordinators[1:]:
            with contextlib.suppress(HeldElsewhere):
                return await coordinator.initiators.get(xid)
        return await self.coordinators[0].initiators.get(xid)

    async def load(self) -> None:
        """Start 20 transactions a second, with the branches of both releases."""
        async with asyncio.TaskGroup() as tasks:
            for branch in itertools.cycle(itertools.chain(*BRANCHES.values())):
                tasks.create_task(self.order(branch))
                await asyncio.sleep(0.05)

    async def expect(self, *releases: str, is_down: bool = False) -> None:
        """Check that the load is accepted and executed exactly if these releases serve it."""
        await asyncio.sleep(3)
        first = len(self.orders)
        await asyncio.sleep(3)
        orders = self.orders[first:]
        await asyncio.sleep(2)
        served = {b for name in ("both", *releases) for b in BRANCHES[name]}
        assert len(orders) > 50
        for xid, branch, is_accepted in orders:
            assert is_accepted == (branch in served and (branch.is_delivery or not is_down))
            if is_accepted and not is_down:
                assert self.effects[xid] == EFFECTS[branch.kind]


def run(scenario: Callable[[Site], Awaitable[None]], coordinators: int) -> None:
    loop = VirtualLoop(random.Random(1))

    async def start_and_run() -> None:
        site = Site(loop, shared=coordinators > 1)
        await site.start_coordinators(coordinators)
        await scenario(site)
        assert site.misrouted == []

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(start_and_run())


# Each deploy begins with "old-1" and "old-2", and returns the release that remains.


async def rolling_deploy(site: Site) -> str:
    for number in (1, 2):
        await site.start(f"new-{number}")
        await site.expect("old", "new")
        await site.stop(f"old-{number}")
    return "new"


async def rollback(site: Site) -> str:
    await site.start("new-1")
    await site.stop("old-1")
    await site.start("old-3")
    await site.expect("old", "new")
    await site.stop("new-1")
    return "old"


async def stop_and_start(site: Site) -> str:
    await site.stop("old-1")
    await site.stop("old-2")
    await asyncio.sleep(LAPSE_S)
    await site.expect("old", is_down=True)
    await site.start("new-1")
    return "new"


async def crashed_canary(site: Site) -> str:
    await site.start("new-1")
    await site.expect("old", "new")
    await site.crash("new-1")
    await asyncio.sleep(LAPSE_S)
    return "old"


@on_one_and_three
@pytest.mark.parametrize("deploy", [rolling_deploy, rollback, stop_and_start, crashed_canary])
def test_deploy_loses_no_transaction_and_no_message(
    deploy: Callable[[Site], Awaitable[str]], coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await site.start("old-2")
        load = asyncio.create_task(site.load())
        await site.expect("old")
        release = await deploy(site)
        await site.expect(release)
        load.cancel()
        await asyncio.sleep(90)

        always = BRANCHES["both"] + (BRANCHES["old"] if release == "old" else [])
        waiting = []
        for xid, branch, is_accepted in site.orders:
            if not is_accepted:
                assert branch not in always or (deploy is stop_and_start and not branch.topic)
                assert not site.effects[xid]
            elif site.effects[xid] != EFFECTS[branch.kind]:
                assert branch not in BRANCHES["both"] + BRANCHES[release]
                text = explain(await site.get(xid), site.coordinators[0].clock.now())
                assert "no live instance serves bank." in text
                waiting.append((xid, branch))
        for each in site.coordinators:
            assert not each.operators.queue_status("bank").is_unresponsive

        await site.start("new-9" if release == "old" else "old-9")
        await asyncio.sleep(3)
        for xid, branch in waiting:
            if (await site.get(xid)).state is State.CANCELLED:
                assert site.effects[xid] - {Operation.TRY} == {Operation.CANCEL}
            else:
                assert site.effects[xid] == EFFECTS[branch.kind]

    run(scenario, coordinators)


@on_one_and_three
@pytest.mark.parametrize("second", [Site.stop, Site.crash])
@pytest.mark.parametrize("first", [Site.stop, Site.crash])
def test_subscriptions_of_the_last_live_instances_outlast_a_restart(
    first: Callable[[Site, str], Awaitable[None]],
    second: Callable[[Site, str], Awaitable[None]],
    coordinators: int,
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await asyncio.sleep(60)
        await site.start("new-1")
        await asyncio.sleep(60)
        # The latest registration, which has ended long before the others.
        await site.start("new-2", replace(instance_of("new-2"), topics=(("canary", "on_new"),)))
        await site.crash("new-2")
        await asyncio.sleep(60)
        await first(site, "old-1")
        await asyncio.sleep(2)
        await second(site, "new-1")
        await asyncio.sleep(60)

        for _ in range(2):
            for topic in ("old", "new", "canary"):
                await site.order(BranchSpec("b", Kind.MESSAGE, "", topic=topic))
            await site.start_coordinators(coordinators)
        await site.start("old-3")
        await site.start("new-3")
        await asyncio.sleep(10)

        assert [each.branch.topic for each in site.orders if each.is_accepted] == ["old", "new"] * 2
        assert list(site.effects.values()) == [{Operation.DELIVER}] * 4

    run(scenario, coordinators)


@on_one_and_three
@pytest.mark.parametrize("end", [Site.stop, Site.crash])
def test_restart_loses_no_message_when_a_crashed_canary_has_not_lapsed(
    end: Callable[[Site, str], Awaitable[None]], coordinators: int
) -> None:
    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await site.start("new-1")
        load = asyncio.create_task(site.load())
        await asyncio.sleep(2.5)
        await site.crash("new-1")
        await asyncio.sleep(1)
        await end(site, "old-1")
        await asyncio.sleep(LAPSE_S)
        load.cancel()
        await site.start("old-1")
        await asyncio.sleep(10)

        assert {len(site.effects[o.xid]) for o in site.orders if o.branch.topic == "old"} == {1}

    run(scenario, coordinators)


def test_message_is_delivered_once_when_a_release_renames_its_handler() -> None:
    async def scenario(site: Site) -> None:
        async def receivers() -> list[str]:
            order = await site.order(BranchSpec("b", Kind.MESSAGE, "", topic="both"))
            await asyncio.sleep(3)
            return [b.spec.action for b in (await site.get(order.xid)).branches]

        await site.start("old-1")
        await site.start("new-1", replace(instance_of("new-1"), topics=(("both", "on_new"),)))
        assert await receivers() == ["bank.on_new"]
        await site.crash("new-1")
        # This delivery fails, and shows that the instance is unreachable.
        assert await receivers() == ["bank.on_new"]
        assert await receivers() == ["bank.on_both"]

    run(scenario, 1)
