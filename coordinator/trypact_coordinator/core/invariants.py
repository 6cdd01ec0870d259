"""The invariants that each step checks before it sends a call or writes a record.

They restate the protocol's guarantees without the transition tables, so that a bug in a table or in
an event's handler freezes one transaction instead of moving money. Each check concerns only what
the step itself does. An operator can therefore resume the transaction once the bug is fixed.
"""

from collections.abc import Iterable

from trypact_coordinator.core.errors import InvariantViolated
from trypact_coordinator.core.transaction import (
    DECISION_OF,
    NEVER,
    Branch,
    BranchState,
    Decision,
    DeliverOn,
    Operation,
    Role,
    State,
    Transaction,
)

_OTHER_DECISION = {DeliverOn.CONFIRM: Decision.CANCEL, DeliverOn.CANCEL: Decision.CONFIRM}
# The states in which a decision leaves a tcc or saga branch. SKIPPED is allowed for both, because
# the operator corrects the data of such a branch.
_FINAL_STATES = {
    State.CONFIRMED: {BranchState.CONFIRMED, BranchState.SKIPPED},
    State.CANCELLED: {BranchState.CANCELLED, BranchState.REFUSED, BranchState.SKIPPED},
}


def check_call(tx: Transaction, branch: Branch, operation: Operation, now: int) -> None:
    """Check that an operation may be sent to a branch."""
    if operation is Operation.TRY:
        if tx.state is not (State.CONFIRMING if branch.role is Role.RETRIABLE else State.TRYING):
            _fail(f"Try was to be sent in a {tx.state.name} transaction")
        elif branch.spec.pivot and tx.deadline_at != NEVER:
            _fail("a pivot was to be sent while the deadline could still cancel")
        elif branch.closed_for:
            _fail("a pivot was to be sent although an operator is closing its row")
    elif operation is Operation.CONFIRM:
        if tx.state is not State.CONFIRMING:
            _fail(f"Confirm was to be sent in a {tx.state.name} transaction")
    elif operation is Operation.CANCEL:
        if tx.state is not State.CANCELLING:
            _fail(f"Cancel was to be sent in a {tx.state.name} transaction")
        elif now < branch.try_may_run_until and branch.state is BranchState.TRYING:
            _fail("Cancel was to be sent while its Try may still be running")
    elif tx.state is State.TRYING or tx.decision is _OTHER_DECISION.get(branch.spec.on):
        _fail(f"a delivery was to be sent in a {tx.state.name} transaction")


def check_cancel_decision(branches: Iterable[Branch]) -> None:
    """Check that no pivot is outstanding or OK, because no Cancel could undo it."""
    for branch in branches:
        if branch.spec.pivot and branch.state in (BranchState.TRYING, BranchState.TRIED):
            _fail("Cancel was decided although the pivot may have committed")


def check_settlement(state: State, branches: Iterable[Branch]) -> None:
    """Check atomicity: each tcc and saga branch has ended as the decision demands."""
    final = _FINAL_STATES[state]
    for branch in branches:
        if branch.state not in final and not branch.spec.is_delivery:
            _fail(f"a {state.name} transaction would have a {branch.state.name} branch")


def check_new_state(before: State, after: State, is_forced: bool) -> None:
    """Check that a decision is durable before it has an effect, and that it never changes."""
    if before is State.TRYING:
        if not is_forced:
            _fail("the decision would have no forced record")
    elif DECISION_OF[before] is not DECISION_OF[after]:
        _fail(f"a {before.name} transaction would become {after.name}")


def check_without_timer(tx: Transaction, branches: Iterable[Branch]) -> None:
    """Check that an open transaction without a call or a timer waits for an operator."""
    is_closing = not tx.decided and any(branch.closed_for for branch in branches)
    if not (tx.paused or tx.is_in_doubt or is_closing):
        _fail("an open transaction would have neither a call nor a timer")


def _fail(why: str) -> None:
    raise InvariantViolated(why)
