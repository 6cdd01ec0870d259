"""Initiators cancel delayed deliveries around their due time, while all other faults occur."""

import asyncio
import random
from collections import Counter

import pytest
from trypact_coordinator.core import step
from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.events import CancelDeliveryRequested
from trypact_coordinator.core.topics import expansion_of
from trypact_coordinator.core.transaction import BranchSpec, Operation
from trypact_coordinator.runtime.api import initiators
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.oracle import OracleFailed
from tests.coordinator.sim.simulation import Simulation

pytestmark = pytest.mark.long


class Cancelling(Simulation):
    """Checks that a delivery which was reported as cancelled never takes effect."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._delays = random.Random(seed + 3)
        # The first answer for each (xid, branch id).
        self.answers: dict[tuple[str, str], bool] = {}

    async def _inject_faults(self) -> None:
        for job in self.jobs:
            for branch in job.branches + job.deliveries:
                if branch.delay_ms:
                    self.loop.create_task(self._cancel(job.spec.xid, branch))
        await super()._inject_faults()

    async def _cancel(self, xid: str, branch: BranchSpec) -> None:
        while self.faults.enabled:
            await asyncio.sleep(self._delays.uniform(0, 2 * branch.delay_ms) / 1_000)
            try:
                process = self.process()
                answer = await process.call(
                    process.coordinator.initiators.cancel_delivery(xid, branch.id)
                )
            except CoordinatorCrashed, CoordinatorError:
                continue
            was_cancelled = self.answers.setdefault((xid, branch.id), answer)
            self.oracle.check(answer or not was_cancelled, "cancelled", f"{xid} has changed")

    def _check_end_state(self) -> None:
        for (xid, branch_id), is_cancelled in self.answers.items():
            tx = self.oracle.durable(xid)
            assert tx is not None
            for branch in expansion_of(tx.branches, branch_id):
                key = xid, branch.spec.id
                is_wrong = is_cancelled and self.oracle.effects[key, Operation.DELIVER]
                self.oracle.check(not is_wrong, "cancelled", f"{key} was delivered")
        super()._check_end_state()


class CancellingInCluster(Cancelling, ClusterSimulation):
    """The same with three coordinators."""


def run_seeds(kind: type[Cancelling], count: int) -> Counter[bool]:
    """Return how often each answer was given."""
    answers: Counter[bool] = Counter()
    for seed in range(count):
        simulation = kind(seed)
        simulation.run()
        answers.update(simulation.answers.values())
    return answers


@pytest.mark.parametrize(
    ("kind", "count"),
    [
        (Cancelling, 20),
        pytest.param(Cancelling, 200, marks=pytest.mark.soak),
        pytest.param(CancellingInCluster, 50, marks=pytest.mark.soak),
    ],
)
@pytest.mark.timeout(900)
def test_cancelled_delivery_never_takes_effect(kind: type[Cancelling], count: int) -> None:
    assert run_seeds(kind, count).keys() == {True, False}


def test_simulator_detects_cancellation_without_an_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(step._HANDLERS, CancelDeliveryRequested, lambda *_: None)
    monkeypatch.setattr(initiators, "is_never_sent", lambda *_: True)
    with pytest.raises(OracleFailed, match=r"cancelled: .* was delivered"):
        run_seeds(Cancelling, 20)
