"""Rate limits and pauses under random faults, and bugs injected into them."""

import pytest
from trypact_coordinator.core import extensions, rate_limits, step
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Postponed
from trypact_coordinator.core.transaction import Branch
from trypact_coordinator.runtime.dispatch import pacer, pacing
from trypact_coordinator.runtime.dispatch.pacer import Rank

from tests.coordinator.sim.mutants import assert_detected
from tests.coordinator.sim.rate_limits import RateLimited, RateLimitedInCluster
from tests.coordinator.sim.simulation import run_seed

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("kind", "count"),
    [
        (RateLimited, 4),
        pytest.param(RateLimited, 400, marks=pytest.mark.soak),
        pytest.param(RateLimitedInCluster, 60, marks=pytest.mark.soak),
    ],
)
@pytest.mark.timeout(900)
def test_coordinator_keeps_the_invariants_under_rate_limits(
    kind: type[RateLimited], count: int
) -> None:
    for seed in range(1, count + 1):
        run_seed(seed, kind)


def test_simulator_detects_rank_that_is_starved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacer, "_TURNS", [tuple(Rank)])
    assert_detected("rank: buyers starve", RateLimited)


def test_simulator_detects_buyers_without_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacer, "_TURNS", [tuple(Rank), *2 * [tuple(reversed(Rank))]])
    assert_detected("rank: refunds delay", RateLimited)


def test_simulator_detects_wait_that_spends_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Branch, "with_longer_budget", lambda self, waited_us: self)
    assert_detected("waiting: .* budget", RateLimited)


def test_simulator_detects_wait_that_counts_as_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    def as_failure(draft: Draft, event: Postponed) -> None:
        rate_limits.postponed(draft, event)
        index, branch = draft.find(event.branch_id)
        draft.update_branch(index, failures=branch.failures + 1)

    monkeypatch.setitem(step._HANDLERS, Postponed, as_failure)
    assert_detected("waiting: .* failures", RateLimited)


def test_simulator_detects_deadline_before_a_waiting_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extensions, "_is_delayed_by_rate_limit", lambda *_: False)
    assert_detected("last poll: ", RateLimited)


def test_simulator_detects_waiting_poll_that_a_restart_forgets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def is_queued(branch: Branch, policy: object, now: int) -> bool:
        return branch.in_flight or (branch.awaits_rate_limit and branch.due_at > now)

    monkeypatch.setattr(extensions, "_is_delayed_by_rate_limit", is_queued)
    assert_detected("last poll: ", RateLimited)


def test_simulator_detects_refund_that_passes_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "was_never_tried", lambda tx, branch: not branch.tried)
    assert_detected("pause: CANCEL", RateLimited)
