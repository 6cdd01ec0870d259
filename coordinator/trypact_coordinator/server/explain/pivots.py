"""Describes how an operator decides in place of a pivot that keeps failing."""

from trypact._shared.shell import command_line
from trypact.v1 import admin_pb2
from trypact.v1.admin_pb2 import Recommendation

from trypact_coordinator.core.transaction import Branch, Decision, Transaction

COMMAND_KIND_FOR_PIVOT = {
    Decision.CONFIRM: admin_pb2.COMMAND_KIND_CONFIRM_FOR_PIVOT,
    Decision.CANCEL: admin_pb2.COMMAND_KIND_CANCEL_FOR_PIVOT,
}


def named_branch_ids(tx: Transaction, decision: Decision) -> tuple[str, ...]:
    """Return the branches that a decision must name. A transaction with a pivot is complete."""
    ids = (branch.spec.id for branch in tx.branches if not branch.spec.is_delivery)
    return tuple(ids) if decision is Decision.CONFIRM else ()


def decision_for_pivot(tx: Transaction, pivot: Branch, *, is_disconnected: bool) -> str:
    """Return the alternative to the repair of a stuck pivot."""
    participant = pivot.spec.participant
    if is_disconnected:
        remove = f"trypact participant remove {participant} --force"
        first = f"If {participant} is gone for good, run `{remove}`, and find"
    else:
        first = f"If no repair is possible, {'' if tx.paused else 'pause it, and '}find"
    return (
        f"{first} out whether {pivot.spec.action} has taken effect, or was done by hand. If so, "
        f"run `{_command(tx, Decision.CONFIRM)}`, and otherwise `{_command(tx, Decision.CANCEL)}`. "
        "A wrong decision leaves the transaction half applied."
    )


def action_for_closed_pivot(tx: Transaction, pivot: Branch) -> Recommendation:
    """Recommend completing a decision that was interrupted, or that the journal has lost."""
    if pivot.closed_for is None:
        return Recommendation(
            text="Repeat the command that has closed the pivot's fence row, because the journal "
            f"lacks it: `{_command(tx, Decision.CONFIRM)}` or `{_command(tx, Decision.CANCEL)}`. "
            "The other one is rejected, and no retry can succeed."
        )
    return Recommendation(
        text=f"Repeat the command with which an operator has begun to "
        f"{pivot.closed_for.name.lower()} it. The pivot is not called again.",
        command_line=_command(tx, pivot.closed_for),
        kind=COMMAND_KIND_FOR_PIVOT[pivot.closed_for],
    )


def _command(tx: Transaction, decision: Decision) -> str:
    name, ids = f"tx {decision.name.lower()}", named_branch_ids(tx, decision)
    return command_line(name, tx.xid, *ids, options="--for-pivot --reason ...")
