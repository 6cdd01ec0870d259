"""An operator may close the row of a pivot only while none of its handlers can be running."""

import pytest
from trypact._shared.protocol.limits import LOST_PIVOT_CALL_MS
from trypact_coordinator.core.errors import PivotSent
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    ClosePivotCommand,
    Event,
    PauseCommand,
    Pending,
    Recovered,
    Retry,
    RetryCommand,
    Unknown,
)
from trypact_coordinator.core.policy import MILLISECOND, Policy
from trypact_coordinator.core.reconciliation import difference_of, missing_record
from trypact_coordinator.core.step import begin, step
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Failure,
    FenceStatus,
    HandlerException,
    Kind,
    Operation,
    Spec,
)

POLICY = Policy()
WAIT_US = (POLICY.call_timeout_ms + LOST_PIVOT_CALL_MS) * MILLISECOND
RAISED = Unknown("raised", Failure.HANDLER_FAILED)
TRANSIENT = Unknown("raised", Failure.PARTICIPANT_ERROR, exception=HandlerException("OSError"))
TIMED_OUT = Unknown("no answer", Failure.TIMED_OUT)
POSTPONED = Retry(0)
CLOSE = ClosePivotCommand("ada", "refunded by hand", Decision.CANCEL)


class Return:
    """A transaction whose only branch is a pivot, after these answers."""

    def __init__(self, *answers: Answer) -> None:
        self.now = 1_000_000_000
        pivot = BranchSpec("refund", Kind.SAGA, "payments.refund", pivot=True)
        self.tx = begin(
            Spec("x", "return", 60_000, b"f"), (pivot,), self.now, 1, POLICY
        ).transaction
        for answer in answers:
            self.answer(answer)

    def apply(self, event: Event) -> None:
        self.tx = step(self.tx, event, self.now, POLICY).transaction

    def answer(self, answer: Answer) -> None:
        self.now += 1
        if not self.tx.branches[0].in_flight:
            self.apply(RetryCommand("ada", "again"))
        self.apply(Answered("refund", Operation.TRY, self.tx.branches[0].attempt, answer))

    def rejection(self) -> str:
        try:
            step(self.tx, CLOSE, self.now, POLICY)
        except PivotSent as error:
            return str(error)
        return ""


@pytest.mark.parametrize(
    "answers",
    [
        [RAISED],
        [TRANSIENT],
        [POSTPONED],
        [Unknown("no such action", Failure.NO_HANDLER)],
        [Pending(), RAISED],
        [Unknown("down", Failure.DATABASE_UNAVAILABLE), RAISED],
        [RAISED, Retry(0, "not sent", Failure.QUEUE_FULL)],
    ],
    ids=str,
)
def test_pivot_can_be_closed_after_an_error_of_its_handler(answers: list[Answer]) -> None:
    assert Return(*answers).rejection() == ""


@pytest.mark.parametrize(
    ("answers", "rejection"),
    [
        ([], "is running"),
        ([RAISED, Pending()], "is pending"),
        ([RAISED, TIMED_OUT], "the latest call"),
        ([RAISED, Unknown("down", Failure.DATABASE_UNAVAILABLE)], "the latest call"),
        ([TRANSIENT, Unknown("HTTP 500", Failure.PARTICIPANT_ERROR)], "the latest call"),
        ([Retry(0, "not sent", Failure.NO_INSTANCE)], "the latest call"),
        ([TIMED_OUT, POSTPONED], "the latest call"),
    ],
    ids=str,
)
def test_pivot_stays_open_however_long_it_is_paused(answers: list[Answer], rejection: str) -> None:
    refund = Return(*answers)
    refund.apply(PauseCommand("ada", "checking"))
    refund.now += 2 * WAIT_US

    assert rejection in refund.rejection()


def test_pivot_can_be_closed_five_minutes_after_the_timeout_of_a_lost_call() -> None:
    refund = Return(RAISED, TIMED_OUT, RAISED)

    refund.now += WAIT_US - 2
    assert "Repeat the command in 1s" in refund.rejection()
    refund.now += 1
    assert refund.rejection() == ""


def test_wait_begins_again_while_an_instance_may_still_run_the_lost_call() -> None:
    refund = Return(TIMED_OUT)
    refund.now += WAIT_US
    refund.answer(POSTPONED)
    refund.answer(RAISED)

    assert "an earlier call" in refund.rejection()


@pytest.mark.parametrize(("is_due", "epoch"), [(True, 2), (False, 2), (True, 1)])
def test_restart_delays_the_command_only_if_a_retry_may_have_been_sent(is_due: bool, epoch: int):
    refund = Return(RAISED)
    refund.now += is_due * WAIT_US
    refund.apply(Recovered(epoch))
    refund.answer(RAISED)

    assert bool(refund.rejection()) == (is_due and epoch == 2)


def test_lost_history_delays_the_command_because_it_may_have_had_a_resume() -> None:
    refund = Return(RAISED)
    refund.apply(PauseCommand("ada", "checking"))

    refund.tx = step(refund.tx, Recovered(2), refund.now, Policy(lost_epoch=1)).transaction

    assert "an earlier call" in refund.rejection()


def test_closed_row_is_no_evidence_of_a_lost_decision() -> None:
    refund = Return(RAISED)
    refund.apply(CLOSE)

    assert missing_record(refund.tx, "refund", FenceStatus.CANCELLED, lost_epoch=0) == ""
    assert difference_of(refund.tx, refund.tx.branches[0], FenceStatus.CANCELLED) is None
