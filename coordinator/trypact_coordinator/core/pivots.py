"""An operator's decision in place of a pivot that keeps failing.

The command has three steps, so that the pivot cannot take effect after the decision:

1. `close_pivot_command` ends the calls of the pivot, in a forced record. No fence sees an external
   handler that is still running, so this step is rejected while one may be.
2. The participant closes the pivot's fence row, as for a skip.
3. `decide_for_pivot` records the decision. If the row had an answer, that answer decides.

After step 1, the transaction is stuck until the same command has reached step 3. The calls never
resume by a timer, a retry or a resume, because a delayed request could close the row beside them.
"""

from msgspec.structs import replace

from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.errors import PivotRunning, PivotSent
from trypact_coordinator.core.events import ClosePivotCommand, DecideCommand, PivotLeftOpen, Unknown
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.core.reconciliation import assume_pivot_refused, assume_tried
from trypact_coordinator.core.skips import result_of_skip
from trypact_coordinator.core.transaction import (
    CONNECTION_FAULTS,
    AnswerKind,
    Branch,
    BranchState,
    CancelCause,
    Cancellation,
    Decision,
    EntryKind,
    Failure,
    FenceStatus,
    Role,
    SkipResult,
    Transaction,
)
from trypact_coordinator.duration_syntax import write_ms

_DECISION_OF_ANSWER: dict[FenceStatus | None, Decision] = {
    FenceStatus.TRIED: Decision.CONFIRM,
    FenceStatus.REFUSED: Decision.CANCEL,
}
# The failures of a call that has not left the coordinator.
_UNSENT = frozenset({Failure.QUEUE_FULL, Failure.NO_INSTANCE, *CONNECTION_FAULTS})
# The failures that only the participant reports, when it has finished with the call.
_ENDED = frozenset(
    {
        Failure.HANDLER_FAILED,
        Failure.NO_HANDLER,
        Failure.DATABASE_UNAVAILABLE,
        Failure.TRY_TOO_LATE,
        Failure.CALL_KEY_REJECTED,
    }
)


def unanswered_pivot(tx: Transaction) -> Branch | None:
    """Return the pivot for whose answer a transaction waits; None if it waits for none."""
    pivots = (b for b in tx.branches if b.role is Role.PIVOT and b.state is not BranchState.TRIED)
    return next(pivots, None) if tx.pivot_sent else None


def may_leave_handler_running(answer: Unknown) -> bool:
    """Whether a call has ended without an answer from its participant, which may still run it."""
    is_reported = answer.failure in _ENDED or answer.exception or answer.fence_id
    return not (is_reported or answer.failure in _UNSENT)


def may_wait_for_lost_call(branch: Branch) -> bool:
    """Whether a RETRY may mean that an earlier call still runs, instead of being the handler's."""
    return branch.handler_may_run_until > 0


def with_lost_call(draft: Draft, branch: Branch, timeout_at: int) -> Branch:
    """Return a branch after a call whose end is unknown. The handler of a pivot has no deadline."""
    if branch.role is not Role.PIVOT:
        return branch
    until = max(timeout_at, draft.now) + draft.policy.lost_pivot_call_ms * MILLISECOND
    return replace(branch, handler_may_run_until=max(until, branch.handler_may_run_until))


def close_pivot_command(draft: Draft, event: ClosePivotCommand) -> None:
    """End the calls of the pivot, so that its row can be closed. Raises PivotSent."""
    pivot = unanswered_pivot(draft.tx)
    if pivot is None:
        return
    earlier = pivot.closed_for or event.found_closed_for
    if earlier not in (None, event.decision):
        raise _unfinished_command(draft.tx, earlier)
    if earlier is None:
        _require_failed_handler(draft, pivot)
    if not pivot.closed_for:
        draft.update_branch(draft.find(pivot.spec.id)[0], closed_for=event.decision, stuck=True)
        event = _with_audit_detail(event, "closing the pivot")
        draft.log_command(EntryKind.PIVOT_CLOSING, event, pivot.spec.id)


def require_open_pivot(tx: Transaction) -> None:
    """Raise PivotSent if an operator has ended the calls of the pivot, and has not decided yet."""
    if (pivot := unanswered_pivot(tx)) and pivot.closed_for:
        raise _unfinished_command(tx, pivot.closed_for)


def _unfinished_command(tx: Transaction, decision: Decision) -> PivotSent:
    name = decision.name.lower()
    return PivotSent(
        f"an earlier command has begun to {name} transaction {tx.xid} in place of its pivot, "
        f"which cannot be undone; complete it with `trypact tx {name} --for-pivot`"
    )


def _require_failed_handler(draft: Draft, pivot: Branch) -> None:
    subject, participant = f"the pivot {pivot.spec.id}", pivot.spec.participant
    if pivot.in_flight:
        raise PivotRunning(
            f"a call of {subject} is running or queued, and may take effect. Pause the "
            "transaction, and repeat the command when that call has ended"
        )
    if pivot.pending:
        raise PivotSent(
            f"{subject} is pending, so it may still take effect. Let {participant} complete or "
            "refuse it"
        )
    if not _has_handler_failed(draft.tx, pivot):
        raise PivotSent(
            f"the latest call of {subject} has not returned an error of its handler, so it may "
            f"have taken effect, or may still do so. Repair {participant}, and "
            f"{'resume' if draft.tx.paused else 'retry'} the transaction"
        )
    if draft.now < pivot.handler_may_run_until:
        seconds = -((draft.now - pivot.handler_may_run_until) // SECOND)
        raise PivotSent(
            f"an earlier call of {subject} has ended without an answer, so its handler may still "
            f"be running. Repeat the command in {write_ms(1_000 * seconds)}"
        )


def _has_handler_failed(tx: Transaction, pivot: Branch) -> bool:
    """Whether the latest call that was sent has raised an error, or has found no handler."""
    answers = (e for e in reversed(tx.timeline) if e.answer and e.branch_id == pivot.spec.id)
    latest = next((entry for entry in answers if entry.failure not in _UNSENT), None)
    if latest is None:
        return False
    if latest.failure is Failure.PARTICIPANT_ERROR:
        # The libraries report a transient exception of a handler with this failure.
        return pivot.last_exception is not None and pivot.last_exception.at == latest.at
    if latest.answer is AnswerKind.RETRY and latest.failure is None:
        return not may_wait_for_lost_call(pivot)
    return latest.failure in (Failure.HANDLER_FAILED, Failure.NO_HANDLER)


def pivot_left_open(draft: Draft, event: PivotLeftOpen) -> None:
    """Call the pivot again, because its participant cannot close a row."""
    if pivot := unanswered_pivot(draft.tx):
        draft.update_branch(draft.find(pivot.spec.id)[0], closed_for=None)
        draft.write_forced()


def decide_for_pivot(draft: Draft, event: DecideCommand, pivot: Branch) -> None:
    """Record the decision, and skip the pivot, so that no replay runs its handler.

    A completer may have stored an answer just before the row was closed. That answer then decides,
    although the row has lost its result or its reason.
    """
    row, (index, _) = event.row, draft.find(pivot.spec.id)
    answered = _DECISION_OF_ANSWER.get(row.previous_status) if row else None
    decision = answered or event.decision
    if decision is Decision.CONFIRM:
        assume_tried(draft, {})
        kind, why = EntryKind.CONFIRM_BY_OPERATOR, None
    else:
        assume_pivot_refused(draft)
        kind = EntryKind.CANCEL_BY_OPERATOR
        why = Cancellation(CancelCause.OPERATOR, event.reason, event.actor)
        if answered:
            why = Cancellation(CancelCause.REFUSED, "the reason is lost", branch_id=pivot.spec.id)
    if not answered:
        draft.log_command(kind, event)
    draft.decide(decision, why)
    result = result_of_skip(draft.tx, pivot, row) if row else SkipResult.JOURNAL_ONLY
    draft.update_branch(index, state=BranchState.SKIPPED, tried=False, stuck=False)
    event = _with_audit_detail(event, f"for the pivot: {result.name}")
    draft.log_command(EntryKind.SKIPPED, event, pivot.spec.id, result)


def _with_audit_detail[CommandT: (ClosePivotCommand, DecideCommand)](
    command: CommandT, detail: str
) -> CommandT:
    return replace(command, audit=command.audit and replace(command.audit, detail=detail))
