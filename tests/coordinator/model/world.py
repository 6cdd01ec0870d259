"""The state of the model: the coordinator, its journal, the network, the participants and time.

Instants are relative to the current time, in ticks. Fields without influence on the future, such as
most of the timeline, are cleared. So equivalent situations are equal, and the states are finite.
"""

from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.transaction import (
    IN_FLIGHT,
    NEVER,
    NO_TIMER,
    SETTLED,
    AnswerKind,
    Branch,
    BranchSpec,
    BranchState,
    CancelCause,
    Cancellation,
    Decision,
    Entry,
    EntryKind,
    FenceStatus,
    Operation,
    Role,
    Transaction,
)

TICK = 1_000
NOW = 1_000_000_000
CALL_TICKS = 2
DEADLINE_TICKS = 3
LOST_CALL_TICKS = 1
POLICY = Policy(
    # Holds after a Cancel are off, because the model does not keep the time of the decision.
    compensation_hold_ms=0,
    call_timeout_ms=CALL_TICKS,
    lost_pivot_call_ms=LOST_CALL_TICKS,
    backoff_base_ms=1,
    backoff_cap_ms=1,
    stuck_retry_interval_ms=1,
    # The model does not count attempts, so these limits are never reached.
    attempts_until_stuck=1000,
    notice_attempts=1000,
    pending_poll_interval_ms=1,
)


class Fence(IntEnum):
    """The fence row of one branch."""

    NONE = 0
    PENDING = 1
    TRIED = 2
    REFUSED = 3
    CONFIRMED = 4
    CANCELLED = 5
    DELIVERED = 6
    # Refused after PENDING. Its writes remain until its Cancel.
    DECLINED = 7


# The status that Inspect returns for a row.
STATUS = {
    Fence.NONE: FenceStatus.MISSING,
    Fence.PENDING: FenceStatus.TRY_PENDING,
    Fence.DECLINED: FenceStatus.TRY_PENDING,
    **{each: FenceStatus[each.name] for each in Fence if Fence.PENDING < each < Fence.DECLINED},
}


class Config(NamedTuple):
    """One configuration to explore."""

    branches: tuple[BranchSpec, ...]
    faults: int
    interactive: bool = False
    operator: bool = False
    pending: bool = False
    # Reservations may expire.
    expires: bool = False
    # Deliveries that are sent with Commit or Rollback.
    deliveries: tuple[BranchSpec, ...] = ()
    # Another run of the initiator registers these branches too, and can commit as well.
    other_run: tuple[BranchSpec, ...] = ()


class World(NamedTuple):
    """One state of the model."""

    # In memory; None while the coordinator is down.
    tx: Transaction | None
    wake_at: int | None
    durable: Transaction
    fences: tuple[Fence, ...]
    # For each branch, requests that may still arrive, any number of times.
    delayed: tuple[frozenset[Operation], ...]
    # For each branch, whether the answer to its call in flight is lost.
    lost: tuple[bool, ...]
    # For each branch, until when its Try may be running.
    running_until: tuple[int, ...]
    faults: int
    # The first decision that was durable or reported.
    decision: Decision
    # The initiator or an operator requested Cancel.
    cancel_requested: bool
    # The saga steps whose OK an interactive initiator may have received, and the pairs of such a
    # step and a step that was added later. A crash of the coordinator changes neither.
    answered_steps: frozenset[int] = frozenset()
    added_after: frozenset[tuple[int, int]] = frozenset()
    # For `LostHistoryModel`: the record that a failover restores, and whether it has happened.
    standby: Transaction | None = None
    has_failed_over: bool = False
    # For `RestoreModel`: the fence rows in the backup, and whether it was restored.
    backup: tuple[Fence, ...] | None = None
    is_restored: bool = False
    # For `LocalCommitModel`: whether the initiator has got the reply that lets its function run.
    may_store: bool = False
    # For `FailingPivotModel`: until when the handler of a lost call may run, and the pivot's row
    # before an operator has closed it.
    handler_until: int = 0
    closed_from: Fence | None = None


class Violation(Exception):
    """An invariant is violated. The message contains the steps that lead there."""


def relative(at: int) -> int:
    """Round an instant up to a tick. A past instant becomes 0."""
    if at == NEVER:
        return at
    return 0 if at <= NOW else NOW + -(-(at - NOW) // TICK) * TICK


def tick_earlier(at: int) -> int:
    """Return an instant relative to the next tick."""
    return relative(at - TICK) if 0 < at < NEVER else at


def relative_or_past(at: int) -> int:
    """Round an instant like `relative`, but a past one becomes 1, because 0 means none."""
    return at and (relative(at) or 1)


@lru_cache(maxsize=200_000)
def normalized_branch(branch: Branch) -> Branch:
    return replace(
        branch,
        # The refusal of a retried Try is followed by a Cancel.
        attempt=min(branch.attempt, 2 if branch.state is BranchState.TRYING else 1),
        failures=0,
        due_at=relative(branch.due_at),
        try_may_run_until=relative(branch.try_may_run_until)
        if branch.state is BranchState.TRYING
        else 0,
        result=b"",
        reason="",
        last_answer=None,
        failure=None,
        tried=False,
        retry_after_at=0,
        budget_ends_at=relative_or_past(branch.budget_ends_at)
        if branch.state is BranchState.TRYING
        else 0,
        reserved_until=NEVER,
        first_pending_attempt=0,
        undelivered_at=0,
        handler_may_run_until=0,
    )


def normalized(tx: Transaction) -> Transaction:
    """Clear the fields without influence on the future."""
    due_at = tx.due_at
    if due_at not in (None, IN_FLIGHT, NO_TIMER):
        due_at = relative(due_at) or 1
    return replace(
        tx,
        branches=tuple(map(normalized_branch, tx.branches)),
        deadline_at=0 if tx.decided else relative(tx.deadline_at),
        version=0,
        epoch=1,
        due_at=due_at,
        decided_at=0,
        settled_at=0,
        closed_at=0,
        cancellation=failure_without_hold(tx),
        timeline=order_of_steps(tx),
    )


def failure_without_hold(tx: Transaction) -> Cancellation | None:
    """Return a cancellation that names the failed reservation, which holds no delivery."""
    failed = tx.branch(tx.failed_branch_id)
    if failed is None or failed.role is not Role.TCC or failed.state in SETTLED:
        return None
    has_deliveries = any(branch.spec.is_delivery for branch in tx.branches)
    return Cancellation(CancelCause.FAILED, branch_id=failed.spec.id) if has_deliveries else None


def order_of_steps(tx: Transaction) -> tuple[Entry, ...]:
    """Return the entries that determine the order of added saga steps."""
    if not tx.spec.interactive:
        return ()
    steps = {branch.spec.id for branch in tx.branches if branch.role is Role.SAGA}
    return tuple(
        entry
        for entry in tx.timeline
        if entry.branch_id in steps
        and (
            entry.kind is EntryKind.REGISTERED
            or (entry.operation, entry.answer) == (Operation.TRY, AnswerKind.OK)
        )
    )


def one_tick_later(tx: Transaction) -> Transaction:
    """Return a transaction one tick later."""
    due_at = tx.due_at
    if due_at not in (None, IN_FLIGHT, NO_TIMER, 1):
        due_at = tick_earlier(due_at) or 1
    return replace(
        tx,
        branches=tuple(
            replace(
                b,
                due_at=tick_earlier(b.due_at),
                try_may_run_until=tick_earlier(b.try_may_run_until),
                budget_ends_at=b.budget_ends_at and (tick_earlier(b.budget_ends_at) or 1),
            )
            if b.due_at or b.try_may_run_until or b.budget_ends_at
            else b
            for b in tx.branches
        ),
        deadline_at=tick_earlier(tx.deadline_at),
        due_at=due_at,
    )
