"""Model checking of the local commit. The model must detect every injected bug."""

import pytest
from trypact_coordinator.core import draft
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Ok, Refused
from trypact_coordinator.core.transaction import NEVER

from tests.coordinator.model.checks import assert_detected
from tests.coordinator.model.configurations import local_commit_models
from tests.coordinator.model.explorer import explore
from tests.coordinator.model.world import NOW, Fence

pytestmark = pytest.mark.long

MODELS = local_commit_models()
MODEL = MODELS["a local commit"]


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.long
def test_order_exists_if_and_only_if_it_is_confirmed(name: str):
    assert explore(MODELS[name]).states > 500


def test_model_detects_call_that_stores_no_refusal(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(MODEL, "row_after_call", lambda: Fence.NONE)
    assert_detected(MODEL, "I16: CANCEL")


@pytest.mark.parametrize("guess", [Ok(), Refused("no")], ids=repr)
def test_model_detects_report_without_a_row(guess: Ok | Refused, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(MODEL, "reported_answer", lambda fence: guess)
    assert_detected(MODEL, "I16")


def test_model_detects_reply_without_a_record(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Draft, "_record_pivot_sent", lambda self, _: self.update(deadline_at=NEVER))
    assert_detected(MODEL, "I16: CANCEL")


def test_model_detects_endless_wait_for_the_report(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(draft, "local_commit_wait_us", lambda timeout_ms: NEVER - NOW)
    assert_detected(MODEL, "no due time|never closes")
