"""Transactions that arrive at random times, whatever the participants do."""

import asyncio
import random
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace
from trypact_coordinator.core.errors import AlreadyCancelled, Overloaded
from trypact_coordinator.core.events import CommitRequested
from trypact_coordinator.core.transaction import BranchSpec, Kind, Spec, Transaction
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import EndpointHandler

from tests.coordinator.sim.one_coordinator import run

# The memory journal reads all transactions in each sweep.
SETTINGS = RuntimeSettings(heartbeat_timeout_ms=10**9, sweep_every_ms=1_000)


def now() -> float:
    return asyncio.get_running_loop().time()


class Ended(NamedTuple):
    outcome: str
    began_at: float
    seconds: float


class Arrivals:
    """The transactions of one caller, which does not retry. Their xids begin with its name."""

    def __init__(
        self,
        name: str,
        branch: BranchSpec,
        rate: float,
        *,
        burst: int = 1,
        metadata: tuple[tuple[str, str], ...] = (),
    ) -> None:
        self.ended: list[Ended] = []
        self._name, self._branch, self._metadata = name, branch, metadata
        self._rate, self._burst = rate, burst

    async def run(self, coordinator: Coordinator, seconds: float, seed: int = 1) -> None:
        # Each caller has other arrivals for each seed.
        draw, number = random.Random(self._name * seed), 0
        async with asyncio.TaskGroup() as tasks:
            while now() < seconds:
                for _ in range(self._burst):
                    number += 1
                    tasks.create_task(self._execute(coordinator, f"{self._name}/{number}"))
                await asyncio.sleep(draw.uniform(0, 2 * self._burst / self._rate))

    async def _execute(self, coordinator: Coordinator, xid: str) -> None:
        # Callers also pass values that differ in each transaction.
        metadata = (("request", xid), *self._metadata)
        spec, began_at = Spec(xid, "order", 60_000, b"content", metadata=metadata), now()
        try:
            outcome = (await self._decide(coordinator, spec)).decision.name
        except Overloaded:
            outcome = "REJECTED"
        self.ended.append(Ended(outcome, began_at, now() - began_at))

    async def _decide(self, coordinator: Coordinator, spec: Spec) -> Transaction:
        return await coordinator.initiators.execute(spec, (self._branch,), WaitUntil.DECIDED)

    def since(self, began_at: float) -> list[Ended]:
        return [each for each in self.ended if each.began_at >= began_at]

    def rate(self, since: float, until: float) -> float:
        """Return the transactions that were confirmed in each second of an interval."""
        ends = (each.began_at + each.seconds for each in self.ended if each.outcome == "CONFIRM")
        return sum(since <= at < until for at in ends) / (until - since)


class InteractiveArrivals(Arrivals):
    """Interactive transactions, which add one step after another."""

    def __init__(self, name: str, actions: Sequence[str], rate: float) -> None:
        self._steps = [BranchSpec(str(n), Kind.SAGA, action) for n, action in enumerate(actions)]
        super().__init__(name, self._steps[0], rate)

    async def _decide(self, coordinator: Coordinator, spec: Spec) -> Transaction:
        initiators, xid, spec = coordinator.initiators, spec.xid, replace(spec, interactive=True)
        try:
            for step in self._steps:
                await initiators.try_branch(xid, spec if step is self._branch else None, step)
        except AlreadyCancelled:
            return await initiators.get(xid)
        commit = CommitRequested(branch_ids=tuple(step.id for step in self._steps))
        return await initiators.commit(xid, commit, WaitUntil.DECIDED)


def offer(
    participant: EndpointHandler,
    callers: Sequence[Arrivals],
    seconds: float,
    settings: RuntimeSettings = SETTINGS,
    seed: int = 1,
) -> None:
    """Run the callers side by side, and wait for the decisions of their transactions.

    The seed determines the arrivals, the jitter of retries, and the order of concurrent events.
    """

    async def scenario(coordinator: Coordinator) -> None:
        await asyncio.gather(*(each.run(coordinator, seconds, seed) for each in callers))

    run(scenario, participant, settings, seed)
