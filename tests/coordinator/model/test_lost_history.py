"""Model checking of the recovery from lost history. The model must detect every injected bug."""

import pytest
from trypact_coordinator.core import reconciliation, step
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.transaction import Decision, Doubt

from tests.coordinator.model.checks import assert_detected
from tests.coordinator.model.configurations import lost_history_models
from tests.coordinator.model.explorer import explore
from tests.support.marks import soak_except

pytestmark = pytest.mark.long

MODELS = lost_history_models()
LARGEST = {"lost history, a pivot", "lost history, interactive"}


@pytest.mark.parametrize("name", soak_except(MODELS, *MODELS.keys() - LARGEST))
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_lost_decision_is_never_contradicted(name: str):
    assert explore(MODELS[name]).states > 1000


def test_model_detects_recovery_from_the_journal_alone(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(step, "_begin_doubt", lambda draft: None)
    assert_detected(MODELS["lost history, a budget"], "I3|I2")


@pytest.mark.parametrize(
    ("verdict", "replacement"),
    [
        (Doubt.NOT_INSPECTED, Decision.CANCEL),
        (Doubt.NOT_INSPECTED, Doubt.NO_CANCEL_DUE),
        (Doubt.NO_EVIDENCE, Decision.CANCEL),
        (Doubt.NO_EVIDENCE, Decision.CONFIRM),
    ],
    ids=lambda member: member.name,
)
@pytest.mark.long
def test_model_detects_a_guess(
    monkeypatch: pytest.MonkeyPatch, verdict: Doubt, replacement: Decision | Doubt
):
    correct = reconciliation._verdict

    def guess(draft: Draft) -> Decision | Doubt:
        found = correct(draft)
        return replacement if found is verdict else found

    monkeypatch.setattr(reconciliation, "_verdict", guess)
    assert_detected(MODELS["lost history, a budget"], "I3|I2")
