"""Describes a transaction in one sentence, for lists.

`explain` has the complete description.
"""

from collections.abc import Sequence

from trypact_coordinator.core.sentences import cancel_reason, dispute, last_error, operation_name
from trypact_coordinator.core.transaction import (
    AnswerKind,
    Branch,
    BranchState,
    CancelCause,
    Decision,
    State,
    Transaction,
)
from trypact_coordinator.durations import in_words
from trypact_coordinator.server.explain.progress import (
    cancelled_deliveries,
    expires_at,
    failed_calls,
    incomplete_branches,
    is_paused_by_loss,
    next_delivery,
)
from trypact_coordinator.server.explain.undoing import end_of_pause
from trypact_coordinator.text import abridged, one_line


def headline(
    tx: Transaction, blocking: Sequence[Branch], now: int = 0, paused_limits: Sequence[str] = ()
) -> str:
    """Return what happened to a transaction, or what it waits for.

    Args:
        tx: the transaction.
        blocking: its `blocking_branches`.
        now: the journal's time; by default the time at which the transaction was settled.
        paused_limits: the names of the paused rate limits that its open branches have.
    """
    text = _state(tx, blocking, paused_limits)
    if now and blocking and blocking[0].pending and expires_at(tx) > now:
        return f"{text}; expires in {in_words(expires_at(tx) - now)}"
    return f"{text}; {next_delivery(tx, now or tx.settled_at)}" if tx.scheduled else text


def _state(tx: Transaction, blocking: Sequence[Branch], paused_limits: Sequence[str]) -> str:
    if tx.frozen:
        return f"Frozen: {one_line(tx.frozen)}"
    if disagreement := dispute(tx):
        return disagreement.capitalize()
    if blocking and blocking[0].stuck:
        return outstanding_call(tx, blocking[0])
    if tx.state is State.CONFIRMED:
        return _confirmed(tx, blocking)
    if tx.decision is Decision.CANCEL:
        return _cancelled(tx, paused_limits)
    if tx.paused:
        return (
            "Paused after the journal lost history"
            if is_paused_by_loss(tx)
            else "An operator paused it"
        )
    if blocking:
        return outstanding_call(tx, blocking[0])
    if tx.state is State.TRYING and all(b.state is BranchState.TRIED for b in tx.branches):
        return "Waiting for its initiator to commit or roll back"
    return "In progress"


def outstanding_call(tx: Transaction, branch: Branch) -> str:
    """Describe the call for which a branch waits, with its last error."""
    participant = branch.spec.participant
    operation = operation_name(tx, branch)
    if branch.awaits_initiator:
        return "Waiting for its initiator to store its rows"
    if branch.pending and branch.is_provisional:
        return f"Waiting for its payment at {participant}"
    if branch.pending:
        return f"{participant} accepted {operation} and has not reported the result"
    if branch.last_answer is AnswerKind.REFUSED:
        return f"{participant} refused {operation}: {one_line(branch.reason)}"
    if failed_calls(tx, branch):
        return f"{operation} fails at {participant}: {one_line(last_error(branch))}"
    return f"{operation} of {branch.spec.action} is outstanding"


def _confirmed(tx: Transaction, blocking: Sequence[Branch]) -> str:
    parts = [f"Confirmed in {in_words(tx.settled_at - tx.created_at)}"]
    if tx.branches and all(branch.spec.is_delivery for branch in tx.branches):
        # Such a transaction is confirmed at once, so only its deliveries are of interest.
        delivered = [branch for branch in tx.branches if branch.state is BranchState.DELIVERED]
        parts = [f"Delivered {_actions(delivered)}" if delivered else "Confirmed"]
    if cancelled := cancelled_deliveries(tx):
        parts.append(f"timer {_actions(cancelled)} cancelled")
    if blocking and failed_calls(tx, blocking[0]):
        return "; ".join([*parts, outstanding_call(tx, blocking[0])])
    return "; ".join([*parts, *incomplete_branches(tx)])


def _actions(branches: Sequence[Branch]) -> str:
    more = len(branches) - 1
    return branches[0].spec.action + (f" and {more} more" if more else "")


def _cancelled(tx: Transaction, paused_limits: Sequence[str]) -> str:
    reason = one_line(cancel_reason(tx))
    refused, failed = tx.branch(tx.refused_branch_id), tx.branch(tx.failed_branch_id)
    if refused:
        text = f"{refused.spec.participant} refused: {reason}"
    elif failed:
        text = f"{failed.spec.participant} failed: {reason}"
    elif tx.cancellation and tx.cancellation.cause is CancelCause.OPERATOR:
        text = f"Cancelled {reason}"
    else:
        text = f"Cancelled: {reason}"
    parts = [text]
    if paid := abridged(branch.spec.id for branch in tx.completed_pending_tries):
        parts.append(f"{paid} had succeeded")
    if tx.settled:
        parts += incomplete_branches(tx)
    elif until := end_of_pause(tx, paused_limits):
        parts.append(f"its release or refund waits until {until}")
    else:
        parts.append("reservations are being released")
    return "; ".join(parts)
