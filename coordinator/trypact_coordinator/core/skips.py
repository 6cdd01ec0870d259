"""An operator's skip of a branch, and its result.

The participant has already closed the branch's fence row, so the skip checks nothing again: that
row cannot be reopened.
"""

from msgspec.structs import replace
from trypact._shared.protocol.refusals import decode_reason

from trypact_coordinator.core.causes import branch_cause_id
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.errors import (
    BranchSettled,
    CauseChanged,
    NotDecided,
    NothingToChange,
    PivotSent,
)
from trypact_coordinator.core.events import SkipCommand, SkippedRow
from trypact_coordinator.core.reconciliation import decision_shown, final_status
from trypact_coordinator.core.state_machine import BranchTrigger, last_operation
from trypact_coordinator.core.transaction import (
    SETTLED,
    AnswerKind,
    Branch,
    BranchState,
    EntryKind,
    FenceStatus,
    Operation,
    SkipResult,
    Transaction,
)

_F = FenceStatus
_PENDING = frozenset({_F.TRY_PENDING, _F.CONFIRM_PENDING, _F.CANCEL_PENDING, _F.DELIVER_PENDING})
# The code with which a fence refuses the calls of a skipped branch.
_REFUSAL_CODE = "BRANCH_SKIPPED"


def skip_command(draft: Draft, event: SkipCommand) -> None:
    """Settle a branch without a further call, and record the result of the skip.

    A command with a row was checked before the fence received it. It is recorded even if the branch
    has changed since, because the row cannot be opened again.
    """
    index, branch = draft.find(event.branch_id)
    row = event.row
    if row is None:
        _require_skippable(draft.tx, branch, event.cause)
    result = result_of_skip(draft.tx, branch, row) if row else SkipResult.JOURNAL_ONLY
    if branch.state not in SETTLED:
        draft.move_branch(index, BranchTrigger.SKIP, in_flight=False, stuck=False)
    elif branch.is_contradicted or (row and row.closed):
        # The only change of a settled branch. The closed row may itself have settled it: a refusal
        # ends a notice.
        draft.update_branch(index, state=BranchState.SKIPPED, stuck=False)
    if event.audit:
        event = replace(event, audit=replace(event.audit, detail=result.name))
    draft.log_command(EntryKind.SKIPPED, event, event.branch_id, result)


def _require_skippable(tx: Transaction, branch: Branch, cause: str) -> None:
    if branch.is_contradicted or branch.state not in SETTLED:
        if cause and branch_cause_id(tx, branch) != cause:
            raise CauseChanged
    elif branch.state is BranchState.SKIPPED:
        raise NothingToChange
    elif tx.decided:
        raise BranchSettled
    if tx.pivot_sent:
        # NotDecided would advise a Cancel or the deadline, but neither ends a pivot that was sent.
        raise PivotSent
    if not tx.decided:
        raise NotDecided


def result_of_skip(tx: Transaction, branch: Branch, row: SkippedRow) -> SkipResult:
    """Return what the answer of a fence shows of the effect of a skipped branch."""
    status = row.previous_status
    operation = last_operation(branch.role, tx.decision)
    if status is _F.MISSING and row.may_be_cleaned:
        return SkipResult.NO_RECORD
    lacks_effect = status in (_F.MISSING, _F.REFUSED)
    if lacks_effect and operation is Operation.CANCEL:
        return SkipResult.NOT_TRIED if tx.has_stored_try(branch) else SkipResult.NOTHING_TO_UNDO
    is_unwanted = _is_unwanted_delivery(tx, branch)
    if not row.closed:
        is_final = status is final_status(branch.spec.kind, tx.decision)
        agrees = is_final and not is_unwanted and not branch.has_diverged
        return SkipResult.ALREADY_APPLIED if agrees else SkipResult.CONTRADICTED
    if status is _F.TRIED and operation is Operation.TRY:
        # A pivot has succeeded just before its row was closed for a Cancel.
        return SkipResult.ALREADY_APPLIED
    if status in _PENDING:
        return SkipResult.PENDING
    if lacks_effect and operation is Operation.CONFIRM:
        return SkipResult.NOT_TRIED
    return SkipResult.NOTHING_TO_UNDO if is_unwanted else SkipResult.NOT_APPLIED


def _is_unwanted_delivery(tx: Transaction, branch: Branch) -> bool:
    """Whether a branch is a delivery for the other decision, or its initiator has cancelled it."""
    if not branch.spec.is_delivery:
        return False
    kinds = {entry.kind for entry in tx.timeline if entry.branch_id == branch.spec.id}
    is_due = decision_shown(branch, _F.DELIVERED) in (None, tx.decision)
    return not is_due or EntryKind.DELIVERY_CANCELLED in kinds


def is_skip_unrecorded(branch: Branch) -> bool:
    """Whether a fence refuses a branch as skipped, so that only another skip can settle it."""
    is_refused = branch.stuck and branch.last_answer is AnswerKind.REFUSED
    return is_refused and is_refusal_of_closed_row(branch.reason)


def is_refusal_of_closed_row(reason: str) -> bool:
    """Whether a refusal is the answer of a fence row that a skip has closed."""
    return decode_reason(reason)[0] == _REFUSAL_CODE
