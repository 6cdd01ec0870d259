"""The transition tables of transactions and branches, and the operations of each role.

All kinds of branches share one state machine. A state and trigger without an entry raise
IllegalTransition, which freezes the transaction. docs/explanation/state-machines.md is generated
from these tables.
"""

from enum import StrEnum
from functools import cache
from typing import NamedTuple

from trypact_coordinator.core.errors import IllegalTransition
from trypact_coordinator.core.transaction import (
    SETTLED,
    Branch,
    BranchState,
    Decision,
    DeliverOn,
    Operation,
    Role,
    State,
    Transaction,
)


class Trigger(StrEnum):
    """The cause of a transaction's transition."""

    DECIDE_CONFIRM = "decide confirm"
    DECIDE_CANCEL = "decide cancel"
    ALL_SETTLED = "all tcc and saga branches settled"


class BranchTrigger(StrEnum):
    """The cause of a branch's transition."""

    SEND_TRY = "send try"
    SEND_CONFIRM = "send confirm"
    SEND_CANCEL = "send cancel"
    SEND_DELIVER = "send deliver"
    OK = "ok"
    # OK to the Try of a step after the pivot. It has no further operation.
    DONE = "ok, after the pivot"
    REFUSED = "refused"
    # The Try may run without a call of this coordinator: the last one may have sent it without a
    # record, or the initiator runs it as its local commit.
    MAY_HAVE_BEEN_SENT = "try may have been sent"
    # Cancelled before its Try was sent.
    RELEASE = "nothing to cancel"
    # Confirmed, and the role has no Confirm operation.
    KEEP = "nothing to confirm"
    # The delivery is for the other decision, or its initiator has cancelled it.
    NOT_APPLICABLE = "not needed"
    GIVE_UP = "give up"
    SKIP = "skip"


TRANSACTION: dict[tuple[State, Trigger], State] = {
    (State.TRYING, Trigger.DECIDE_CONFIRM): State.CONFIRMING,
    (State.TRYING, Trigger.DECIDE_CANCEL): State.CANCELLING,
    (State.CONFIRMING, Trigger.ALL_SETTLED): State.CONFIRMED,
    (State.CANCELLING, Trigger.ALL_SETTLED): State.CANCELLED,
}

_B = BranchState
_T = BranchTrigger

BRANCH: dict[tuple[BranchState, BranchTrigger], BranchState] = {
    # Before the decision.
    (_B.REGISTERED, _T.SEND_TRY): _B.TRYING,
    (_B.REGISTERED, _T.MAY_HAVE_BEEN_SENT): _B.TRYING,
    (_B.TRYING, _T.SEND_TRY): _B.TRYING,
    (_B.TRYING, _T.OK): _B.TRIED,
    (_B.TRYING, _T.REFUSED): _B.REFUSED,
    # After Confirm.
    (_B.TRIED, _T.KEEP): _B.CONFIRMED,
    (_B.TRIED, _T.SEND_CONFIRM): _B.CONFIRMING,
    (_B.CONFIRMING, _T.SEND_CONFIRM): _B.CONFIRMING,
    (_B.CONFIRMING, _T.OK): _B.CONFIRMED,
    (_B.TRYING, _T.DONE): _B.CONFIRMED,
    # After Cancel, which is sent to every branch whose Try may have run.
    (_B.REGISTERED, _T.RELEASE): _B.CANCELLED,
    (_B.TRYING, _T.SEND_CANCEL): _B.CANCELLING,
    (_B.TRIED, _T.SEND_CANCEL): _B.CANCELLING,
    (_B.CANCELLING, _T.SEND_CANCEL): _B.CANCELLING,
    (_B.CANCELLING, _T.OK): _B.CANCELLED,
    # Deliveries, after either decision.
    (_B.REGISTERED, _T.NOT_APPLICABLE): _B.NOT_NEEDED,
    (_B.REGISTERED, _T.SEND_DELIVER): _B.DELIVERING,
    (_B.DELIVERING, _T.SEND_DELIVER): _B.DELIVERING,
    (_B.DELIVERING, _T.OK): _B.DELIVERED,
    (_B.DELIVERING, _T.GIVE_UP): _B.UNDELIVERED,
    # Skipped by an operator, after the decision.
    (_B.REGISTERED, _T.SKIP): _B.SKIPPED,
    (_B.TRYING, _T.SKIP): _B.SKIPPED,
    (_B.TRIED, _T.SKIP): _B.SKIPPED,
    (_B.CONFIRMING, _T.SKIP): _B.SKIPPED,
    (_B.CANCELLING, _T.SKIP): _B.SKIPPED,
    (_B.DELIVERING, _T.SKIP): _B.SKIPPED,
}


class Operations(NamedTuple):
    """The operations of a role: before the decision, after Confirm, and after Cancel."""

    before: Operation | None
    on_confirm: Operation | None
    on_cancel: Operation | None


OPERATIONS: dict[Role, Operations] = {
    Role.TCC: Operations(Operation.TRY, Operation.CONFIRM, Operation.CANCEL),
    Role.SAGA: Operations(Operation.TRY, None, Operation.CANCEL),
    Role.MESSAGE: Operations(None, Operation.DELIVER, Operation.DELIVER),
    Role.NOTICE: Operations(None, Operation.DELIVER, Operation.DELIVER),
    Role.PIVOT: Operations(Operation.TRY, None, None),
    Role.RETRIABLE: Operations(None, Operation.TRY, None),
}

SEND: dict[Operation, BranchTrigger] = {
    Operation.TRY: BranchTrigger.SEND_TRY,
    Operation.CONFIRM: BranchTrigger.SEND_CONFIRM,
    Operation.CANCEL: BranchTrigger.SEND_CANCEL,
    Operation.DELIVER: BranchTrigger.SEND_DELIVER,
}

# The state after an operation was sent, for each state in which it may be sent.
STATE_AFTER_SEND: dict[tuple[BranchState, Operation], BranchState] = {
    (state, operation): BRANCH[state, trigger]
    for operation, trigger in SEND.items()
    for state in BranchState
    if (state, trigger) in BRANCH
}

# The operation that a branch in this state waits for.
OUTSTANDING_OPERATION: dict[BranchState, Operation] = {
    BranchState.TRYING: Operation.TRY,
    BranchState.CONFIRMING: Operation.CONFIRM,
    BranchState.CANCELLING: Operation.CANCEL,
    BranchState.DELIVERING: Operation.DELIVER,
}

_DELIVERED_AFTER = {
    DeliverOn.CONFIRM: (Decision.CONFIRM,),
    DeliverOn.CANCEL: (Decision.CANCEL,),
    DeliverOn.ANY: (Decision.CONFIRM, Decision.CANCEL),
}


def next_state(state: State, trigger: Trigger) -> State:
    """Return the next state of a transaction. Raises IllegalTransition."""
    try:
        return TRANSACTION[state, trigger]
    except KeyError:
        raise IllegalTransition(
            f"a {state.name} transaction has no transition for: {trigger.value}"
        ) from None


def next_branch_state(state: BranchState, trigger: BranchTrigger) -> BranchState:
    """Return the next state of a branch. Raises IllegalTransition."""
    try:
        return BRANCH[state, trigger]
    except KeyError:
        raise IllegalTransition(
            f"a {state.name} branch has no transition for: {trigger.value}"
        ) from None


def operation_of_branch(tx: Transaction, branch: Branch) -> Operation | None:
    """Return the branch's next operation, or None if it has none at present."""
    if branch.state in SETTLED:
        return None
    return next_operation(branch.role, tx.decision, branch.state)


def last_operation(role: Role, decision: Decision) -> Operation:
    """Return the operation after which a branch's fence row shows a decision."""
    if decision is Decision.CANCEL:
        return OPERATIONS[role].on_cancel or Operation.CANCEL
    return OPERATIONS[role].on_confirm or Operation.TRY


@cache
def settles_without_call(
    role: Role, on: DeliverOn, decision: Decision, state: BranchState
) -> BranchTrigger | None:
    """Return the trigger that settles a branch at the decision without a call, or None."""
    on_confirm = OPERATIONS[role].on_confirm
    if state is BranchState.REGISTERED and on_confirm is Operation.DELIVER:
        return None if decision in _DELIVERED_AFTER[on] else BranchTrigger.NOT_APPLICABLE
    if state is BranchState.REGISTERED and decision is Decision.CANCEL:
        return BranchTrigger.RELEASE
    if state is BranchState.TRIED and decision is Decision.CONFIRM and on_confirm is None:
        return BranchTrigger.KEEP
    return None


def next_operation(role: Role, decision: Decision, state: BranchState) -> Operation | None:
    """Return the next operation of a branch, or None. Ignores the order among branches."""
    return _NEXT_OPERATION.get((role, decision, state))


# In the order of the fields of `Operations`.
_DECISIONS = (Decision.UNDECIDED, Decision.CONFIRM, Decision.CANCEL)
_NEXT_OPERATION = {
    (role, decision, state): operation
    for role, operations in OPERATIONS.items()
    for decision, operation in zip(_DECISIONS, operations, strict=True)
    for state in BranchState
    if (state, operation) in STATE_AFTER_SEND
}
