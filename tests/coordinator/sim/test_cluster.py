"""Several coordinators on one journal keep the invariants, and the simulator detects their bugs."""

import asyncio
from collections.abc import Sequence

import pytest
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import AppendResult, Member, Write
from trypact_coordinator.runtime.cluster.failure_detector import FailureDetector
from trypact_coordinator.runtime.cluster.membership import Lease
from trypact_coordinator.runtime.cluster.readiness import Readiness

from tests.coordinator.sim.cluster import LEASE_MS, ClusterJournal, ClusterSimulation, FaultyCluster
from tests.coordinator.sim.mutants import assert_detected, missing_from_traces
from tests.coordinator.sim.runs import CHUNK, SEEDS
from tests.coordinator.sim.simulation import run_seed
from tests.support.marks import soak_except

pytestmark = pytest.mark.long


@pytest.mark.parametrize("first", soak_except(range(1, SEEDS, CHUNK), 1))
def test_coordinators_keep_the_invariants_under_random_faults(first: int):
    for seed in range(first, first + CHUNK):
        run_seed(seed, ClusterSimulation)


@pytest.mark.soak
def test_cluster_simulation_covers_every_fault():
    expected = (
        "partition from 3 networks",
        "partition from 1 networks",
        "partition from coordinators",
        "fatal error OwnershipLost",
        "cannot renew its lease",
        "is ready again",
        "forwards execute",
        "forwards decision",
        "crashed ",
    )
    assert not missing_from_traces(expected, ClusterSimulation)


class FrozenDatabase(ClusterSimulation):
    """The only fault is a database that does not answer for five leases."""

    async def _inject_faults(self) -> None:
        self.faults.stop()
        await asyncio.sleep(2 * LEASE_MS / 1000)
        leases = set(self.store.members)
        for process in self.processes:
            process.database.close()
        await asyncio.sleep(5 * LEASE_MS / 1000)
        for process in self.processes:
            process.database.open()
            # The coordinators do not reconnect at the same time.
            await asyncio.sleep(0.4 * LEASE_MS / 1000)
        await asyncio.sleep(5 * LEASE_MS / 1000)
        kept = set(self.store.members) == leases
        self.oracle.check(kept, "lease", "a coordinator lost its lease with the database")


class FrozenDatabaseWithQueuedCalls(FrozenDatabase):
    """Calls time out while the database is frozen, so that queued calls could follow them."""

    async def _inject_faults(self) -> None:
        await asyncio.sleep(1)
        for process in self.processes:
            process.participants.close()
        await super()._inject_faults()
        for process in self.processes:
            process.participants.open()


def test_coordinators_keep_their_leases_while_the_database_is_frozen():
    for seed in range(1, 4):
        run_seed(seed, FrozenDatabase)


def test_simulator_detects_observation_that_spans_a_gap(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(FailureDetector, "restart", lambda self: None)
    assert_detected("lease: ", simulation=FrozenDatabase)


def test_simulator_detects_calls_without_a_lease(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Lease, "is_valid", lambda self: True)
    monkeypatch.setattr(ClusterSimulation, "_check_readiness", lambda self: None)
    assert_detected("lease: .* sent a call", simulation=FrozenDatabaseWithQueuedCalls)


def test_simulator_detects_requests_without_a_lease(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Readiness, "_lease_problem", lambda self: "")
    assert_detected("ready: ", simulation=ClusterSimulation)


def test_simulator_detects_write_after_the_end_of_the_lease(monkeypatch: pytest.MonkeyPatch):
    """The lease is checked before the write, but not locked."""
    append = ClusterJournal.append

    async def checks_first(self: ClusterJournal, batch: Sequence[Write]) -> AppendResult:
        self.require_lease()
        await self.faults.pause(2_000 * LEASE_MS)
        monkeypatch.setattr(self, "require_lease", lambda: None)
        return await append(self, batch)

    monkeypatch.setattr(ClusterJournal, "append", checks_first)
    assert_detected("I7", simulation=ClusterSimulation)


def test_simulator_detects_takeover_from_a_coordinator_with_a_lease(
    monkeypatch: pytest.MonkeyPatch,
):
    def take_over(self: MemoryStore, epoch: int, limit: int) -> list[int]:
        shards = [shard for shard, holder in self.shards.items() if holder != epoch][:limit]
        self.shards |= dict.fromkeys(shards, epoch)
        return shards

    monkeypatch.setattr(MemoryStore, "take_over", take_over)
    assert_detected("I7", simulation=ClusterSimulation)


def test_simulator_detects_driver_that_does_not_hold_the_shard(monkeypatch: pytest.MonkeyPatch):
    async def load(self: MemoryJournal, xid: str) -> Transaction | None:
        return self.store.transactions.get(xid, (None,))[0]

    monkeypatch.setattr(MemoryJournal, "load", load)
    assert_detected("I7", simulation=ClusterSimulation)


def test_simulator_detects_takeover_before_the_end_of_the_lease(monkeypatch: pytest.MonkeyPatch):
    end_lease = FaultyCluster.end_lease

    async def takes_over_first(self: FaultyCluster, member: Member) -> bool:
        journal = self._journal
        shards = journal.store.shards_of(member.epoch)
        journal.store.shards |= dict.fromkeys(shards, journal.epoch)
        await journal.faults.pause(2_000 * LEASE_MS)
        return await end_lease(self, member)

    monkeypatch.setattr(FaultyCluster, "end_lease", takes_over_first)
    assert_detected("I7", simulation=ClusterSimulation)


def test_simulator_detects_missing_failure_detection(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(FailureDetector, "observe", lambda self, members, now: [])
    assert_detected("L5|L1", simulation=ClusterSimulation)


def test_simulator_detects_shards_that_are_not_taken_over(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(FaultyCluster, "take_over", lambda self, limit: asyncio.sleep(0, []))
    assert_detected("L5", simulation=ClusterSimulation)
