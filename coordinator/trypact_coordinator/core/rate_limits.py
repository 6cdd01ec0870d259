"""The effect of a rate limit on a transaction. The runtime's `dispatch.pacing` enforces the limit.

A call that waits in the runtime counts as in flight. Waiting is no failure, so it changes neither
the attempts nor the last answer of a branch, and its duration is added to the retry budget.

A pivot requests its turn before it is marked as sent, because the mark removes the deadline. Until
then it stays REGISTERED, so that the deadline, the initiator and an operator can still cancel.
"""

from msgspec.structs import replace

from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Postponed, TurnGranted
from trypact_coordinator.core.policy import last_poll_at
from trypact_coordinator.core.polls import is_polled
from trypact_coordinator.core.state_machine import OUTSTANDING_OPERATION
from trypact_coordinator.core.transaction import (
    CANCELLABLE,
    Branch,
    BranchState,
    Entry,
    EntryKind,
    Failure,
    Operation,
    Transaction,
)

_UNSENT = frozenset({Failure.QUEUE_FULL, Failure.NO_INSTANCE})


def is_waiting(branch: Branch, operation: Operation, attempt: int) -> bool:
    """Whether a branch still has this call in flight. Attempt 0 is the turn of a pivot."""
    if not branch.in_flight or branch.attempt != attempt:
        return False
    return branch.awaits_turn or OUTSTANDING_OPERATION.get(branch.state) is operation


def postponed(draft: Draft, event: Postponed) -> None:
    """Take back a call that was not sent, and schedule it again."""
    index, branch = draft.find(event.branch_id)
    if not is_waiting(branch, event.operation, event.attempt):
        return
    tx, due_at = draft.tx, draft.now + event.delay_us
    is_cancellable_try = branch.state is BranchState.TRYING and branch.role in CANCELLABLE
    if is_cancellable_try and tx.decided:
        # The transaction was cancelled meanwhile, so the branch's Cancel is sent without a delay.
        due_at = 0
    elif is_cancellable_try and is_polled(tx, branch):
        last_at = last_poll_at(draft.policy, branch.spec.action, tx.deadline_at)
        due_at = min(due_at, last_at) if draft.now < last_at else due_at
    draft.branches[index] = replace(
        branch.with_longer_budget(event.waited_us + event.delay_us),
        in_flight=False,
        attempt=max(branch.attempt - 1, 0),
        due_at=due_at,
        awaits_rate_limit=True,
    )
    entry = Entry(draft.now, EntryKind.RATE_LIMITED, branch.spec.id, detail=event.limit)
    if not any(replace(each, at=entry.at) == entry for each in tx.timeline):
        draft.entries.append(entry)
    draft.write_lazily()


def turn_granted(draft: Draft, event: TurnGranted) -> None:
    """Let this step mark the pivot as sent, unless something else has prevented its call since."""
    index, branch = draft.find(event.branch_id)
    if branch.awaits_turn:
        draft.update_branch(index, in_flight=False, due_at=0)
        draft.turn_until = event.until


def was_never_tried(tx: Transaction, branch: Branch) -> bool:
    """Whether no Try of a branch was sent, so that the fence answers a Cancel without a handler."""
    # A restart sets `try_may_run_until` for each Try that it may have interrupted.
    if branch.tried or branch.try_may_run_until:
        return False
    return not any(
        entry.kind is EntryKind.OMITTED
        or (
            (entry.branch_id, entry.operation) == (branch.spec.id, Operation.TRY)
            and entry.failure not in _UNSENT
        )
        for entry in tx.timeline
    )
