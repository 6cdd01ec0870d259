"""Finds the branches that block a transaction, their failures and their next attempts.

Pure functions, used by lists, headlines and explanations.
"""

from collections.abc import Sequence

from trypact.v1 import admin_pb2

from trypact_coordinator.core.deferral import is_ready_but_unsent
from trypact_coordinator.core.holds import holds
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.polls import is_polled
from trypact_coordinator.core.state_machine import (
    OUTSTANDING_OPERATION,
    operation_of_branch,
)
from trypact_coordinator.core.transaction import (
    NEVER,
    SETTLED,
    SETTLING,
    AnswerKind,
    Branch,
    BranchState,
    EntryKind,
    Operation,
    State,
    Transaction,
)
from trypact_coordinator.durations import in_words
from trypact_coordinator.text import plural

# The default policy suffices here, because no setting changes the duration of a hold.
_POLICY = Policy()


def next_attempt_at(tx: Transaction, branch: Branch) -> int:
    """Return the time of the next call; 0 while a call is in flight or none is scheduled."""
    operation = operation_of_branch(tx, branch)
    is_stopped = tx.paused or tx.frozen or tx.is_in_doubt or branch.closed_for
    if operation is None or branch.in_flight or is_stopped:
        return 0
    if operation is Operation.CANCEL and branch.state is BranchState.TRYING:
        return max(branch.due_at, branch.try_may_run_until)
    due_at = max([branch.due_at, *holds_of(tx, branch).values()])
    return due_at if due_at < NEVER else 0


def holds_of(tx: Transaction, delivery: Branch) -> dict[str, int]:
    """Return the end of each hold that delays a delivery, by branch id; see `core.holds`."""
    is_unsent = delivery.spec.is_delivery and delivery.state is BranchState.REGISTERED
    if not is_unsent or tx.state not in SETTLING or tx.paused or tx.frozen:
        return {}
    # While the delivery waits for its `after`, a hold with an end may be over already.
    follows = any(b.spec.id in delivery.spec.after and b.state not in SETTLED for b in tx.branches)
    return {
        step.spec.id: ends_at
        for step, ends_at in holds(tx, _POLICY)
        if ends_at == NEVER or (ends_at > delivery.due_at and not follows)
    }


def first_failure_at(tx: Transaction, branch: Branch) -> int:
    """Return when the branch's current operation first failed or was pending; 0 for neither.

    For a failing poll, it is the first failure since the last PENDING, unless the branch is stuck.
    """
    operation = operation_of_branch(tx, branch)
    if operation is None:
        return 0
    first_at = 0
    for entry in tx.timeline:
        if entry.branch_id != branch.spec.id or entry.operation is not operation:
            continue
        if entry.answer is AnswerKind.PENDING and not (branch.pending or branch.stuck):
            first_at = 0
        elif entry.answer is not AnswerKind.OK:
            first_at = first_at or entry.at
    return first_at


def blocking_branches(tx: Transaction) -> list[Branch]:
    """Return the branches with a call in flight or scheduled: stuck first, then by failed calls.

    Excludes branches that wait for others (`after`). Deliveries are included once the transaction
    is settled.
    """
    if tx.due_at is None or tx.is_in_doubt:  # most transactions in a list are closed
        return []
    blocking = [
        branch
        for branch in tx.branches
        if _is_active(tx, branch) and (tx.settled or not branch.spec.is_delivery)
    ]
    return sorted(blocking, key=lambda branch: (not branch.stuck, -failed_calls(tx, branch)))


def deferred_branches(tx: Transaction, now: int) -> list[Branch]:
    """Return the branches whose Try waits for that of a refusing action; see `core.deferral`.

    A deferral is not stored, but nothing else keeps such a Try from being sent.
    """
    if tx.decided or tx.paused or now >= tx.deadline_at:
        return []
    return [branch for branch in tx.branches if is_ready_but_unsent(branch, tx.branches)]


def _is_active(tx: Transaction, branch: Branch) -> bool:
    operation = operation_of_branch(tx, branch)
    if operation is None:
        return False
    may_still_run = branch.state is BranchState.TRYING or branch.awaits_turn
    return (
        may_still_run or OUTSTANDING_OPERATION.get(branch.state) is operation or branch.due_at > 0
    )


def failed_calls(tx: Transaction, branch: Branch) -> int:
    """Return the number of failed calls of the current operation, since any last PENDING."""
    if OUTSTANDING_OPERATION.get(branch.state) is not operation_of_branch(tx, branch):
        return 0
    if is_polled(tx, branch):
        # A refusal, which is not counted in `failures`, has failed too.
        return 0 if branch.pending else max(branch.failures, 1)
    return branch.attempt - branch.in_flight


def mark_of(tx: Transaction, blocking: Sequence[Branch]) -> admin_pb2.TransactionMark.ValueType:
    """Return the TransactionMark of a transaction.

    Args:
        tx: the transaction.
        blocking: its `blocking_branches`.
    """
    if tx.stuck:
        return admin_pb2.TRANSACTION_MARK_STUCK
    if tx.scheduled:
        return admin_pb2.TRANSACTION_MARK_SCHEDULED
    if tx.paused and tx.due_at is not None:
        return admin_pb2.TRANSACTION_MARK_PAUSED
    if tx.state is State.CONFIRMED:
        return admin_pb2.TRANSACTION_MARK_CONFIRMED
    if tx.state is State.CANCELLED:
        return admin_pb2.TRANSACTION_MARK_CANCELLED
    if any(is_failing(tx, branch) for branch in blocking):
        return admin_pb2.TRANSACTION_MARK_RETRYING
    if is_waiting(tx, blocking):
        return admin_pb2.TRANSACTION_MARK_WAITING
    return admin_pb2.TRANSACTION_MARK_IN_PROGRESS


def is_waiting(tx: Transaction, blocking: Sequence[Branch]) -> bool:
    """Return whether a transaction only waits for a time, a report or its initiator."""
    return not any(
        is_failing(tx, branch) or (branch.in_flight and not branch.pending) for branch in blocking
    )


def is_failing(tx: Transaction, branch: Branch) -> bool:
    """Return whether a call of the branch's current operation has failed."""
    return not branch.pending and failed_calls(tx, branch) > 0


def can_be_retried(tx: Transaction, branch: Branch) -> bool:
    """Return whether a branch has a call that an operator can retry now."""
    has_begun = branch.attempt or branch.awaits_initiator
    is_waiting = not (branch.in_flight or branch.closed_for)
    return bool(has_begun and is_waiting and operation_of_branch(tx, branch))


def incomplete_branches(tx: Transaction) -> list[str]:
    """Count the pending, failed and skipped branches of a settled transaction, in words."""
    states = [branch.state for branch in tx.branches]
    pending = len([state for state in states if state not in SETTLED])
    undelivered = states.count(BranchState.UNDELIVERED)
    skipped = states.count(BranchState.SKIPPED)
    parts = []
    if pending and not tx.scheduled:
        parts.append(f"{plural(pending, 'delivery is', 'deliveries are')} pending")
    if undelivered:
        parts.append(f"{plural(undelivered, 'delivery', 'deliveries')} failed permanently")
    if skipped:
        parts.append(f"{plural(skipped, 'branch was', 'branches were')} skipped by an operator")
    return parts


def cancelled_deliveries(tx: Transaction) -> list[Branch]:
    """Return the delayed deliveries that the initiator cancelled before they were due."""
    ids = {entry.branch_id for entry in tx.timeline if entry.kind is EntryKind.DELIVERY_CANCELLED}
    return [branch for branch in tx.branches if branch.spec.id in ids]


def is_paused_by_loss(tx: Transaction) -> bool:
    """Return whether the coordinator has paused a transaction, after a loss of history."""
    pauses = [entry for entry in tx.timeline if entry.kind is EntryKind.PAUSED]
    return tx.paused and bool(pauses) and not pauses[-1].actor


def deadline_note(tx: Transaction) -> str:
    """Return a sentence to append if the deadline can cancel a transaction during a pause."""
    return " The deadline still applies." if expires_at(tx) else ""


def expires_at(tx: Transaction) -> int:
    """Return when the deadline cancels a transaction; 0 if it no longer can."""
    return 0 if tx.decided or tx.pivot_sent or tx.is_in_doubt or tx.frozen else tx.deadline_at


def next_delivery(tx: Transaction, now: int) -> str:
    """Describe the next call of a scheduled transaction: "sends order.expire in 14 minutes"."""
    unsent = {branch.spec.id: branch for branch in tx.branches if branch.state not in SETTLED}
    timed = [branch for branch in unsent.values() if unsent.keys().isdisjoint(branch.spec.after)]
    first = min(timed, key=lambda branch: branch.due_at)
    when = f"in {in_words(first.due_at - now)}" if first.due_at > now else "now"
    more = len(unsent) - 1
    others = f", then {plural(more, 'more delivery', 'more deliveries')}" if more else ""
    return f"sends {first.spec.action} {when}{others}"
