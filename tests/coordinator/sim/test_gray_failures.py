"""Coordinators that run, but cannot do their work, and faults that affect all of them alike.

All durations are a tenth of the defaults. Each run also checks the invariants, and that all
transactions close, even if the fault has not ended.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import cycle
from typing import Any

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import HANDOVERS_PER_HOUR_MAX
from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.ports import Credential, Instance
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.cluster import CLUSTER_SETTINGS, ClusterProcess, ClusterSimulation, Gate
from tests.coordinator.sim.workload import SITES
from tests.support.marks import soak_except

pytestmark = pytest.mark.long

A, B = SITES[:2]
# Clients prefer the coordinator that has started last.
BUSY = 2
SEEDS = range(1, 2 + int(os.environ.get("TRYPACT_SIM_SEEDS", "0")) // 200)


class GrayFailure(ClusterSimulation):
    """The only fault closes some gates, under load and with the heartbeats of participants."""

    settings = replace(
        CLUSTER_SETTINGS,
        heartbeat_interval_ms=500,
        heartbeat_timeout_ms=1_500,
        registry_exchange_interval_ms=150,
    )
    credential = Credential()
    job_count = 20

    def __init__(
        self, seed: int, gates: Callable[[GrayFailure], Iterable[Gate]], seconds: float | None
    ) -> None:
        super().__init__(seed, jobs=self.job_count, fault_rate=0)
        self.faults.latency_us = 2_000
        self.poisoned = None
        self._gates = gates
        self._seconds = seconds
        # The lowest number of ready coordinators since the fault began.
        self.ready_min: int | None = None
        # Why the coordinator of each host was not ready when all transactions had closed.
        self.problems: list[str] = []

    async def _inject_faults(self) -> None:
        self.faults.stop()
        self._heartbeats = [asyncio.ensure_future(self._send_heartbeats(site)) for site in SITES]
        await asyncio.sleep(0.5 + 0.5 * self.rng.random())
        self.ready_min = self.coordinators
        gates = list(self._gates(self))
        for gate in gates:
            gate.close()
        if self._seconds is not None:
            await asyncio.sleep(self._seconds)
            for gate in gates:
                gate.open()

    async def _send_heartbeats(self, site: str) -> None:
        """Use one coordinator, and the next one after a failure, as a participant does."""

        async def send(process: ClusterProcess) -> None:
            async with process.coordinator.readiness.request():
                await process.coordinator.registry.renew(site, "i1", credential=self.credential)

        await asyncio.sleep(0.1 + 0.4 * self.rng.random())
        for host in cycle(reversed(range(self.coordinators))):
            try:
                while process := self.on(host):
                    await process.call(send(process))
                    await asyncio.sleep(0.5)
            except CoordinatorError, CoordinatorCrashed:
                pass
            await asyncio.sleep(0.05)

    async def start_process(self) -> None:
        """Start a coordinator, after the pause of `serve` if one has stepped down."""
        if self.stepped_down:
            await asyncio.sleep(0.5)
        await super().start_process()

    def connect(self, process: ClusterProcess) -> Any:
        """Connect to another coordinator if one rejects requests, as a client does."""
        ready = [each for each in self.processes if each.is_ready and each.database.is_open]
        return super().connect(process if process in ready or not ready else ready[0])

    def on(self, host: int) -> ClusterProcess | None:
        return next((each for each in self.processes if each.alive and each.host == host), None)

    @property
    def stepped_down(self) -> list[ClusterProcess]:
        return [process for process in self.processes if process.has_stepped_down]

    async def _check_closed_reported(self) -> None:
        alive = sorted((each for each in self.processes if each.alive), key=lambda each: each.host)
        self.problems = [process.coordinator.readiness.problem for process in alive]
        for process in alive:
            if not process.database.is_open:
                process.crash("because it can never write its last records")
        await super()._check_closed_reported()

    def _check_bounds(self) -> None:
        super()._check_bounds()
        if self.ready_min is None:
            return
        ready = [process for process in self.processes if process.is_ready]
        self.ready_min = min(self.ready_min, len(ready))
        for process in ready:
            for site in SITES:
                is_live = bool(process.coordinator.registry.live_endpoints(site))
                self.oracle.check(is_live, "heartbeats", f"{site} has expired at {process.name}")


def runs(
    gates: Callable[[GrayFailure], Iterable[Gate]], seconds: float | None = None, count: int = 3
) -> list[GrayFailure]:
    """Return finished runs in which the gates were closed for some seconds; None for ever."""
    finished = [GrayFailure(seed, gates, seconds) for seed in SEEDS]
    for run in finished:
        run.coordinators = count
        run.run()
    return finished


def test_isolated_coordinator_leaves_clients_and_heartbeats_to_the_others():
    for run in runs(lambda run: [run.processes[BUSY].database]):
        assert any(line.startswith("c3 cannot renew its lease (") for _, line in run.trace)
        assert run.ready_min == 2


def test_coordinator_hands_its_transactions_over_when_only_it_cannot_reach_a_participant():
    for run in runs(lambda run: [run.routes[BUSY, A]]):
        assert [process.host for process in run.stepped_down] == [BUSY]
        assert run.problems == ["", "", ""]


def test_coordinator_is_ready_again_when_it_reaches_the_participant():
    for run in runs(lambda run: [run.routes[BUSY, A]], seconds=3):
        assert len(run.stepped_down) == 1
        assert run.problems == ["", "", ""]


class OneToken(GrayFailure):
    """All participants have registered with the same token."""

    credential = Credential(name="thief")

    async def _supervise(self) -> None:
        for row in list(self.store.objects[Instance].values()):
            self.store.put(replace(row, credential=self.credential))
        await super()._supervise()


def test_participants_of_one_token_cause_few_handovers_when_they_force_turns():
    handovers = Counter[tuple[int, int]]()
    # Not every run has enough turns to reach the limit.
    for seed in (1, 2, 3):
        run = OneToken(seed, lambda run: [run.routes[0, A], run.routes[1, B]], 20)
        run.coordinators = 2
        run.run()
        handovers.update((seed, process.host) for process in run.stepped_down)

    assert max(handovers.values()) == HANDOVERS_PER_HOUR_MAX


def test_participant_that_accepts_one_coordinator_leaves_the_others_in_service():
    for run in runs(lambda run: [run.routes[host, A] for host in (1, 2)]):
        assert max(Counter(process.host for process in run.stepped_down).values()) == 1
        assert run.problems == ["", "", ""]


def test_coordinators_keep_their_work_when_none_reaches_a_participant():
    for run in runs(lambda run: [run.routes[host, A] for host in range(3)], seconds=3):
        assert (run.started, run.ready_min) == (3, 3)


def test_healthy_coordinator_takes_over_when_two_others_miss_different_participants(
    monkeypatch: pytest.MonkeyPatch,
):
    # Enough that each of the two coordinators calls the participant that it cannot reach.
    monkeypatch.setattr(GrayFailure, "job_count", 50)
    for run in runs(lambda run: [run.routes[1, A], run.routes[2, B]]):
        assert sorted(process.host for process in run.stepped_down) == [1, 2]
        assert run.problems == ["", "", ""]


@pytest.mark.parametrize("count", soak_except([2, 3], 3))
def test_coordinators_take_turns_when_each_cannot_reach_a_participant(count: int):
    def gates(run: GrayFailure) -> list[Gate]:
        return [run.routes[host, (A, B)[host % 2]] for host in range(count)]

    for run in runs(gates, count=count):
        assert run.ready_min
        assert {process.host % 2 for process in run.stepped_down} == {0, 1}


def test_coordinator_hands_its_transactions_over_when_only_it_cannot_write():
    for run in runs(lambda run: [run.writes[BUSY]], seconds=3):
        assert {process.host for process in run.stepped_down} == {BUSY}


def test_coordinators_keep_their_work_when_none_can_write():
    for run in runs(lambda run: [run.writes[host] for host in range(3)], seconds=3):
        assert run.started == 3
        assert run.ready_min != 3
        assert run.problems == ["", "", ""]


@pytest.mark.one_case
@pytest.mark.parametrize(
    "gates",
    [lambda run: [run.table], lambda run: [process.database for process in run.processes]],
    ids=["locked table", "frozen server"],
)
def test_stall_of_the_database_ends_no_lease_and_expires_no_participant(
    gates: Callable[[GrayFailure], Iterable[Gate]],
):
    for run in runs(gates, seconds=2):
        assert run.started == len(run.store.members) == 3
        assert run.problems == ["", "", ""]


class SlowDisk(Gate):
    """Each commit of a coordinator takes some seconds while this gate is closed."""

    def __init__(self, process: ClusterProcess, commit_s: float) -> None:
        self._journal, self._commit_s = process.journal, commit_s

    def close(self) -> None:
        self._journal.commit_s = self._commit_s

    def open(self) -> None:
        self._journal.commit_s = 0


@pytest.mark.one_case
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("commit_s", [0.1, 0.25, 1.0])
def test_coordinators_stay_ready_when_all_commits_are_slow(count: int, commit_s: float):
    for run in runs(lambda run: [SlowDisk(each, commit_s) for each in run.processes], 4, count):
        assert run.started == run.ready_min == count


def test_coordinator_is_not_ready_when_only_its_commits_are_slow():
    for run in runs(lambda run: [SlowDisk(run.processes[BUSY], 1.0)], seconds=2):
        assert run.ready_min == 2


@pytest.mark.parametrize(("seconds", "ready_min"), [(2, 1), (4, 0)])
def test_lone_coordinator_waits_ten_leases_for_its_journal(seconds: int, ready_min: int):
    for run in runs(lambda run: [run.processes[0].database], seconds, count=1):
        assert run.ready_min == ready_min


def test_failed_coordinator_is_taken_over_when_all_commits_are_slow():
    def gates(run: GrayFailure) -> list[Gate]:
        return [run.processes[BUSY].database, *(SlowDisk(each, 0.12) for each in run.processes)]

    for run in runs(gates):
        assert run.processes[BUSY].epoch not in run.store.members
