"""The default retry budget of a Try, which counts only the failures of its handler."""

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import TRY_HANDLER_FAILURES_MAX
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    Event,
    Ok,
    Pending,
    Recovered,
    Retry,
    TimerFired,
    Unknown,
)
from trypact_coordinator.core.policy import SECOND, Policy
from trypact_coordinator.core.sentences import cancel_reason
from trypact_coordinator.core.step import begin, step
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Failure,
    Kind,
    Operation,
    Spec,
    State,
    Transaction,
)

HOUR_MS = 3_600_000
RAISED = Unknown("KeyError", Failure.HANDLER_FAILED)
STEP = BranchSpec("a", Kind.SAGA, "p.do")


def run(branch: BranchSpec, answers: list[Answer]) -> Transaction:
    """Give the answers to the successive calls of a transaction with one branch."""
    now, policy = 1, Policy()
    result = begin(Spec("x", "n", HOUR_MS, b""), (branch,), now, 1, policy)
    for answer in answers:
        if not result.calls:
            assert result.wake_at is not None
            now = result.wake_at
            result = step(result.transaction, TimerFired(), now, policy)
        (call,) = result.calls
        event = Answered(branch.id, call.operation, call.attempt, answer)
        result = step(result.transaction, event, now, policy)
    return result.transaction


@pytest.mark.parametrize("kind", [Kind.TCC, Kind.SAGA])
def test_try_is_given_up_at_the_fifth_failure_of_its_handler(kind: Kind):
    branch = replace(STEP, kind=kind)
    left_out = (Failure.HANDLER_FAILED, Failure.QUEUE_FULL)
    others = [Unknown("?", each) for each in Failure if each not in left_out]
    tolerated = [*[RAISED] * (TRY_HANDLER_FAILURES_MAX - 1), *others, Retry(1)]

    assert run(branch, tolerated).state is State.TRYING
    reason = cancel_reason(run(branch, [*tolerated, RAISED]))
    assert reason == f"given up after {len(tolerated) + 1} calls: KeyError"


@pytest.mark.parametrize(
    ("branch", "first"),
    [
        pytest.param(replace(STEP, attempts_max=20), [], id="a budget of calls"),
        pytest.param(replace(STEP, retry_for_ms=HOUR_MS), [], id="a budget of time"),
        pytest.param(replace(STEP, pivot=True), [], id="pivot"),
        pytest.param(replace(STEP, kind=Kind.MESSAGE), [], id="message"),
        pytest.param(replace(STEP, kind=Kind.TCC), [Ok()], id="confirm"),
        pytest.param(STEP, [RAISED, Pending()], id="a Try that has been pending"),
    ],
)
def test_default_budget_limits_no_other_call(branch: BranchSpec, first: list[Answer]):
    assert run(branch, [*first, *[RAISED] * 19, Ok()]).state is State.CONFIRMED


def test_declared_budget_still_limits_a_try_that_has_been_pending():
    answers: list[Answer] = [Pending(), RAISED, RAISED]

    assert run(replace(STEP, attempts_max=2), answers).state is State.CANCELLING


def test_budget_of_time_starts_again_after_a_pending_answer():
    branch = replace(STEP, retry_for_ms=10_000)
    two_errors_minutes_apart: list[Answer] = [RAISED, *[Pending()] * 6, RAISED]

    assert run(branch, two_errors_minutes_apart).state is State.TRYING


@pytest.mark.parametrize("kind", [Kind.TCC, Kind.SAGA])
@pytest.mark.parametrize("timeout_s", [12, 60, 150, 300, 600, 1800, 86_400])
@pytest.mark.parametrize("call_timeout_s", [5, 60])
def test_try_that_succeeds_without_a_report_is_confirmed(
    kind: Kind, timeout_s: int, call_timeout_s: int
):
    now, policy = 1, Policy(action_timeouts_ms={STEP.action: call_timeout_s * 1000})
    spec = Spec("x", "n", timeout_s * 1000, b"")
    result = begin(spec, (replace(STEP, kind=kind),), now, 1, policy)
    succeeds_at = result.transaction.deadline_at - 10 * SECOND

    while not result.transaction.decided:
        event: Event = TimerFired()
        if result.calls:
            answer = Ok() if now >= succeeds_at else Pending()
            event = Answered("a", Operation.TRY, result.calls[0].attempt, answer)
        else:
            assert result.wake_at is not None
            now = result.wake_at
        result = step(result.transaction, event, now, policy)

    assert result.transaction.decision is Decision.CONFIRM


def test_deadline_blames_the_pending_try_and_not_its_unsent_follower_after_a_reload():
    follower = BranchSpec("b", Kind.SAGA, "p.ship", after=("a",))
    tx = begin(Spec("x", "n", HOUR_MS, b""), (STEP, follower), 1, 1, Policy()).transaction
    for event in Answered("a", Operation.TRY, 1, Pending()), Recovered(2):
        tx = step(tx, event, 2, Policy()).transaction
    for event in TimerFired(), Answered("a", Operation.TRY, 2, Pending()):
        tx = step(tx, event, tx.deadline_at - 1, Policy()).transaction

    tx = step(tx, TimerFired(), tx.deadline_at, Policy()).transaction

    assert tx.cancellation is not None
    assert (tx.cancellation.branch_id, tx.failed_branch_id) == ("a", "")


def test_cancel_is_never_given_up():
    assert run(STEP, [RAISED] * 30).state is State.CANCELLING
