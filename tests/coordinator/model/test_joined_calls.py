"""Model checking of services that call services. The model must detect every injected bug."""

from collections.abc import Callable

import pytest

from tests.coordinator.model.checks import assert_detected
from tests.coordinator.model.configurations import joined_calls_models
from tests.coordinator.model.explorer import explore
from tests.coordinator.model.joined_calls import JoinedCallsModel
from tests.coordinator.sim import run_bugs
from tests.coordinator.sim.run_bugs import MISSING_WORK, VALID_RUN_REJECTED, WRONG_WORK

pytestmark = pytest.mark.long

NOT_JOINING = "joined calls, a service that does not join"


def model_of(name: str) -> JoinedCallsModel:
    return joined_calls_models()[f"joined calls, {name}"]


@pytest.mark.parametrize("name", [name for name in joined_calls_models() if name != NOT_JOINING])
@pytest.mark.long
def test_commit_confirms_exactly_the_work_of_its_run(name: str) -> None:
    model = joined_calls_models()[name]

    assert explore(model).states > 1000
    assert len(model.confirmed_runs) == model.runs


def test_commit_is_never_accepted_when_a_service_does_not_join() -> None:
    model = joined_calls_models()[NOT_JOINING]

    assert explore(model).states > 10
    assert not model.confirmed_runs


BUGS = [
    (run_bugs.accept_receipt_of_any_run, "shifted calls", WRONG_WORK),
    (run_bugs.accept_call_without_receipt, "a service that does not join", WRONG_WORK),
    (run_bugs.accept_call_without_receipt, "a chain", WRONG_WORK),
    (run_bugs.cover_unlisted_calls, "lost responses", WRONG_WORK),
    (run_bugs.cover_unlisted_calls, "lost responses in a chain", WRONG_WORK),
    (run_bugs.check_receipts_only_at_commit, "a chain", WRONG_WORK),
    (run_bugs.reuse_run_id_of_caller, "shifted calls in a chain", WRONG_WORK),
    (run_bugs.ignore_failed_calls, "an ignored status", WRONG_WORK),
    (run_bugs.ignore_required_participants, "a breaker", MISSING_WORK),
    (run_bugs.accept_participant_outside_of_the_call, "a breaker in a chain", MISSING_WORK),
    (run_bugs.write_receipt_lazily, "equal runs", VALID_RUN_REJECTED),
    (run_bugs.keep_one_receipt_for_each_call, "equal runs", VALID_RUN_REJECTED),
    (run_bugs.store_no_receipt_after_confirm, "equal runs", VALID_RUN_REJECTED),
]


@pytest.mark.parametrize(
    ("plant", "name", "message"), BUGS, ids=[f"{bug.__name__}, {name}" for bug, name, _ in BUGS]
)
@pytest.mark.long
def test_model_detects_a_bug_of_runs(
    monkeypatch: pytest.MonkeyPatch,
    plant: Callable[[pytest.MonkeyPatch], None],
    name: str,
    message: str,
) -> None:
    plant(monkeypatch)
    assert_detected(model_of(name), message)
