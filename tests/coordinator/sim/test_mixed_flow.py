"""One transaction with all kinds of branches, with a crash after each event of the run."""

import itertools
import re

import pytest
from trypact_coordinator.core.transaction import SETTLED, State

from tests.coordinator.sim.simulation import Simulation
from tests.coordinator.sim.workload import MIXED, draw_mixed

pytestmark = pytest.mark.soak

# The effects of the confirmed transaction.
CONFIRMED = {
    "TRY": {"seat", "rent", "charge", "stamp"},
    "CONFIRM": {"seat"},
    "CANCEL": set(),
    "DELIVER": {"paid#1", "paid#2", "close", "hint"},
}
# The effects after a refused pivot: the steps before it are undone, those after it never run.
CANCELLED = {
    "TRY": {"seat", "rent"},
    "CONFIRM": set(),
    "CANCEL": {"seat", "rent"},
    "DELIVER": {"sorry", "close", "hint"},
}


class Flow(Simulation):
    """A run with only this transaction, without faults except one crash."""

    def __init__(self, charge: str, events: int) -> None:
        super().__init__(seed=1, jobs=0, fault_rate=0.0)
        self.jobs = [draw_mixed(self.rng, charge, 1)._replace(retries=100)]
        self.poisoned = None
        self.events_until_crash = events

    async def _inject_faults(self) -> None:
        self.crash_at_event = self.loop.events + self.events_until_crash

    @property
    def effects_of(self) -> dict[str, set[str]]:
        """The branches with an effect, by operation. The oracle checks that each occurs once."""
        found: dict[str, set[str]] = {name: set() for name in CONFIRMED}
        for (_, branch_id), operation in self.oracle.effects:
            found[operation.name].add(branch_id)
        return found

    @property
    def crashed_after_the_last_record(self) -> bool:
        """Whether the coordinator crashed after the last record of the transaction."""
        trace = [line for _, line in self.trace]
        crashes = [n for n, line in enumerate(trace) if " crashed between" in line]
        writes = [n for n, line in enumerate(trace) if re.match(rf"journal: {MIXED} ", line)]
        return bool(crashes) and max(writes) < crashes[0]


@pytest.mark.parametrize(
    ("charge", "end", "effects"),
    [
        ("ok", State.CONFIRMED, CONFIRMED),
        ("pending", State.CONFIRMED, CONFIRMED),
        ("refused", State.CANCELLED, CANCELLED),
    ],
)
@pytest.mark.soak
def test_mixed_flow_is_atomic(charge: str, end: State, effects: dict[str, set[str]]) -> None:
    for events in itertools.count(1):
        flow = Flow(charge, events)
        flow.run()

        tx = flow.oracle.durable(MIXED)
        assert tx is not None
        assert tx.state is end, f"crash after {events} events: {tx.cancellation}"
        assert all(branch.state in SETTLED for branch in tx.branches)
        assert flow.effects_of == effects, f"crash after {events} events"
        if flow.crashed_after_the_last_record:
            break
    assert events > 50
