"""Finds the violations of atomicity in a transaction, by the answers of its participants."""

from collections.abc import Iterator, Mapping

from trypact._shared.testing.calls import BranchKey

from trypact_coordinator.core.events import Answer, Ok, Pending
from trypact_coordinator.core.transaction import (
    Branch,
    BranchState,
    Decision,
    DeliverOn,
    Kind,
    Operation,
    Transaction,
)

# The operations and answers of one branch, in order.
type Answers = list[tuple[Operation, Answer]]

_ON = {DeliverOn.CONFIRM: Decision.CONFIRM, DeliverOn.CANCEL: Decision.CANCEL}


def violations(tx: Transaction, answers_of: Mapping[BranchKey, Answers]) -> Iterator[str]:
    """Yield the violations of atomicity of a closed transaction."""
    for branch in tx.branches:
        answers = answers_of.get((tx.xid, branch.spec.id), [])
        branch_text = f"has a branch {branch.spec.id} ({branch.spec.action}) that"
        for violation in _illegal_answers(answers):
            yield f"{branch_text} {violation}"
        if branch.state is not BranchState.SKIPPED:
            for violation in _partial_effects(tx, branch, answers):
                yield f"{branch_text} {violation}"


def _illegal_answers(answers: Answers) -> Iterator[str]:
    """Yield the answers of one branch that the protocol forbids, whatever the order of calls."""
    done: dict[Operation, Ok] = {}
    tried = False
    for operation, answer in answers:
        if isinstance(answer, Pending):
            tried = tried or operation is Operation.TRY
        if not isinstance(answer, Ok):
            continue
        if operation is Operation.TRY and Operation.CANCEL in done:
            yield "answered OK to a Try after its Cancel"
        if operation is Operation.CONFIRM and Operation.CANCEL in done:
            yield "answered OK to a Confirm after its Cancel"
        if operation is Operation.CONFIRM and not tried:
            yield "answered OK to a Confirm without a Try"
        if operation is Operation.CANCEL and Operation.CONFIRM in done:
            yield "answered OK to a Cancel after its Confirm"
        first = done.setdefault(operation, answer)
        if operation in (Operation.TRY, Operation.DELIVER) and first.result != answer.result:
            yield f"returned a different result for a duplicate {operation.name.capitalize()}"
        tried = tried or operation is Operation.TRY


def _partial_effects(tx: Transaction, branch: Branch, answers: Answers) -> Iterator[str]:
    done = {operation for operation, answer in answers if isinstance(answer, Ok)}
    started = {operation for operation, answer in answers if isinstance(answer, Ok | Pending)}
    spec = branch.spec
    if spec.is_delivery:
        is_due = _ON.get(spec.on, tx.decision) is tx.decision
        if is_due and branch.state is BranchState.NOT_NEEDED:
            if Operation.DELIVER in started:
                yield "was delivered, although it was cancelled"
        elif spec.kind is Kind.MESSAGE and is_due and Operation.DELIVER not in started:
            yield "was never delivered"
        if not is_due and Operation.DELIVER in started:
            yield f"was delivered, although the decision is {tx.decision.name}"
    elif tx.decision is Decision.CONFIRM:
        if Operation.TRY not in started:
            yield "was never tried, although the transaction is confirmed"
        if spec.kind is Kind.TCC and Operation.CONFIRM not in started:
            yield "was never confirmed"
        if Operation.CANCEL in done:
            yield "was cancelled, although the transaction is confirmed"
    elif Operation.CANCEL not in started and (
        Operation.TRY in done
        # A pivot has no Cancel, so its completer undoes a pending Try that it refuses.
        or (Operation.TRY in started and not spec.pivot)
    ):
        yield "was not cancelled after its Try, although the transaction is cancelled"
    elif Operation.CONFIRM in started:
        yield "was confirmed, although the transaction is cancelled"
