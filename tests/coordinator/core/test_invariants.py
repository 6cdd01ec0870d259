"""A bug in the core's tables or handlers violates an invariant before it has any effect."""

from collections.abc import Callable

import pytest
from trypact_coordinator.core import draft, state_machine
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.errors import InvariantViolated, PivotSent
from trypact_coordinator.core.events import (
    Answered,
    DecideCommand,
    Event,
    Inspected,
    Ok,
    Recovered,
    Refused,
    Reported,
    TimerFired,
)
from trypact_coordinator.core.policy import SECOND, Policy
from trypact_coordinator.core.state_machine import BranchTrigger, Trigger
from trypact_coordinator.core.step import begin, step
from trypact_coordinator.core.transaction import (
    BranchSpec,
    BranchState,
    Decision,
    Doubt,
    FenceStatus,
    Kind,
    Operation,
    Role,
    Spec,
    State,
    Transaction,
)

A = BranchSpec("a", Kind.TCC, "p.do")
B = BranchSpec("b", Kind.TCC, "p.do")
REFUSES = BranchSpec("refuses", Kind.TCC, "p.do")
PIVOT = BranchSpec("pivot", Kind.SAGA, "p.do", after=("a",), pivot=True)
MESSAGE = BranchSpec("message", Kind.MESSAGE, "p.do")
Plant = Callable[[pytest.MonkeyPatch], None]


def run(*branches: BranchSpec) -> State:
    """Answer each call after a second, and return the last state."""
    now, policy = SECOND, Policy()
    result = begin(Spec("x", "n", 60_000, b""), branches, now, 1, policy)
    calls = list(result.calls)
    while calls:
        call, now = calls.pop(0), now + SECOND
        answer = Refused("no") if call.branch_id == REFUSES.id else Ok()
        event = Answered(call.branch_id, call.operation, call.attempt, answer)
        result = step(
            step(result.transaction, TimerFired(), now, policy).transaction, event, now, policy
        )
        calls += result.calls
    return result.transaction.state


def sends(role: Role, decision: Decision, state: BranchState, operation: Operation) -> Plant:
    key = role, decision, state
    return lambda patch: patch.setitem(state_machine._NEXT_OPERATION, key, operation)


def moves(state: State, trigger: Trigger, target: State) -> Plant:
    return lambda patch: patch.setitem(state_machine.TRANSACTION, (state, trigger), target)


def replaces(owner: object, name: str, value: object) -> Plant:
    return lambda patch: patch.setattr(owner, name, value)


def confirms_as_cancelled(patch: pytest.MonkeyPatch) -> None:
    key = BranchState.CONFIRMING, BranchTrigger.OK
    patch.setitem(state_machine.BRANCH, key, BranchState.CANCELLED)


def cancels_at_any_timer(patch: pytest.MonkeyPatch) -> None:
    def decide(self: Draft) -> None:
        if self.tx.pivot_sent:
            self.decide(Decision.CANCEL)

    patch.setattr(Draft, "_decide_if_due", decide)


def parks_after_an_ok(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(
        state_machine._NEXT_OPERATION, (Role.TCC, Decision.CONFIRM, BranchState.TRIED), None
    )


TRIED, REGISTERED = BranchState.TRIED, BranchState.REGISTERED
BUGS: dict[str, tuple[Plant, tuple[BranchSpec, ...]]] = {
    "Confirm was to be sent in a TRYING": (
        sends(Role.TCC, Decision.UNDECIDED, TRIED, Operation.CONFIRM),
        (A, B),
    ),
    "Confirm was to be sent in a CANCELLING": (
        sends(Role.TCC, Decision.CANCEL, TRIED, Operation.CONFIRM),
        (A, REFUSES),
    ),
    "Cancel was to be sent in a CONFIRMING": (
        sends(Role.TCC, Decision.CONFIRM, TRIED, Operation.CANCEL),
        (A,),
    ),
    "Try was to be sent in a CANCELLING": (
        sends(Role.TCC, Decision.CANCEL, TRIED, Operation.TRY),
        (A, REFUSES),
    ),
    "a delivery was to be sent in a TRYING": (
        sends(Role.MESSAGE, Decision.UNDECIDED, REGISTERED, Operation.DELIVER),
        (A, MESSAGE),
    ),
    "a delivery was to be sent in a CANCELLING": (
        replaces(draft, "settles_without_call", lambda *_: None),
        (REFUSES, MESSAGE),
    ),
    "while the deadline could still cancel": (
        replaces(Draft, "_record_pivot_sent", lambda *_: None),
        (A, PIVOT),
    ),
    "although the pivot may have committed": (cancels_at_any_timer, (A, PIVOT)),
    "a CONFIRMED transaction would have a CANCELLED branch": (confirms_as_cancelled, (A,)),
    "a CONFIRMING transaction would become CANCELLED": (
        lambda patch: (
            confirms_as_cancelled(patch),
            moves(State.CONFIRMING, Trigger.ALL_SETTLED, State.CANCELLED)(patch),
        ),
        (A,),
    ),
    "no forced record": (replaces(Draft, "write_forced", lambda *_, **__: None), (A,)),
    "neither a call nor a timer": (parks_after_an_ok, (A,)),
}


@pytest.mark.parametrize("message", BUGS)
def test_planted_bug_violates_its_invariant(message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant, branches = BUGS[message]
    assert run(*branches) is (State.CANCELLED if REFUSES in branches else State.CONFIRMED)
    plant(monkeypatch)

    with pytest.raises(InvariantViolated, match=message):
        run(*branches)


def test_pivot_that_succeeds_during_a_doubt_excludes_cancel() -> None:
    """After a Cancel, no call could settle the pivot, so each resume would freeze it again."""

    def after(tx: Transaction, *events: Event) -> Transaction:
        for event in events:
            tx = step(tx, event, SECOND, Policy(lost_epoch=1)).transaction
        return tx

    tx = after(
        begin(Spec("x", "n", 60_000, b""), (A, PIVOT), SECOND, 1, Policy()).transaction,
        Answered(A.id, Operation.TRY, 1, Ok()),
        Recovered(2),
        Reported(PIVOT.id, Operation.TRY, Ok()),
        Inspected(((A.id, FenceStatus.CANCELLED),)),
    )

    assert (tx.state, tx.doubt) == (State.TRYING, Doubt.CONTRADICTION)
    with pytest.raises(PivotSent):
        after(tx, DecideCommand("ada", "retired", Decision.CANCEL, for_pivot=True))
    confirmed = after(tx, DecideCommand("ada", "paid", Decision.CONFIRM, (A.id, PIVOT.id)))
    assert confirmed.state is State.CONFIRMING
