"""Model checking of the replay after a restore. The model must detect every injected bug."""

from typing import Any

import pytest
from trypact_coordinator.core import reconciliation
from trypact_coordinator.core.transaction import Operation

from tests.coordinator.model.checks import assert_detected
from tests.coordinator.model.configurations import restore_models
from tests.coordinator.model.explorer import explore
from tests.support.marks import soak_except

pytestmark = pytest.mark.long

MODELS = restore_models()
LARGEST = {"a restore, one branch", "a restore, a pivot"}


@pytest.mark.parametrize("name", soak_except(MODELS, *MODELS.keys() - LARGEST))
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_replay_restores_all_effects_or_leaves_the_transaction_stuck(name: str):
    assert explore(MODELS[name], sample=1).states > 100


@pytest.mark.parametrize("omitted", Operation, ids=lambda member: member.name)
def test_model_detects_an_operation_that_is_not_replayed(
    monkeypatch: pytest.MonkeyPatch, omitted: Operation
):
    correct = reconciliation._lost_operations

    def incomplete(*arguments: Any) -> list[Operation]:
        return [each for each in correct(*arguments) if each is not omitted]

    monkeypatch.setattr(reconciliation, "_lost_operations", incomplete)
    name = "a message" if omitted is Operation.DELIVER else "in parallel"
    assert_detected(MODELS[f"a restore, {name}"], "I2|L1|without a delivery")


def test_model_detects_a_refused_replay_that_is_ignored(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(reconciliation, "mark_contradictions", lambda *arguments: None)
    assert_detected(MODELS["a restore, a message"], "L1")
