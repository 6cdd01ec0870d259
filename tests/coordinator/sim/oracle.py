"""Checks the invariants of a simulated run after every effect, record and reply.

The oracle sees the durable rows, the effects at every participant, and the replies to every caller.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from trypact_coordinator.core.dependencies import descendants
from trypact_coordinator.core.policy import GRACE_US, MILLISECOND, deadline
from trypact_coordinator.core.sentences import cancel_reason
from trypact_coordinator.core.state_machine import last_operation
from trypact_coordinator.core.topics import as_submitted
from trypact_coordinator.core.transaction import (
    CANCELLABLE,
    NEVER,
    NO_TIMER,
    SETTLED,
    VOTING,
    AnswerKind,
    Branch,
    BranchSpec,
    BranchState,
    CancelCause,
    Cancellation,
    Decision,
    DeliverOn,
    EntryKind,
    Failure,
    Kind,
    Operation,
    Role,
    SkipResult,
    State,
    Transaction,
)
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import Write
from trypact_coordinator.runtime.transactions.wait_conditions import DecisionStatus

from tests.coordinator.sim.holds import holders

Key = tuple[str, str]

_ON = {DeliverOn.CONFIRM: Decision.CONFIRM, DeliverOn.CANCEL: Decision.CANCEL}


def _has_grace(tx: Transaction) -> bool:
    """Whether the deadline lies in a grace period, which a pending Try gets for a due poll."""
    return any(
        entry.at <= tx.deadline_at <= entry.at + GRACE_US
        for entry in tx.timeline
        if entry.kind is EntryKind.GRACE_GRANTED
    )


def copies_of(tx: Transaction) -> dict[str, list[Branch]]:
    """Return the branches of each message to a topic, by the id with which it was submitted."""
    copies: dict[str, list[Branch]] = {}
    for branch in tx.branches:
        if branch.spec.topic:
            copies.setdefault(as_submitted(branch.spec).id, []).append(branch)
    return copies


class OracleFailed(AssertionError):
    """An invariant was violated in this run."""


class Oracle:
    """The invariant checks of one simulated run.

    Args:
        store: the durable rows.
        note: adds a line to the trace of the run.
        notice_attempts: the default budget of a notice.
    """

    def __init__(
        self, store: MemoryStore, note: Callable[[str], None], notice_attempts: int
    ) -> None:
        self.store = store
        self.notice_attempts = notice_attempts
        self.note = note
        self.effects: Counter[tuple[Key, Operation]] = Counter()
        self.reported_decisions: dict[str, Decision] = {}
        # The first result of each Try.
        self.first_results: dict[Key, bytes] = {}
        # The results of earlier steps that the first handler of each branch has received.
        self.received_results: dict[Key, object] = {}
        # The branches that existed when an initiator first received the result of a Try.
        self.known_at_result: dict[Key, set[str]] = {}
        # The end of each reservation that expires.
        self.reservation_ends_at: dict[Key, int] = {}
        # The timeouts to which a transaction may have been extended.
        self.requested_timeouts_ms: dict[str, set[int]] = {}
        self.cancel_causes: dict[str, set[str]] = {}
        # The branches whose Try has answered PENDING.
        self.pending: set[Key] = set()
        # Transactions that were reported as closed.
        self.closed: set[str] = set()
        # The sums of all backward and of all forward jumps of the journal's clock.
        self.clock_set_back_us = 0
        self.clock_set_forward_us = 0
        self.failures: list[str] = []

    def check(self, holds: bool, invariant: str, message: str) -> None:
        """Raise OracleFailed if the invariant does not hold."""
        if not holds:
            self.note(f"VIOLATED {invariant}: {message}")
            self.failures.append(f"{invariant}: {message}")
            raise OracleFailed(f"{invariant}: {message}")

    def durable(self, xid: str) -> Transaction | None:
        """Return the durable row."""
        held = self.store.transactions.get(xid)
        return held[0] if held else None

    # ------------------------------------------------------------ participants

    def on_shared_results(self, key: Key, results: object) -> None:
        """Check that all handlers of a branch receive the same results of earlier steps."""
        first = self.received_results.setdefault(key, results)
        self.check(results == first, "shared results", f"{key} got {results} after {first}")

    def on_effect(self, site: str, key: Key, operation: Operation) -> None:
        """Check the effect of an operation on a participant's business data."""
        xid, branch_id = key
        self.note(f"{site}: {operation.name} {xid}/{branch_id} takes effect")
        self.effects[key, operation] += 1
        self.check(self.effects[key, operation] == 1, "I5", f"{operation.name} of {key} twice")
        tx = self.durable(xid)
        self.check(
            tx is not None, "records first", f"{operation.name} of {key}, not in the journal"
        )
        assert tx is not None
        branch = tx.branch(branch_id)
        self.check(branch is not None, "records first", f"{key} is not in the journal")
        assert branch is not None
        is_open = tx.skip_result(branch_id) in (None, SkipResult.JOURNAL_ONLY)
        self.check(is_open, "skip", f"{operation.name} of {key} after its skip")
        unsettled_call = branch.state in (BranchState.UNDELIVERED, BranchState.SKIPPED)
        late = xid in self.closed and not unsettled_call
        self.check(not late, "closed", f"{operation.name} of {key} after it was reported closed")
        if operation is Operation.TRY:
            self._check_try(tx, branch)
        elif operation is Operation.DELIVER:
            self._check_delivery(tx, branch)
        else:
            wanted = Decision.CONFIRM if operation is Operation.CONFIRM else Decision.CANCEL
            fits = tx.decision is wanted
            self.check(fits, "I3", f"{operation.name} of {key} under {tx.decision.name}")
            if operation is Operation.CANCEL:
                self._check_compensation(tx, key)

    def _check_try(self, tx: Transaction, branch: Branch) -> None:
        key = (tx.xid, branch.spec.id)
        cancelled = self.effects[key, Operation.CANCEL]
        self.check(not cancelled, "I6", f"Try of {key} after its Cancel")
        for named in branch.spec.after:
            tried = self.effects[(tx.xid, named), Operation.TRY]
            self.check(bool(tried), "order", f"Try of {key} before that of {named}")
        self._check_pivot_order(tx, branch)

    def _check_delivery(self, tx: Transaction, branch: Branch) -> None:
        """Check the decision, the delay and the predecessors of a delivery."""
        key, spec = (tx.xid, branch.spec.id), branch.spec
        fits = tx.decided and tx.decision is _ON.get(spec.on, tx.decision)
        self.check(fits, "I3", f"{key} delivered, but the decision is {tx.decision.name}")
        due_at = tx.decided_at + spec.delay_ms * MILLISECOND
        early_us = due_at - self.store.now_us() - self.clock_set_back_us
        self.check(early_us <= 0, "delay", f"{key} delivered {early_us} us early")
        for named in spec.after:
            settled = self._is_settled(tx, named)
            self.check(settled, "order", f"{key} delivered before {named} was settled")

        def may_be_slow(step: Branch) -> bool:
            is_pending = step.role is Role.RETRIABLE and (tx.xid, step.spec.id) in self.pending
            return is_pending or step.spec.id == tx.failed_branch_id

        now = self.store.now_us() + self.clock_set_back_us
        holding = holders(tx, lambda step: not self._is_settled(tx, step.spec.id), may_be_slow, now)
        self.check(not holding, "hold", f"{key} overtook {holding}")

    def _is_settled(self, tx: Transaction, branch_id: str) -> bool:
        """Whether a branch needs no further call, judged by its effects if it has no record yet."""
        branch, key = tx.branch(branch_id), (tx.xid, branch_id)
        assert branch is not None
        if branch.state in SETTLED or branch.role is Role.NOTICE:
            return True  # a notice can be given up without an effect
        if branch.role is Role.MESSAGE:
            return bool(self.effects[key, Operation.DELIVER])
        if tx.decision is Decision.CANCEL:
            return self.effects[key, Operation.TRY] == self.effects[key, Operation.CANCEL]
        last = Operation.CONFIRM if branch.role is Role.TCC else Operation.TRY
        return bool(self.effects[key, last])

    def _check_pivot_order(self, tx: Transaction, branch: Branch) -> None:
        """Check that a pivot follows the other Tries, and its following steps the decision."""
        key = (tx.xid, branch.spec.id)
        if branch.role is Role.RETRIABLE:
            decided = tx.decision is Decision.CONFIRM
            self.check(decided, "order", f"{key} was tried before the decision was durable")
        elif branch.role is Role.PIVOT:
            self.check(tx.pivot_sent, "pivot", f"{key} ran without a record of its sending")
            for other in tx.branches:
                ready = other.role not in CANCELLABLE or other.state is BranchState.TRIED
                self.check(ready, "pivot", f"{key} ran while {other.spec.id} could be refused")

    def _check_compensation(self, tx: Transaction, key: Key) -> None:
        steps = {branch.spec.id: branch for branch in tx.branches if branch.role is Role.SAGA}
        if key[1] not in steps:
            return
        declared = descendants(key[1], (branch.spec for branch in tx.branches))
        for later, branch in steps.items():
            if later not in declared and later in self.known_at_result.get(key, steps):
                continue
            skipped = branch.state is BranchState.SKIPPED
            other = (tx.xid, later)
            uncompensated = (
                self.effects[other, Operation.TRY] - self.effects[other, Operation.CANCEL]
            )
            self.check(not uncompensated or skipped, "I10", f"{key} compensated before {later}")

    # ------------------------------------------------------------ the journal

    def on_record(self, write: Write, before: Transaction | None) -> None:
        """Check a record that was applied on top of `before`."""
        tx = write.record.transaction
        self.note(
            f"journal: {tx.xid} v{tx.version} e{tx.epoch} {tx.state.name} due={tx.due_at} "
            + ("pivot sent " if tx.pivot_sent else "")
            + " ".join(f"{b.spec.id}={b.state.name}" for b in tx.branches)
        )
        has_lease = tx.epoch in self.store.members
        self.check(has_lease, "I7", f"{tx.xid} written without a lease, under epoch {tx.epoch}")
        self.check(
            tx.version == (before.version if before else 0) + 1, "I7", f"{tx.xid} skipped a version"
        )
        changed = before is not None and before.decided and before.decision is not tx.decision
        self.check(not changed, "I3", f"{tx.xid} decided {tx.decision.name} after another")
        is_open = not tx.settled or any(b.state not in SETTLED for b in tx.branches)
        self.check((tx.due_at is None) != is_open, "L5", f"{tx.xid} has no due time")
        is_closing = any(branch.closed_for and branch.stuck for branch in tx.branches)
        awaits_operator = tx.paused or tx.frozen or tx.is_in_doubt or is_closing
        lost = tx.due_at == NO_TIMER and not awaits_operator
        self.check(not lost, "L5", f"{tx.xid} has no timer")
        self.check(not tx.frozen, "bug", f"{tx.xid} is frozen: {tx.frozen}")
        if before is not None:
            self.check(not before.settled or tx.settled, "I3", f"{tx.xid} is no longer settled")
            for old in before.branches:
                new = tx.branch(old.spec.id)
                kept = new is not None and (old.state not in SETTLED or new.state is old.state)
                # The refusal of a closed row can settle a branch before its skip is recorded.
                if new and old.state in (
                    BranchState.REFUSED,
                    BranchState.UNDELIVERED,
                    BranchState.NOT_NEEDED,
                ):
                    kept = kept or new.state is BranchState.SKIPPED
                self.check(kept, "I3", f"{tx.xid}/{old.spec.id} left {old.state.name}")
        self._check_budgets(tx)
        self._check_deadline(tx)
        self._check_released(tx)
        for branch in tx.branches:
            bounded = branch.role is Role.NOTICE or (branch.role in CANCELLABLE and not tx.decided)
            self.check(
                not (branch.stuck and bounded), "stuck", f"{tx.xid}/{branch.spec.id} ends alone"
            )
        owed = any(b.state not in SETTLED for b in tx.branches if not b.spec.is_delivery)
        self.check(owed or tx.settled or not tx.decided, "L4", f"{tx.xid} waits for deliveries")
        reported = self.reported_decisions.get(tx.xid)
        self.check(reported in (None, tx.decision), "I3", f"{tx.xid} was reported as {reported}")
        if tx.decided and (before is None or not before.decided):
            self._check_decision(tx, before)

    def _check_released(self, tx: Transaction) -> None:
        """Check that a record has an unsent delivery only if it must wait for something."""
        if not tx.decided or tx.paused:
            return
        done = {branch.spec.id for branch in tx.branches if branch.state in SETTLED}

        def may_be_slow(step: Branch) -> bool:
            operation = last_operation(step.role, tx.decision)
            is_slow = step.spec.id == tx.failed_branch_id or tx.was_pending(step.spec.id, operation)
            return is_slow and step.spec.id not in done

        now = tx.timeline[-1].at - self.clock_set_back_us
        has_skips = any(branch.state is BranchState.SKIPPED for branch in tx.branches)
        if has_skips or holders(tx, lambda step: step.spec.id not in done, may_be_slow, now):
            return
        for branch in tx.branches:
            spec = branch.spec
            is_due = spec.is_delivery and not spec.delay_ms and done.issuperset(spec.after)
            is_late = is_due and branch.state is BranchState.REGISTERED
            self.check(not is_late, "release", f"{tx.xid}/{spec.id} is held without a reason")

    def _check_budgets(self, tx: Transaction) -> None:
        """Check that every scheduled retry is within its budget."""
        # After a start, a spent budget cancels nothing until the fences have answered.
        if not tx.decided and any(each.kind is EntryKind.RECOVERED for each in tx.timeline):
            return
        for branch in tx.branches:
            spec, trying = branch.spec, branch.state is BranchState.TRYING and not tx.decided
            if branch.in_flight or tx.paused or branch.pending or not branch.reason:
                continue
            if branch.failure is Failure.QUEUE_FULL or branch.is_provisional:
                continue
            most, spent = spec.attempts_max if trying else 0, branch.failures
            if branch.state is BranchState.DELIVERING and spec.kind is Kind.NOTICE:
                most = spec.attempts_max or (0 if spec.retry_for_ms else self.notice_attempts)
                spent = branch.attempt
            left = not most or spent < most
            self.check(left, "budget", f"{tx.xid}/{spec.id} schedules call {branch.attempt + 1}")
            late = 0 < branch.budget_ends_at <= branch.due_at and (trying or most)
            self.check(not late, "budget", f"{tx.xid}/{spec.id} schedules a call too late")

    def _check_deadline(self, tx: Transaction) -> None:
        """Check that a request, a clock jump, a reservation or a grace period set the deadline."""
        requested = deadline(tx.created_at, tx.spec.timeout_ms)
        ends = {
            b.spec.id: self.reservation_ends_at.get((tx.xid, b.spec.id), NEVER) for b in tx.branches
        }
        pivot = any(branch.role is Role.PIVOT for branch in tx.branches)
        # A coordinator measures a jump with the latency of replies. If it has started after a
        # backward jump, it steps forward to the time of the other coordinators.
        steps_us = 1.5 * self.clock_set_forward_us + self.clock_set_back_us
        is_extended = 0 < tx.deadline_at - requested <= steps_us
        longer = (deadline(tx.created_at, ms) for ms in self.requested_timeouts_ms.get(tx.xid, ()))
        valid = is_extended or tx.deadline_at in (requested, *longer, *ends.values())
        valid = valid or _has_grace(tx)
        valid = valid and (tx.deadline_at < NEVER or pivot)
        self.check(valid, "expiry", f"{tx.xid} has an unexplained deadline")
        if tx.decided or tx.pivot_sent:
            return
        for branch in tx.branches:
            held = branch.state is not BranchState.TRIED or tx.deadline_at <= ends[branch.spec.id]
            self.check(
                held, "expiry", f"{tx.xid} has a deadline after the reservation of {branch.spec.id}"
            )

    def _check_decision(self, tx: Transaction, before: Transaction | None) -> None:
        if tx.decision is Decision.CONFIRM:
            for branch in tx.branches:
                if branch.role in VOTING:
                    tried = self.effects[(tx.xid, branch.spec.id), Operation.TRY]
                    self.check(bool(tried), "I2", f"{tx.xid} confirmed without {branch.spec.id}")
            return
        refused = any(b.last_answer is AnswerKind.REFUSED for b in tx.branches)
        requested = "cancel" in self.cancel_causes.get(tx.xid, ())
        late = tx.decided_at >= tx.deadline_at
        given_up = tx.cancellation is not None and tx.cancellation.cause is CancelCause.GIVEN_UP
        spent = given_up and any(b.spec.attempts_max or b.spec.retry_for_ms for b in tx.branches)
        self.note(f"journal: {tx.xid} is cancelled: {cancel_reason(tx)}")
        lost = tx.cancellation == Cancellation(CancelCause.LOST_HISTORY) and self.store.lost_epoch
        has_cause = refused or requested or late or spent or bool(lost)
        self.check(has_cause, "decision", f"{tx.xid} cancelled without a cause")

    # ------------------------------------------------------------ callers

    def on_outcome(self, tx: Transaction) -> None:
        """Check an outcome that was returned to a caller."""
        self.note(f"reply: {tx.xid} is {tx.state.name}")
        durable = self.durable(tx.xid)
        self.check(durable is not None, "I3", f"{tx.xid} reported, but not in the journal")
        assert durable is not None
        if tx.decided:
            self.on_decision(tx.xid, tx.decision)
        for branch in tx.branches:
            key = (tx.xid, branch.spec.id)
            if branch.state in (BranchState.TRIED, BranchState.CONFIRMED):
                first = self.first_results.get(key)
                self.check(
                    branch.result == first, "I5", f"{key} has another result than the first one"
                )

    def on_refused_decision(self, key: Key, operation: Operation, row: object) -> None:
        """Fail, because a fence has refused a Confirm or Cancel."""
        self.check(False, "I4", f"{operation.name} of {key} met {row}")

    def on_decision(self, xid: str, decision: Decision) -> None:
        """Check a decision that was returned to a caller, as an outcome or an error."""
        durable = self.durable(xid)
        agrees = durable is not None and durable.decision is decision
        self.check(agrees, "I3", f"{xid} reported as {decision.name} before it was durable")
        before = self.reported_decisions.setdefault(xid, decision)
        self.check(
            before is decision, "I3", f"{xid} reported as {decision.name} after {before.name}"
        )

    def on_end_of_run(self, tx: Transaction, run: Sequence[BranchSpec]) -> None:
        """Check that a run gets a Confirm only for exactly its own branches."""
        self.on_outcome(tx)
        own = {spec.id for spec in run}
        is_own = tx.decision is not Decision.CONFIRM or self._branch_ids(tx.xid) == own
        self.check(is_own, "runs", f"{tx.xid} reported as confirmed to a run with other branches")

    def on_conflict(self, xid: str, run: Sequence[BranchSpec]) -> None:
        """Check that a rejected run differs from the transaction."""
        known = self._branch_ids(xid)
        durable = self.durable(xid)
        is_committed = durable is not None and (durable.auto_commit or durable.decided)
        own = {spec.id for spec in run}
        differs = known != own if is_committed else not known <= own
        self.check(differs, "runs", f"{xid} rejected a run with the same branches")

    def _branch_ids(self, xid: str) -> set[str]:
        durable = self.durable(xid)
        return {as_submitted(branch.spec).id for branch in durable.branches} if durable else set()

    def on_try_result(self, xid: str, tried: Branch, deliveries: Sequence[BranchSpec]) -> None:
        """Check that every run gets the first result, and that the sent branches are durable."""
        key = (xid, tried.spec.id)
        is_first = tried.state is BranchState.REFUSED or tried.result == self.first_results.get(key)
        self.check(is_first, "I5", f"{key} has another result than the first one")
        known, sent = self._branch_ids(xid), (tried.spec, *deliveries)
        self.known_at_result.setdefault(key, known)
        lost = [spec.id for spec in sent if spec.id not in known]
        self.check(not lost, "records first", f"{xid} was tried, and the journal has no {lost}")

    def on_decision_status(self, xid: str, status: DecisionStatus) -> None:
        """Check a decision status that was returned to a caller."""
        self.note(
            f"reply: {xid} is {status.decision.name}, settled {status.settled}, "
            f"closed {status.closed}"
        )
        if status.decision in (Decision.CONFIRM, Decision.CANCEL):
            self.on_decision(xid, status.decision)
        tx = self.durable(xid)
        settled = tx is not None and tx.settled
        self.check(
            settled or not status.settled, "closed", f"{xid} reported settled before it was durable"
        )
        if status.closed:
            left = [b.spec.id for b in tx.branches if b.state not in SETTLED] if tx else []
            self.check(
                status.settled and not left, "closed", f"{xid} reported closed, but {left} are open"
            )
            self.closed.add(xid)

    # ------------------------------------------------------------ at rest

    def check_topics(self, tx: Transaction, subscribers: Sequence[str]) -> None:
        """Check that each message to a topic has one branch for each subscriber."""
        for sent, copies in copies_of(tx).items():
            to = [copy.spec.participant for copy in copies]
            self.check(to == sorted(subscribers), "topic", f"{tx.xid}/{sent} went to {to}")

    def _check_skips(self, tx: Transaction) -> None:
        """Check that each skip has reported truthfully whether an effect is left to correct."""
        for branch in tx.branches:
            key, result = (tx.xid, branch.spec.id), tx.skip_result(branch.spec.id)
            operation = last_operation(branch.role, tx.decision)
            due = self.effects[key, Operation.TRY] if operation is Operation.CANCEL else 1
            is_done = self.effects[key, operation] == due
            untrue = SkipResult.NOT_APPLIED if is_done else SkipResult.ALREADY_APPLIED
            self.check(result is not untrue, "skip", f"{key} was reported as {untrue.name}")

    def check_at_rest(self, tx: Transaction) -> None:
        """Check I2 and L2 for a closed transaction."""
        self._check_skips(tx)
        if any(b.state is BranchState.SKIPPED for b in tx.branches):
            return
        for branch in tx.branches:
            key = (tx.xid, branch.spec.id)
            count = {operation: self.effects[key, operation] for operation in Operation}
            uncompensated = count[Operation.TRY] - count[Operation.CANCEL]
            if branch.spec.is_delivery:
                delivered = count[Operation.DELIVER]
                if branch.state is BranchState.DELIVERED:
                    self.check(delivered == 1, "I2", f"{key} is DELIVERED without an effect")
                elif branch.state is BranchState.NOT_NEEDED:
                    self.check(not delivered, "I2", f"{key} was delivered although not needed")
                else:
                    given_up = branch.spec.kind is Kind.NOTICE
                    self.check(given_up, "L1", f"{key} ended {branch.state.name}")
            elif tx.state is State.CONFIRMED:
                wanted = branch.spec.kind is Kind.TCC
                self.check(uncompensated == 1, "I2", f"{key} confirmed, but has no effect")
                self.check(count[Operation.CONFIRM] == wanted, "I2", f"{key} was not confirmed")
            else:
                self.check(uncompensated == 0, "I2", f"{key} cancelled, but its Try was not undone")
                self.check(not count[Operation.CONFIRM], "I2", f"{key} cancelled and confirmed")
