"""Coordinators and the instances of a participant, on virtual time and with default timing."""

import asyncio
import contextlib
import itertools
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from trypact._shared.protocol.ids import uuid7
from trypact_coordinator.audit import AuditQuery
from trypact_coordinator.core.errors import HeldElsewhere
from trypact_coordinator.core.events import Answer, Ok
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Kind,
    Operation,
    Spec,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.participants.registry_exchange import NOT_REGISTERED
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import EndpointHandler, LoopbackTransport

from tests.support.shared_store import SharedStore
from tests.support.virtual_loop import StandaloneLoop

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

    def __init__(self, loop: StandaloneLoop, *, shared: bool) -> None:
        self._loop = loop
        self._store = (SharedStore if shared else MemoryStore)(lambda: 1_000_000_000 + loop.now_us)
        self._endpoints: dict[str, EndpointHandler] = {}
        self._heartbeats: dict[str, asyncio.Task[None]] = {}
        self._numbers = itertools.count()
        self._random = random.Random(1)
        self.coordinators: list[Coordinator] = []
        self.orders: list[Order] = []
        self.effects: dict[str, set[Operation]] = defaultdict(set)
        # The instances that have answered the calls of each transaction.
        self.served_by: dict[str, list[str]] = defaultdict(list)
        self.misrouted: list[Call] = []
        # The topics of all releases so far, because a release without a handler keeps its topic.
        self._topics: set[str] = set()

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

    async def start(self, name: str, row: Instance | None = None, *, pause_s: float = 3) -> str:
        """Register an instance, send its heartbeats, and return the coordinator's warning."""
        instance = row or instance_of(name)
        self._topics.update(dict(instance.topics))
        coordinator = self.coordinators[len(self._heartbeats) % len(self.coordinators)]

        async def answer(call: Call) -> Answer:
            if (call.branch.action.partition(".")[2], (call.branch.kind,)) not in instance.actions:
                self.misrouted.append(call)
            await asyncio.sleep(0.2)
            if name not in self._endpoints:
                raise ConnectionResetError
            self.effects[call.xid].add(call.operation)
            self.served_by[call.xid].append(name)
            return Ok()

        async def send_heartbeats() -> None:
            while True:
                await coordinator.registry.renew("bank", name)
                await asyncio.sleep(5)

        self._endpoints[name] = answer
        _, warning = await coordinator.registration.register(instance)
        self._heartbeats[name] = asyncio.create_task(send_heartbeats())
        await asyncio.sleep(pause_s)
        return warning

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

    async def ended_subscriptions(self) -> list[str]:
        """Return the details that the audit log has about them."""
        query = AuditQuery(command="end subscription")
        rows = await self.coordinators[0].audit.find(query, ((1 << 63) - 1, 0, 0), 100)
        return [row.entry.detail for row in rows]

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
            is_admitted = branch in served and (branch.is_delivery or not is_down)
            assert is_accepted == (is_admitted or branch.topic in self._topics)
            if is_admitted and not is_down:
                assert self.effects[xid] == EFFECTS[branch.kind]


def run(scenario: Callable[[Site], Awaitable[None]], coordinators: int) -> None:
    loop = StandaloneLoop(random.Random(1))

    async def start_and_run() -> None:
        site = Site(loop, shared=coordinators > 1)
        await site.start_coordinators(coordinators)
        await scenario(site)
        assert site.misrouted == []

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(start_and_run())
