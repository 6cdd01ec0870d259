"""The participants of the simulation: an account behind a fence.

Each call is atomic. The fence is a dict, to which the SDK's own rules are applied, so a bug in
these rules reaches the oracle, which checks every effect.
"""

from typing import Any

import trypact
from trypact import _call as sdk
from trypact.fence import _rules as rules
from trypact.fence._rules import Claim, Key, Row, Status, Transition
from trypact_coordinator.core.events import Answer, Ok, Pending, Refused, SkippedRow
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Decision, FenceStatus, Kind, Operation
from trypact_coordinator.ports import (
    ExpiredPage,
    FencePage,
    FenceQuery,
    FenceRequest,
    FenceRow,
    Skip,
    SkipAnswer,
)

from tests.coordinator.sim.oracle import Oracle

# An expiring reservation lasts this long for each reserved item.
BRIEF_US = 150_000

HandlerResult = bytes | sdk.PendingType | trypact.Refuse


class Account:
    """The available, reserved and consumed items of a resource."""

    def __init__(self, total: int) -> None:
        self.total = self.available = total
        self.reserved = self.consumed = 0

    @property
    def conserved(self) -> bool:
        """Whether invariant I1 holds: no item was lost or created."""
        parts = (self.available, self.reserved, self.consumed)
        return sum(parts) == self.total and min(parts) >= 0


def plan(amount: int, outcome: str = "ok") -> bytes:
    """Return the payload of a branch: the amount, and the outcome of its Try.

    The outcome is "ok", "refused", "pending", "declined" for a refusal after PENDING, or "brief"
    for an expiring reservation.
    """
    return f"{amount}:{outcome}".encode()


class Site:
    """One participant: an account and a fence."""

    def __init__(self, name: str, oracle: Oracle, total: int = 30) -> None:
        self.name = name
        self.oracle = oracle
        self.account = Account(total)
        self.fence: dict[Key, Row] = {}
        self.changed_at: dict[Key, int] = {}
        # The items that each successful Try has taken.
        self.taken: dict[Key, int] = {}
        # The writes of pending Tries, which their completion or their Cancel removes.
        self.in_review: set[Key] = set()
        self.refused_once: set[Key] = set()
        self.up = True

    # ------------------------------------------------------------ the fence

    def handle(self, call: Call) -> Answer:
        """Process one call atomically."""
        request = request_of(call)
        key = rules.key_of(request)
        row = self.fence.get(key)
        if row is None and self._refuses_once(key, call):
            return Refused("no paper")
        self._note_disorder(call, row)
        claim = Claim(request, row)
        outcome = rules.resolve(claim, now_us=0)
        if outcome is None:
            outcome = rules.transition_after_handler(claim, self._run_handler(key, call))
        answer = self._commit(key, outcome)
        is_refused = answer != Ok() and not (row and row.skipped_from)
        if call.operation in (Operation.CONFIRM, Operation.CANCEL) and is_refused:
            self.oracle.on_refused_decision(key, call.operation, row)
        return answer

    def complete(self, call: Call) -> Answer | None:
        """Complete a PENDING Try, unless it was cancelled or completed meanwhile."""
        request = request_of(call)
        key = rules.key_of(request)
        try:
            row = rules.require_pending(key, self.fence.get(key), request.operation)
        except trypact.errors.NotPending, trypact.errors.CompletionTooEarly:
            return None
        result = None if _plan_of(call)[1] == "declined" else self._reserve(key, call)
        answer = result if isinstance(result, sdk.Ok) else sdk.Refused("no")
        if isinstance(answer, sdk.Ok) or call.no_cancel:
            self.in_review.discard(key)
        else:
            self.oracle.note(f"{self.name}: {key[0]}/{key[1]} is declined")
        update = rules.completed_row(row, request.operation, answer)
        return self._commit(key, Transition(answer, update))

    def call_fence(self, request: FenceRequest[Any]) -> FencePage | SkipAnswer | ExpiredPage:
        """Answer a request to the fence, whose rows never expire."""
        if isinstance(request, FenceQuery):
            return self._inspect(request)
        if isinstance(request, Skip):
            return SkipAnswer(skip_row(self.fence, request), self.oracle.store.now_us())
        return ExpiredPage((), self.oracle.store.now_us())

    def _inspect(self, query: FenceQuery) -> FencePage:
        """Return the rows of the query's branches, or else the changed rows."""
        rows = []
        for key, row in self.fence.items():
            at = self.changed_at.get(key, 0)
            if key in query.branches if query.branches else at >= query.changed_since:
                kind = Kind[row.kind.upper()]
                rows.append(FenceRow(*key, row.action, kind, FenceStatus[row.status], at))
        return FencePage(tuple(rows), self.oracle.store.now_us())

    def _commit(self, key: Key, outcome: Transition) -> Answer:
        """Update the fence row, and return the answer as the coordinator receives it."""
        self.oracle.check(self.account.conserved, "I1", f"{self.name} lost or created items")
        if outcome.row is not None:
            self.fence[key] = outcome.row
            self.changed_at[key] = self.oracle.store.now_us()
        match outcome.result:
            case sdk.Ok(result) if result:
                return Ok(result, self.oracle.reservation_ends_at.get(key, 0))
            case sdk.Ok():
                return Ok()
            case sdk.Refused(reason):
                return Refused(reason)
            case sdk.Pending():
                return Pending()
        raise outcome.answer

    def _refuses_once(self, key: Key, call: Call) -> bool:
        """Whether a step after the pivot is refused now. The fence does not store this refusal."""
        is_retriable = call.operation is Operation.TRY and call.decision is Decision.CONFIRM
        if not is_retriable or _plan_of(call)[1] != "refused" or key in self.refused_once:
            return False
        self.refused_once.add(key)
        return True

    def _note_disorder(self, call: Call, row: Row | None) -> None:
        subject = f"{self.name}: {call.operation.name} {call.xid}/{call.branch_id}"
        if call.operation is Operation.CANCEL and row is None:
            self.oracle.note(f"{subject} comes before its Try")
        elif call.operation is Operation.TRY and row and row.status is Status.CANCELLED:
            self.oracle.note(f"{subject} comes after its Cancel")

    # ------------------------------------------------------------ the handlers

    def _run_handler(self, key: Key, call: Call) -> HandlerResult:
        earlier = tuple(each for each in call.shared_results if each.branch_id in call.branch.after)
        self.oracle.on_shared_results(key, earlier)
        if call.operation is Operation.TRY:
            return self._try(key, call)
        self.in_review.discard(key)
        # The Cancel of a PENDING Try has no items to release.
        if call.operation is Operation.CANCEL and key not in self.taken:
            return sdk.Ok()
        self.oracle.on_effect(self.name, key, call.operation)
        amount, account = self.taken.get(key, 0), self.account
        if call.branch.kind is Kind.TCC:
            account.reserved -= amount
        else:
            account.consumed -= amount
        if call.operation is Operation.CONFIRM:
            account.consumed += amount
        else:
            account.available += amount
        return sdk.Ok()

    def _try(self, key: Key, call: Call) -> HandlerResult:
        amount, outcome = _plan_of(call)
        if outcome == "refused" and call.decision is not Decision.CONFIRM:
            return trypact.Refuse("no")
        if outcome in ("pending", "declined") and amount <= self.account.available:
            self.in_review.add(key)
            self.oracle.pending.add(key)
            return trypact.PENDING
        return self._reserve(key, call)

    def _reserve(self, key: Key, call: Call) -> HandlerResult:
        amount, outcome = _plan_of(call)
        if self.account.available < amount:
            return trypact.Refuse("no")
        self.oracle.on_effect(self.name, key, Operation.TRY)
        self.taken[key] = amount
        self.account.available -= amount
        if call.branch.kind is Kind.TCC:
            self.account.reserved += amount
        else:
            self.account.consumed += amount
        # A new number would make the transaction stuck, and its effects would not be checked.
        if call.is_replay and key in self.oracle.first_results:
            return sdk.Ok(self.oracle.first_results[key])
        if held_us := amount * BRIEF_US if outcome == "brief" else 0:
            self.oracle.note(f"{self.name}: holds {key[0]}/{key[1]} for {held_us / 1e6:g} s")
            self.oracle.reservation_ends_at[key] = self.oracle.store.now_us() + held_us
        result = self.oracle.first_results[key] = f"{self.name}-{len(self.taken)}".encode()
        return sdk.Ok(result)


def skip_row(fence: dict[Key, Row], skip: Skip) -> SkippedRow:
    """Apply the SDK's rule for a skip to a fence."""
    kind, operation = trypact.Kind[skip.kind.name], trypact.Operation[skip.operation.name]
    key = skip.xid, skip.branch_id
    call = sdk.IncomingCall(*key, skip.action, kind, operation)
    (closed, previous), fence[key] = rules.skip(Claim(call, fence.get(key)))
    return SkippedRow(closed, FenceStatus[previous] if previous else None)


def _plan_of(call: Call) -> tuple[int, str]:
    amount, _, outcome = call.branch.payload.decode().partition(":")
    return int(amount), outcome


def request_of(call: Call) -> sdk.IncomingCall:
    """Return a call as the SDK's rules receive it."""
    kind, operation = trypact.Kind[call.branch.kind.name], trypact.Operation[call.operation.name]
    request = sdk.IncomingCall(call.xid, call.branch_id, call.branch.action, kind, operation)
    return request._replace(
        tried=call.tried, no_cancel=call.no_cancel, is_repeatable=call.is_repeatable
    )
