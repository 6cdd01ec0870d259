"""Describes what a Cancel undoes, and what a pause keeps from being undone.

The coordinator cannot recognise a payment. A Try that has answered PENDING usually is one, and its
participant may have received the money without reporting it.
"""

from collections.abc import Iterable, Iterator, Sequence

from trypact_coordinator.core.transaction import (
    CANCELLABLE,
    SETTLED,
    AnswerKind,
    Branch,
    BranchState,
    CancelCause,
    Decision,
    Operation,
    Transaction,
)
from trypact_coordinator.text import abridged

_CANCEL_PROGRESS = {BranchState.CANCELLED: "undone", BranchState.SKIPPED: "its Cancel was skipped"}


def effect_of_cancel(tx: Transaction, paused_limits: Sequence[str]) -> str:
    """Describe what a Cancel would do to an undecided transaction."""
    steps = _open_steps(tx)
    sentences = ["The decision is Cancel."]
    if done := _actions(b for b in steps if b.state is BranchState.TRIED):
        sentences.append(f"These steps have succeeded, and are undone: {done}.")
    if unknown := _actions(b for b in steps if b.state is BranchState.TRYING):
        sentences.append(f"These have no result yet, and are undone if they succeeded: {unknown}.")
    if not (done or unknown):
        return "The decision is Cancel. No step has to be undone."
    sentences.append("If the buyer has paid, that means a refund.")
    if until := end_of_pause(tx, paused_limits):
        sentences.append(_delayed_cancel(tx, until))
    return " ".join(sentences)


def effect_of_pause(tx: Transaction, paused_limits: Sequence[str] = ()) -> str:
    """Describe what waits for the end of a pause; "" without a pause.

    Args:
        tx: the transaction.
        paused_limits: the names of the paused rate limits that its open branches have.
    """
    until = end_of_pause(tx, paused_limits)
    if not (until and tx.is_open):
        return ""
    if tx.decision is Decision.CANCEL and not tx.settled:
        return _delayed_cancel(tx, until)
    return f"Its calls wait until {until}."


def has_begun_step(branch: Branch) -> bool:
    """Return whether a branch is a tcc or saga step whose Try may have been sent."""
    return not branch.spec.is_delivery and branch.state is not BranchState.REGISTERED


def awaits_payment(tx: Transaction) -> bool:
    """Return whether a pending Try has neither succeeded nor been undone."""
    return any(not branch.tried and _was_pending(tx, branch) for branch in _open_steps(tx))


def _delayed_cancel(tx: Transaction, until: str) -> str:
    # The pause of a participant delays only the Cancels that it receives.
    cancels = "Its Cancels" if tx.paused else "Some or all Cancels"
    text = f"{cancels} wait until {until}, so their reservations stay held."
    if awaits_payment(tx):
        text += " The buyer can still pay meanwhile, and would then be refunded."
    return text


def end_of_pause(tx: Transaction, paused_limits: Sequence[str]) -> str:
    """Return the words that follow "until"; "" without a pause."""
    ends = ["it is resumed"] if tx.paused else []
    if paused_limits:
        ends.append(f"the pause of {abridged(paused_limits)} ends")
    return " and ".join(ends)


def undone_facts(tx: Transaction) -> Iterator[tuple[str, str]]:
    """Yield labelled texts on whether each step of a cancelled transaction had succeeded."""
    if tx.decision is not Decision.CANCEL:
        return
    succeeded, unknown, refused_late, without_effect = [], [], [], []
    for branch in tx.branches:
        if branch.role not in CANCELLABLE:
            continue
        if branch.tried:
            progress = _CANCEL_PROGRESS.get(branch.state, "not undone yet")
            succeeded.append(f"{branch.spec.id} ({progress})")
        elif why := _why_without_effect(tx, branch):
            without_effect.append(f"{branch.spec.id} ({why})")
        elif _has_refused(tx, branch):
            refused_late.append(branch)
        else:
            unknown.append(branch)
    refund = ". Undoing a payment refunds it." if tx.completed_pending_tries else ""
    yield "Succeeded", ", ".join(succeeded) + refund if succeeded else ""
    yield "Not known", _unknown_results(tx, unknown) if unknown else ""
    yield "Refused", _late_refusals(refused_late) if refused_late else ""
    yield "No effect", ", ".join(without_effect)


def _unknown_results(tx: Transaction, branches: Sequence[Branch]) -> str:
    ids = ", ".join(branch.spec.id for branch in branches)
    participants = abridged(dict.fromkeys(branch.spec.participant for branch in branches))
    text = f"whether {ids} had succeeded, because no result had arrived before the Cancel."
    if any(_was_pending(tx, branch) for branch in branches):
        return f"{text} Only {participants} shows whether the buyer had paid and is refunded."
    return f"{text} Only {participants} shows that."


def _late_refusals(branches: Sequence[Branch]) -> str:
    ids = ", ".join(branch.spec.id for branch in branches)
    participants = abridged(dict.fromkeys(branch.spec.participant for branch in branches))
    return (
        f"{ids}, but an earlier call may have had an effect, such as a payment of a wrong amount. "
        f"Only {participants} shows whether its Cancel has anything to undo."
    )


def _why_without_effect(tx: Transaction, branch: Branch) -> str:
    """Return the evidence that a Try has had no effect; "" without any."""
    # A refused Try is in another state if the core cannot exclude an effect, and sends a Cancel.
    if branch.state is BranchState.REFUSED:
        return "refused"
    is_lost = tx.is_lost or (tx.cancellation and tx.cancellation.cause is CancelCause.LOST_HISTORY)
    has_answered = any(each.answer and each.branch_id == branch.spec.id for each in tx.timeline)
    is_uncalled = branch.state is BranchState.CANCELLED and not (branch.attempt or branch.fence)
    return "never called" if is_uncalled and not (is_lost or has_answered) else ""


def _has_refused(tx: Transaction, branch: Branch) -> bool:
    refusal = (branch.spec.id, Operation.TRY, AnswerKind.REFUSED)
    return any((each.branch_id, each.operation, each.answer) == refusal for each in tx.timeline)


def _open_steps(tx: Transaction) -> list[Branch]:
    return [b for b in tx.branches if b.role in CANCELLABLE and b.state not in SETTLED]


def _was_pending(tx: Transaction, branch: Branch) -> bool:
    return tx.was_pending(branch.spec.id, Operation.TRY)


def _actions(branches: Iterable[Branch]) -> str:
    return ", ".join(dict.fromkeys(branch.spec.action for branch in branches))
