"""Model checking of an operator's decision for a pivot. The model must detect each injected bug."""

import pytest
from trypact_coordinator.core import answers, pivots, step
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import RetryCommand

from tests.coordinator.model.checks import assert_detected
from tests.coordinator.model.configurations import failing_pivot_models
from tests.coordinator.model.explorer import explore

pytestmark = pytest.mark.long

MODELS = failing_pivot_models()
MODEL = MODELS["a failing pivot"]
RUNNING = "closed beside a running handler"


@pytest.mark.parametrize(
    "name",
    [n if each is MODEL else pytest.param(n, marks=pytest.mark.soak) for n, each in MODELS.items()],
)
def test_pivot_has_no_effect_after_a_decision_in_its_place(name: str):
    assert explore(MODELS[name]).states > 500


def test_model_detects_cancel_by_the_refusal_of_a_closed_row(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(answers, "is_refusal_of_closed_row", lambda reason: False)
    assert_detected(MODEL, "without a cause|neither the answer nor the command")


def test_model_detects_row_closed_during_a_call(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pivots, "_require_failed_handler", lambda draft, pivot: None)
    assert_detected(MODEL, RUNNING)


@pytest.mark.parametrize("module", [answers, step], ids=["timeout", "crash"])
def test_model_detects_forgotten_lost_call(module: object, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "with_lost_call", lambda draft, branch, timeout_at: branch)
    assert_detected(MODEL, RUNNING)


def test_model_detects_retry_that_reopens_the_pivot(monkeypatch: pytest.MonkeyPatch):
    retry = step._HANDLERS[RetryCommand]

    def reopen(draft: Draft, event: RetryCommand) -> None:
        draft.update_branch(MODEL.pivot, closed_for=None)
        retry(draft, event)

    monkeypatch.setitem(step._HANDLERS, RetryCommand, reopen)
    assert_detected(MODEL, "neither the answer nor the command|never closes")


def test_model_detects_command_that_overrules_an_answer(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pivots, "_DECISION_OF_ANSWER", {})
    assert_detected(MODEL, "neither the answer nor the command")
