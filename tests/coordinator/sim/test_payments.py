"""Wakes, extensions and provisional results under random faults, and bugs injected into them."""

import pytest
from trypact_coordinator.core import polls, step
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import ExtensionRequested
from trypact_coordinator.core.transaction import NEVER

from tests.coordinator.sim.mutants import assert_detected, missing_from_traces
from tests.coordinator.sim.payments import LatePayments, Payments, PaymentsInCluster
from tests.coordinator.sim.simulation import run_seed

pytestmark = pytest.mark.long


@pytest.mark.one_case
@pytest.mark.parametrize(
    "seeds",
    [range(1, 16), pytest.param(range(16, 300), marks=pytest.mark.soak)],
    ids=["few", "many"],
)
@pytest.mark.parametrize("kind", [Payments, PaymentsInCluster])
def test_coordinator_keeps_the_invariants_while_orders_are_paid_later(
    kind: type[Payments], seeds: range
) -> None:
    for seed in seeds:
        run_seed(seed, kind)


def test_simulator_pays_wakes_and_extends_orders() -> None:
    events = (" pays", "wake of ", " is extended to ", "NotExtendable", "AlreadyCancelled")

    assert missing_from_traces(events, Payments) == set()


def test_simulator_detects_wake_acknowledged_before_it_is_durable(monkeypatch: pytest.MonkeyPatch):
    wake = Draft.wake

    def lazily(self: Draft, index: int) -> None:
        wake(self, index)
        self._forced = False

    monkeypatch.setattr(Draft, "wake", lazily)
    assert_detected("wake: ", Payments)


def test_simulator_detects_missing_last_poll(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(polls, "last_poll_at", lambda policy, action, deadline_at: NEVER)
    assert_detected("sale: ", LatePayments)


def test_simulator_detects_extension_acknowledged_before_it_is_durable(
    monkeypatch: pytest.MonkeyPatch,
):
    extend = step._HANDLERS[ExtensionRequested]

    def lazily(one: Draft, event: ExtensionRequested) -> None:
        extend(one, event)
        one._forced = False

    monkeypatch.setitem(step._HANDLERS, ExtensionRequested, lazily)
    assert_detected("extension: ", Payments)


def test_simulator_detects_extension_beyond_a_reservation(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(step, "require_reserved", lambda tx, until: None)
    assert_detected("expiry: .* after the reservation", Payments)


def test_simulator_detects_provisional_result_kept_by_a_cancel(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Draft, "discard_provisional_result", lambda self, index: None)
    assert_detected("provisional: ", Payments)
