"""Simulation of services that call services. The simulator must detect every injected bug."""

from collections.abc import Callable

import pytest

from tests.coordinator.sim import run_bugs
from tests.coordinator.sim.joined_calls import JoinedCalls, JoinedCallsInCluster
from tests.coordinator.sim.mutants import assert_detected, missing_from_traces
from tests.coordinator.sim.run_bugs import MISSING_WORK, VALID_RUN_REJECTED, WRONG_WORK
from tests.coordinator.sim.simulation import run_seed

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "seeds",
    [range(1, 6), pytest.param(range(6, 1001), marks=pytest.mark.soak)],
    ids=lambda seeds: f"from {seeds.start}",
)
@pytest.mark.timeout(1800)
def test_commit_confirms_exactly_the_work_of_its_run(seeds: range) -> None:
    for seed in seeds:
        run_seed(seed, JoinedCalls)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(1, 6), marks=pytest.mark.long),
        pytest.param(range(6, 201), marks=pytest.mark.soak),
    ],
    ids=lambda seeds: f"from {seeds.start}",
)
@pytest.mark.timeout(1800)
def test_commit_confirms_exactly_the_work_of_its_run_in_a_cluster(seeds: range) -> None:
    for seed in seeds:
        run_seed(seed, JoinedCallsInCluster)


@pytest.mark.long
def test_simulation_covers_every_fault_of_a_call() -> None:
    expected = (
        "stops after ['call/debit']",
        "is delivered twice",
        "is late",
        "a gateway responds in place of",
        "an error handler of checkout",
        "the response of bank is lost",
        "the reply of the coordinator is lost",
        "old bank receives",
        "repeats call",
        "falls back",
        "a breaker skips",
        "PARTICIPANT_MISSING",
        "CALL_NOT_JOINED",
        "XID_CONFLICT",
        "crashed after a commit",
        "is closed, and is run again",
    )
    assert not missing_from_traces(expected, JoinedCalls)


BUGS: dict[Callable[[pytest.MonkeyPatch], None], str] = {
    run_bugs.accept_receipt_of_any_run: WRONG_WORK,
    run_bugs.accept_call_without_receipt: WRONG_WORK,
    run_bugs.cover_unlisted_calls: WRONG_WORK,
    run_bugs.check_receipts_only_at_commit: WRONG_WORK,
    run_bugs.reuse_run_id_of_caller: WRONG_WORK,
    run_bugs.ignore_failed_calls: WRONG_WORK,
    run_bugs.ignore_required_participants: MISSING_WORK,
    run_bugs.accept_participant_outside_of_the_call: MISSING_WORK,
    run_bugs.write_receipt_lazily: VALID_RUN_REJECTED,
    run_bugs.keep_one_receipt_for_each_call: VALID_RUN_REJECTED,
    run_bugs.store_no_receipt_after_confirm: VALID_RUN_REJECTED,
}


@pytest.mark.parametrize("plant", BUGS, ids=lambda plant: plant.__name__)
@pytest.mark.long
def test_simulator_detects_a_bug_of_runs(
    monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None]
) -> None:
    plant(monkeypatch)
    assert_detected(BUGS[plant], JoinedCalls)
