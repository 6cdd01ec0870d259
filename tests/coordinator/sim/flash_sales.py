"""Runs in which coordinators defer Tries, each by refusal rates of its own that keep changing.

A run has too few transactions to raise a rate, so the rates also count answers that were drawn.
"""

import asyncio

from trypact_coordinator.core.step_result import Call
from trypact_coordinator.runtime.dispatch.refusal_rates import RECENT_TRIES
from trypact_coordinator.server.explain.progress import deferred_branches
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator

from tests.coordinator.sim.chaos import BUSY_US
from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.lost_commits import LostCommits
from tests.coordinator.sim.simulation import Simulation
from tests.coordinator.sim.workload import SITES, draw_order

ORDERS = 4


class FlashSale(Simulation):
    """A run with all faults, and with further orders whose branches have no `after`."""

    option = " --flash-sale"

    def __init__(self, seed: int, jobs: int = 3, fault_rate: float | None = None) -> None:
        super().__init__(seed, jobs, fault_rate)
        self.jobs += [draw_order(self.rng, f"order{n}", BUSY_US) for n in range(ORDERS)]
        # The xid and the id of each branch whose Try was deferred.
        self.deferred: set[tuple[str, str]] = set()

    async def start_process(self) -> None:
        await super().start_process()
        self._draw_rates(self.processes[-1])

    async def _inject_faults(self) -> None:
        changes = asyncio.ensure_future(self._change_rates())
        try:
            await super()._inject_faults()
        finally:
            changes.cancel()

    async def _change_rates(self) -> None:
        while True:
            await self.faults.pause(300_000)
            if self.processes:
                self._draw_rates(self.rng.choice(self.processes))

    def _draw_rates(self, process: CrashableCoordinator) -> None:
        refusing = self.rng.sample(SITES, self.rng.choice((0, 1, 1, 1, 2)))
        for site in SITES * RECENT_TRIES:
            rates = process.coordinator.refusal_rates
            rates.on_first_try(f"{site}.do", is_refused=site in refusing)
        self.note(f"{process.name} tries {refusing} first")

    def sent(self, process: CrashableCoordinator, call: Call) -> None:
        coordinator = process.coordinator
        for tx in filter(None, (coordinator._driver.peek(job.spec.xid) for job in self.jobs)):
            if not (tx.is_in_doubt or tx.epoch != coordinator._driver.epoch):
                deferred = deferred_branches(tx, coordinator.clock.now())
                self.deferred.update((tx.xid, branch.spec.id) for branch in deferred)
        super().sent(process, call)


class FlashSaleInCluster(FlashSale, ClusterSimulation):
    """The same with several coordinators, which take over each other's deferred Tries."""

    option = " --cluster --flash-sale"


class FlashSaleWithLostCommits(FlashSale, LostCommits):
    """The same with a failover that loses commits."""

    option = " --lost-commits --flash-sale"


FLASH_SALES: dict[type[Simulation], type[FlashSale]] = {
    Simulation: FlashSale,
    ClusterSimulation: FlashSaleInCluster,
    LostCommits: FlashSaleWithLostCommits,
}
