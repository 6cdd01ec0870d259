"""Lists the operator commands that a transaction's state allows, with their effects.

Each command is tried on the immutable transaction, so the rules are those of the core. Confirm is
listed only in place of a pivot, because no state shows whether a transaction without a Commit is
complete. A transaction in doubt has no Cancel, because a bulk command must not decide it without
evidence.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from trypact._shared.protocol.limits import TIMEOUT_MS_MAX
from trypact.v1 import admin_pb2

from trypact_coordinator.core.causes import branch_cause_id
from trypact_coordinator.core.errors import CallerError, InvariantViolated
from trypact_coordinator.core.events import (
    DecideCommand,
    ExtendCommand,
    OperatorCommand,
    PauseCommand,
    ResumeCommand,
    RetryCommand,
    SkipCommand,
    WakeCommand,
)
from trypact_coordinator.core.pivots import unanswered_pivot
from trypact_coordinator.core.policy import MILLISECOND, SECOND, Policy
from trypact_coordinator.core.polls import is_polled
from trypact_coordinator.core.sentences import operation_name
from trypact_coordinator.core.step import step
from trypact_coordinator.core.transaction import (
    Branch,
    Decision,
    Transaction,
)
from trypact_coordinator.duration_syntax import write_ms
from trypact_coordinator.server.explain.headline import outstanding_call
from trypact_coordinator.server.explain.pivots import COMMAND_KIND_FOR_PIVOT, named_branch_ids
from trypact_coordinator.server.explain.progress import (
    can_be_retried,
    deadline_note,
    is_paused_by_loss,
)
from trypact_coordinator.server.explain.selection import WHOLE_TRANSACTIONS, Selection
from trypact_coordinator.server.explain.undoing import awaits_payment, effect_of_cancel

# The commands are tried only, so these are never written to a timeline.
_UNRECORDED: dict[str, Any] = {"actor": "", "reason": ""}
_RESUME_FROZEN = admin_pb2.AllowedCommand(
    kind=admin_pb2.COMMAND_KIND_RESUME,
    effect="Continues from the last valid state, as after a restart: unanswered calls are sent "
    "again, and a deadline that has passed applies. If the bug recurs, it stays frozen.",
)


def allowed_commands(
    tx: Transaction,
    now: int,
    policy: Policy,
    kind: int = 0,
    selection: Selection = WHOLE_TRANSACTIONS,
    paused_limits: Sequence[str] = (),
) -> list[admin_pb2.AllowedCommand]:
    """Return the commands that would change the transaction, the most useful one first.

    With `kind`, only that CommandKind is tried. A retry and a skip are limited to `selection`.
    `paused_limits` names the paused rate limits for which a Cancel would wait.
    """
    if tx.frozen:
        # No command is tried on a frozen transaction, because that could raise its error again.
        return [_RESUME_FROZEN] if kind in (0, _RESUME_FROZEN.kind) else []
    return [
        description
        for command, description in _candidates(tx, selection, paused_limits)
        if kind in (0, description.kind) and _is_accepted(tx, command, now, policy)
    ]


def _is_accepted(tx: Transaction, command: OperatorCommand, now: int, policy: Policy) -> bool:
    try:
        step(tx, command, now, policy)
    except CallerError, InvariantViolated:
        return False
    return True


_Candidate = tuple[OperatorCommand, admin_pb2.AllowedCommand]


def _candidates(
    tx: Transaction, selection: Selection, paused_limits: Sequence[str]
) -> Iterator[_Candidate]:
    """Yield the commands that have an effect if the core accepts them."""
    branches = selection.branches(tx)
    if tx.paused:
        yield _resume(tx)
    elif (failing := [b for b in branches if can_be_retried(tx, b)]) and not tx.is_in_doubt:
        yield _retry(tx, failing, selection)
    polled = [branch for branch in tx.branches if is_polled(tx, branch) and not branch.closed_for]
    if polled and selection.is_unfinished(tx) and not (tx.paused or tx.is_in_doubt):
        yield _wake(tx, polled)
    if not (tx.decided or tx.is_in_doubt):
        yield _extend(tx)
        yield _cancel(tx, paused_limits)
        yield from _decisions_for_pivot(tx)
    skipped = selection.skipped(tx)
    for branch in branches:
        if branch.stuck or branch in skipped:
            yield _skip(tx, branch, is_selected=branch in skipped)
    if not tx.paused and selection.is_unfinished(tx):
        yield _pause(tx)


def _pause(tx: Transaction) -> _Candidate:
    effect = f"No calls are made until the transaction is resumed.{deadline_note(tx)}"
    if awaits_payment(tx):
        effect += " The buyer can still pay, even after a Cancel or the deadline."
    description = admin_pb2.AllowedCommand(kind=admin_pb2.COMMAND_KIND_PAUSE, effect=effect)
    return PauseCommand(**_UNRECORDED), description


def _retry(tx: Transaction, branches: list[Branch], selection: Selection) -> _Candidate:
    calls = ", ".join(f"{operation_name(tx, each)} of {each.spec.id}" for each in branches)
    ids = tuple(each.spec.id for each in branches) if selection.names_branches else ()
    description = admin_pb2.AllowedCommand(
        kind=admin_pb2.COMMAND_KIND_RETRY,
        effect=f"Retries immediately: {calls}.",
        retried_branch_ids=ids,
    )
    return RetryCommand(**_UNRECORDED, branch_ids=ids), description


def _wake(tx: Transaction, branches: list[Branch]) -> _Candidate:
    calls = ", ".join(f"{operation_name(tx, each)} of {each.spec.id}" for each in branches)
    effect = f"Polls now, as after a webhook: {calls}."
    description = admin_pb2.AllowedCommand(kind=admin_pb2.COMMAND_KIND_WAKE, effect=effect)
    return WakeCommand(**_UNRECORDED), description


def _extend(tx: Transaction) -> _Candidate:
    """Describe an extension. It is listed if the core accepts the shortest possible one."""
    current_ms = (tx.deadline_at - tx.created_at) // MILLISECOND
    reserved_s = ((branch.reserved_until - tx.created_at) // SECOND for branch in tx.branches)
    most_ms = min([TIMEOUT_MS_MAX, *(1_000 * max(each, 0) for each in reserved_s)])
    why = ", because a reservation expires then" if most_ms < TIMEOUT_MS_MAX else ""
    description = admin_pb2.AllowedCommand(
        kind=admin_pb2.COMMAND_KIND_EXTEND,
        effect=f"Moves the deadline, so that reservations are held for longer. The timeout is "
        f"{write_ms(current_ms)}, and can be at most {write_ms(most_ms)}{why}.",
        timeout_ms_max=most_ms,
    )
    return ExtendCommand(**_UNRECORDED, timeout_ms=current_ms + 1), description


def _resume(tx: Transaction) -> _Candidate:
    effect = "Calls are made again. Those that are due are made immediately."
    if is_paused_by_loss(tx):
        effect += (
            " The journal may have lost a skip: if an operator has corrected a branch by hand, "
            "its call repeats the effect."
        )
    description = admin_pb2.AllowedCommand(kind=admin_pb2.COMMAND_KIND_RESUME, effect=effect)
    return ResumeCommand(**_UNRECORDED), description


def _cancel(tx: Transaction, paused_limits: Sequence[str]) -> _Candidate:
    description = admin_pb2.AllowedCommand(
        kind=admin_pb2.COMMAND_KIND_CANCEL,
        effect=effect_of_cancel(tx, paused_limits),
        irreversible=True,
    )
    return DecideCommand(**_UNRECORDED, decision=Decision.CANCEL), description


def _decisions_for_pivot(tx: Transaction) -> Iterator[_Candidate]:
    """Describe the decisions that an operator can make in place of a failing pivot.

    Only the command itself checks whether a call of the pivot may still run. That does not matter
    if its participant is retired, which the transaction does not show.
    """
    pivot = unanswered_pivot(tx)
    if pivot is None or pivot.pending or not (pivot.stuck or (tx.paused and pivot.failures)):
        return
    for decision, kind in COMMAND_KIND_FOR_PIVOT.items():
        if pivot.closed_for not in (None, decision):
            continue
        fact = "has had no effect"
        if decision is Decision.CONFIRM:
            fact = "has taken effect, or was done by hand"
        ids = named_branch_ids(tx, decision)
        description = admin_pb2.AllowedCommand(
            kind=kind,
            effect=f"Choose this only if {pivot.spec.action} {fact}. It is not called again, and "
            f"the decision is {decision.name.capitalize()}. If its fence already has an answer, "
            "that answer decides instead.",
            irreversible=True,
            confirmed_branch_ids=ids,
        )
        command = DecideCommand(**_UNRECORDED, decision=decision, branch_ids=ids, journal_only=True)
        yield command, description


def _skip(tx: Transaction, branch: Branch, *, is_selected: bool) -> _Candidate:
    branch_id, participant = branch.spec.id, branch.spec.participant
    effect = (
        f"Records that the contradiction of {branch_id} at {participant} is resolved."
        if branch.is_contradicted
        else f"{participant} is not called again for {operation_name(tx, branch)} of {branch_id}, "
        "and the transaction continues without it."
    )
    description = admin_pb2.AllowedCommand(
        kind=admin_pb2.COMMAND_KIND_SKIP_BRANCH,
        action=branch.spec.action,
        is_selected=is_selected,
        branch_id=branch_id,
        cause=branch_cause_id(tx, branch) or "",
        error=outstanding_call(tx, branch) if branch.stuck and not branch.is_contradicted else "",
        effect=f"{effect} Afterwards, the result shows what is left to correct by hand.",
        irreversible=True,
    )
    return SkipCommand(**_UNRECORDED, branch_id=branch_id), description
