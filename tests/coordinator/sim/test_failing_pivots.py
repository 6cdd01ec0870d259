"""Decisions in place of failing pivots under random faults, and bugs injected into them."""

import pytest
from trypact_coordinator.core import answers, pivots

from tests.coordinator.sim.failing_pivots import FailingPivots, FailingPivotsInCluster
from tests.coordinator.sim.mutants import assert_detected, missing_from_traces
from tests.coordinator.sim.simulation import run_seed

pytestmark = pytest.mark.long


@pytest.mark.one_case
@pytest.mark.parametrize(
    "seeds",
    [range(1, 3), pytest.param(range(3, 300), marks=pytest.mark.soak)],
    ids=["few", "many"],
)
@pytest.mark.parametrize("kind", [FailingPivots, FailingPivotsInCluster])
def test_coordinator_keeps_the_invariants_while_operators_decide_for_pivots(
    kind: type[FailingPivots], seeds: range
) -> None:
    for seed in seeds:
        run_seed(seed, kind)


@pytest.mark.soak
def test_simulator_completes_interrupts_and_rejects_decisions_for_pivots() -> None:
    events = (
        "has CONFIRM in place of its pivot",
        "has CANCEL in place of its pivot",
        "has not acknowledged the skip of the pivot",
        "an earlier command has begun",
        "has ended without an answer",
        "a delayed call finds the closed row",
    )

    assert missing_from_traces(events, FailingPivots) == set()


def test_simulator_detects_cancel_by_the_refusal_of_a_closed_row(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "is_refusal_of_closed_row", lambda reason: False)
    assert_detected("closed row: ", FailingPivots)


def test_simulator_detects_row_closed_beside_a_running_call(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pivots, "_require_failed_handler", lambda draft, pivot: None)
    assert_detected("pivot: .* took effect after it was closed", FailingPivots)


def test_simulator_detects_row_closed_beside_an_earlier_call(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "may_leave_handler_running", lambda answer: False)
    assert_detected("pivot: .* took effect after it was closed", FailingPivots)
