"""Wakes, with which a webhook has a pending operation called before its next poll."""

from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.errors import NothingToChange, UnknownBranch
from trypact_coordinator.core.events import WakeCommand, Woken
from trypact_coordinator.core.policy import WAKE_INTERVAL_US
from trypact_coordinator.core.polls import is_polled, may_wake
from trypact_coordinator.core.transaction import NEVER, SETTLED, Branch, EntryKind, Transaction


def branches_named(tx: Transaction, name: str) -> list[Branch]:
    """Return the branch with this id, or else all branches of this action. Raises UnknownBranch."""
    named = [branch for branch in tx.branches if branch.spec.id == name]
    named = named or [branch for branch in tx.branches if branch.spec.action == name]
    if not named:
        raise UnknownBranch(f"transaction {tx.xid} has no branch or action {name!r}")
    return named


def woken_call_at(tx: Transaction, now: int) -> int:
    """Return the instant of a call that only the pause between woken calls delays, or NEVER.

    A test is unaware of that pause, so its clock runs on until this call.
    """
    waiting = (b for b in tx.branches if b.woken_attempt > b.attempt and not b.in_flight)
    due = (branch.due_at for branch in waiting if branch.state not in SETTLED)
    return min((at for at in due if now < at <= now + WAKE_INTERVAL_US), default=NEVER)


def woken(draft: Draft, event: Woken) -> None:
    """Wake the named branches that have a pending operation, and ignore the others."""
    tx = draft.current()
    for branch in branches_named(tx, event.name):
        if may_wake(tx, branch):
            draft.wake(draft.find(branch.spec.id)[0])


def wake_command(draft: Draft, event: WakeCommand) -> None:
    """Wake all pending operations for an operator. Raises NothingToChange if there is none."""
    tx = draft.current()
    polled = [n for n, branch in enumerate(tx.branches) if is_polled(tx, branch)]
    if not polled:
        raise NothingToChange
    for index in polled:
        draft.wake(index)
    draft.log_command(EntryKind.WOKEN, event)
