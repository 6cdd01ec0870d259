"""Repairs differences: replays lost operations, and passes the state of fences to the core."""

import asyncio
import contextlib
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from msgspec.structs import replace
from trypact._shared.protocol.results import result_difference

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.dependencies import new_branches
from trypact_coordinator.core.errors import HeldElsewhere, NothingToChange, SkipUnacknowledged
from trypact_coordinator.core.events import (
    DatabaseChosen,
    Idle,
    Inspected,
    Ok,
    PauseCommand,
    Pending,
    Refused,
    RetryCommand,
    SkipCommand,
    SkippedRow,
    Unknown,
)
from trypact_coordinator.core.policy import SECOND, Policy
from trypact_coordinator.core.reconciliation import (
    DIVERGED,
    decision_shown,
    difference_of,
    has_stuck_call,
    is_half_done,
    lacks_result,
    needs_skip,
    repeats_poll,
)
from trypact_coordinator.core.state_machine import last_operation
from trypact_coordinator.core.step import lost_transaction, step_together
from trypact_coordinator.core.transaction import (
    SETTLED,
    Branch,
    BranchSpec,
    Decision,
    Doubt,
    Failure,
    FenceStatus,
    Operation,
    State,
    Transaction,
)
from trypact_coordinator.ports import Clock, FenceQuery, Journal, Query
from trypact_coordinator.runtime.dispatch.pacing import Pacing
from trypact_coordinator.runtime.reconciliation.comparison import PAGE_SIZE, with_xid
from trypact_coordinator.runtime.reconciliation.fences import Fences, Reading
from trypact_coordinator.runtime.transactions.driver import Driver
from trypact_coordinator.runtime.transactions.wait_conditions import exists

# A hung participant must not use up the timeout of the operator's command, 10 s by default.
_INSPECT_TIMEOUT_MS = 2_000
# A request starts no further replay after this time, so that slow handlers cause no timeout.
_PAGE_TIME_US = 5 * SECOND
# A RETRY with this delay is not transient, because it outlasts the attempts of the command.
_RETRY_AFTER_MS_MAX = 10_000
_ANSWERED = frozenset({FenceStatus.TRIED, FenceStatus.REFUSED, FenceStatus.DELIVERED})


class RepairOutcome(IntEnum):
    """The result of a repair. admin.proto has the same numbers, and describes each."""

    REPAIRED = 1
    UNCHANGED = 2
    STUCK = 3
    PENDING = 4
    FAILED = 5


class Repaired(NamedTuple):
    """The result of a repair, with the participant's reason or error."""

    outcome: RepairOutcome
    reason: str = ""
    is_transient: bool = False
    # Whether later operations may run first, because this replay may depend on them.
    is_postponed: bool = False


class Step(NamedTuple):
    """An operation to replay. Its audit entry is written before it is sent."""

    xid: str
    branch_id: str
    operation: Operation
    audit: AuditEntry
    ignores_result: bool = False

    @property
    def key(self) -> tuple[str, str]:
        """The key of its fence row."""
        return self.xid, self.branch_id


_Page = list[tuple[Step, Transaction, Branch]]


class Repairer:
    """Changes transactions and fences, after it has read the fences again.

    All methods are safe to retry, and raise JournalError.

    Args:
        journal: has the transactions and the audit log.
        driver: steps them.
        fences: of their participants.
        pacing: gives each replay its turn under a rate limit.
        clock: the journal's time.
        policy: of the core.
    """

    def __init__(
        self,
        journal: Journal,
        driver: Driver,
        fences: Fences,
        pacing: Pacing,
        clock: Clock,
        policy: Policy,
    ) -> None:
        self._journal = journal
        self._driver = driver
        self._fences = fences
        self._pacing = pacing
        self._clock = clock
        self._policy = policy
        # How often new shards were added, in all and before the last complete search.
        self._takeovers = 1
        self._searched_takeovers = 0
        # Set when shards were taken over.
        self.wake = asyncio.Event()

    def on_taken_over(self) -> None:
        """Make `recover_decisions` load all undecided transactions again."""
        self._takeovers += 1
        self.wake.set()

    async def recover_decisions(self) -> None:
        """Inspect the fences of this coordinator's transactions whose decision may be lost."""
        takeovers = self._takeovers
        # Once they are loaded, they are stuck, and a smaller index finds them.
        is_loaded = takeovers == self._searched_takeovers
        query, cursor = Query(State.TRYING, stuck=is_loaded or None, held=True), ""
        failed: set[str] = set()
        while True:
            page = await self._journal.find(query, cursor, PAGE_SIZE)
            found = await asyncio.gather(*(self._load(tx) for tx in page.transactions))
            in_doubt = [tx for tx in found if _awaits_fences(tx)]
            reading = await self._fences.read(in_doubt, skipped=failed)
            failed.update(reading.errors)
            await asyncio.gather(*(self._apply(tx, reading) for tx in in_doubt))
            if not (cursor := page.next_cursor):
                break
        if not is_loaded:
            await self._pause_stuck_calls()
        self._searched_takeovers = takeovers

    async def _pause_stuck_calls(self) -> None:
        """Load the transactions that their recovery pauses, so that searches show the pause."""
        cursor = ""
        while True:
            page = await self._journal.find(Query(stuck=True, held=True), cursor, PAGE_SIZE)
            old = (tx for tx in page.transactions if self._driver.precedes_loss(tx))
            xids = [tx.xid for tx in old if has_stuck_call(tx)]
            await asyncio.gather(*(self._driver.request(xid, Idle()) for xid in xids))
            if not (cursor := page.next_cursor):
                return

    async def _load(self, tx: Transaction) -> Transaction:
        """Return a transaction after its recovery, and store the doubt that this may begin."""
        if tx.is_in_doubt or self._driver.is_certain(tx):
            return tx
        return await self._driver.request(tx.xid, Idle())

    async def _apply(
        self,
        tx: Transaction,
        reading: Reading,
        lost: Sequence[Branch] = (),
        audit: AuditEntry | None = None,
        refused: str = "",
    ) -> Transaction:
        rows, results = reading.of(tx), []
        if not tx.decided and tx.doubt is not Doubt.PAYLOADS_LOST:
            is_confirmed = any(decision_shown(*row) is Decision.CONFIRM for row in rows)
            for branch, fence in rows:
                if lacks_result(branch, fence, is_confirmed):
                    # The fence answers with the stored result.
                    answer = await self._fences.call(tx, branch, Operation.TRY)
                    if isinstance(answer, Ok):
                        results.append((branch.spec.id, answer.result))
        fences = tuple((branch.spec.id, fence) for branch, fence in rows)
        databases = tuple((b.spec.id, b.database) for b, _ in rows if b.database)
        event = Inspected(
            fences, tuple(results), tuple(lost), refused, databases=databases, audit=audit
        )
        return await self._driver.request(tx.xid, event)

    async def inspect_if_in_doubt(self, xid: str) -> None:
        """Read the fences of a transaction in doubt, so that an operator cannot contradict them.

        A fence that cannot be read keeps its last known status. Raises UnknownTransaction.
        """
        tx = await self._load(await self._driver.wait(xid, exists))
        if tx.is_in_doubt:
            reading = await self._fences.read([tx], timeout_ms=_INSPECT_TIMEOUT_MS)
            await self._apply(tx, reading)

    async def close_row(self, xid: str, command: SkipCommand) -> SkippedRow:
        """Have a fence close the row of a branch, if the transaction's durable state allows a skip.

        Raises SkipUnacknowledged, and the errors with which the core rejects the command.
        """
        tx = await self._driver.wait(xid, exists)
        # The result is discarded. The row of a branch that is skipped already may still be open.
        with contextlib.suppress(NothingToChange):
            step_together(tx, [command], self._clock.now(), self._policy)
        (branch,) = (each for each in tx.branches if each.spec.id == command.branch_id)
        row = await self._fences.skip(tx, branch, tx.decision)
        if isinstance(row, Unknown):
            raise SkipUnacknowledged(
                f"{branch.spec.participant} has not acknowledged the skip of {branch.spec.id}: "
                f"{row.error}. The journal is unchanged, but a request without an answer may have "
                "closed the fence row"
            )
        return row

    async def resolve(
        self, xid: str, lost_branches: Sequence[tuple[str, str]], audit: AuditEntry
    ) -> Repaired:
        """Follow a lost decision, or make a transaction stuck that its fences contradict.

        Args:
            xid: of the transaction, which the journal may lack.
            lost_branches: (participant, branch id) of the rows that the journal lacks.
            audit: written if the transaction changes.
        """
        lost = await self._read_lost(xid, lost_branches)
        if isinstance(lost, Unknown):
            return Repaired(RepairOutcome.FAILED, lost.error, lost.is_transient)
        if xid not in self._driver and await self._journal.load(xid) is None:
            if not is_half_done((each.spec.kind, each.fence) for each in lost):
                return Repaired(RepairOutcome.UNCHANGED)
            if xid not in self._driver:
                now, epoch = self._clock.now(), self._driver.epoch
                self._driver.open(xid, lost_transaction(xid, lost, now, epoch, self._policy, audit))
        before = await self._driver.wait(xid, exists)
        reading = await self._fences.read([before])
        tx = await self._apply(before, reading, lost, audit)
        if lacking := [each for each in lost if tx.branch(each.spec.id) is None]:
            ids = ", ".join(each.spec.id for each in lacking)
            why = f"the journal lacks the branches {ids}, which it can add only after the decision"
            return Repaired(RepairOutcome.PENDING, why)
        if tx.stuck:
            return Repaired(RepairOutcome.STUCK)
        if tx.decided and not before.decided:
            return Repaired(RepairOutcome.REPAIRED)
        for failed in reading.errors.values():
            return Repaired(RepairOutcome.FAILED, failed.error, failed.is_transient)
        return Repaired(RepairOutcome.UNCHANGED)

    async def _read_lost(self, xid: str, keys: Sequence[tuple[str, str]]) -> list[Branch] | Unknown:
        lost: dict[str, Branch] = {}
        for participant, branch_id in keys:
            found = await self._fences.find(FenceQuery(participant, ((xid, branch_id),)))
            if found.errors and not found.rows():
                return next(iter(found.errors.values()))
            for database, row in found.rows():
                (branch,) = new_branches([BranchSpec(row.branch_id, row.kind, row.action)])
                lost[branch_id] = replace(branch, fence=row.status, database=database)
        return list(lost.values())

    async def replay(self, steps: Sequence[Step]) -> list[Repaired]:
        """Send operations again in order, each if it is the next one that its fence lacks.

        Returns the results of the first steps. It stops after a step that has not succeeded, when
        its time is used, and at a step that needs another coordinator. It returns no result only if
        the first step has waited for a rate limit all that time.

        Raises UnknownTransaction and HeldElsewhere for the first step.
        """
        page = await self._load_page(steps)
        if not page:
            return [Repaired(RepairOutcome.UNCHANGED)]
        own = {step.key: replace(tx, branches=(branch,)) for step, tx, branch in page}
        reading = await self._fences.read(own.values())
        for failed in reading.errors.values():
            return [Repaired(RepairOutcome.FAILED, failed.error, failed.is_transient)]
        due = _due_steps(page, reading)
        first, tx, branch = page[0]
        # An operator may be correcting the branch by hand.
        if first in due and tx.paused and branch.state not in SETTLED:
            return [Repaired(RepairOutcome.PENDING, "it is paused; resume it, or skip the branch")]
        limit = self._pacing.limits.of(branch.spec.action)
        if first in due and limit and not limit.per_second:
            why = f"the rate limit {limit.key} is paused; see `trypact participant limit`"
            return [Repaired(RepairOutcome.PENDING, why)]
        if due:
            await self._journal.audit.write(*(step.audit for step in due))
        results: list[Repaired] = []
        deadline = self._clock.now() + _PAGE_TIME_US
        for step, tx, branch in page:
            if needs_skip(tx, branch):
                is_postponed = not branch.has_diverged
                return [
                    *results,
                    Repaired(RepairOutcome.STUCK, branch.reason, is_postponed=is_postponed),
                ]
            # An earlier request may have ended before it could record the answer of this step.
            if not (step in due or _has_answer(step, tx, branch, reading)):
                results.append(Repaired(RepairOutcome.UNCHANGED))
                continue
            if not await self._pacing.wait_for_turn(branch.spec.action, step.operation, deadline):
                break
            try:
                results.append(await self._send(step, tx, branch))
            except HeldElsewhere:
                if not results:
                    raise
                break
            if results[-1] != Repaired(RepairOutcome.REPAIRED) or self._clock.now() > deadline:
                break
        return results

    async def _load_page(self, steps: Sequence[Step]) -> _Page:
        """Return the first step and the following ones of settled branches.

        Only the coordinator that drives a transaction knows the state of its other branches.
        """
        page: _Page = []
        loaded = {steps[0].xid: await self._driver.wait(steps[0].xid, exists)}
        for step in steps:
            if step.xid not in loaded:
                loaded |= {tx.xid: tx for tx in await with_xid(self._journal, step.xid)}
            branch = loaded[step.xid].branch(step.branch_id) if step.xid in loaded else None
            if branch is None or (page and branch.state not in SETTLED):
                break
            page.append((step, loaded[step.xid], branch))
        return page

    async def _send(self, step: Step, tx: Transaction, branch: Branch) -> Repaired:
        xid, branch_id, operation, audit, ignores_result = step
        own = replace(tx, branches=(branch,))
        is_poll = repeats_poll(tx, branch, operation)
        has_result = operation in (Operation.TRY, Operation.DELIVER) and not is_poll
        compares = has_result and not ignores_result
        match await self._fences.call(tx, branch, operation, branch.result if compares else None):
            case Ok(result) if compares and (how := result_difference(branch.result, result)):
                # A participant with a fence of its own may not compare before its commit.
                if branch.state in SETTLED:
                    rows = (await self._fences.read([own])).of(own)
                    fences = tuple((branch_id, fence) for _, fence in rows)
                    await self._driver.request(xid, Inspected(fences, diverged=branch_id))
                else:
                    await self._command(xid, PauseCommand(audit.actor, DIVERGED))
                return Repaired(RepairOutcome.STUCK, f"{how}, which the participant has committed")
            case Ok():
                if branch.state not in SETTLED and branch.stuck:
                    await self._command(xid, RetryCommand(audit.actor, audit.reason))
                elif branch.stuck and operation is last_operation(branch.role, tx.decision):
                    await self._driver.request(xid, Inspected((), replayed=branch_id))
                return Repaired(RepairOutcome.REPAIRED)
            case Pending() if is_poll:
                await self._command(xid, RetryCommand(audit.actor, audit.reason))
                return Repaired(RepairOutcome.REPAIRED)
            case Pending():
                return Repaired(RepairOutcome.PENDING)
            case Refused(reason=reason):
                tx = await self._apply(tx, await self._fences.read([own]), refused=branch_id)
                if operation is Operation.TRY and tx.decision is Decision.CANCEL:
                    return Repaired(RepairOutcome.REPAIRED, reason)
                return Repaired(RepairOutcome.STUCK, reason, is_postponed=True)
            case Unknown(error, failure=Failure.HANDLER_FAILED):
                return await self._record_failure(tx, branch, error)
            case DatabaseChosen():
                why = "the branch ran before its participant had several databases"
                return Repaired(RepairOutcome.FAILED, f"{why}; repair it and its fence row by hand")
            case Unknown(error, is_transient=is_transient):
                return Repaired(RepairOutcome.FAILED, error, is_transient)
            case retry:
                reason = retry.reason or "the participant returned RETRY"
                is_transient = retry.after_ms < _RETRY_AFTER_MS_MAX
                if retry.failure or is_transient:
                    is_postponed = retry.failure is None
                    return Repaired(RepairOutcome.FAILED, reason, is_transient, is_postponed)
                return await self._record_failure(tx, branch, reason)

    async def _command(self, xid: str, command: PauseCommand | RetryCommand) -> None:
        # During a replay, an operator may pause the transaction, or its retry may become due.
        with contextlib.suppress(NothingToChange):
            await self._driver.request(xid, command)

    async def _record_failure(self, tx: Transaction, branch: Branch, error: str) -> Repaired:
        """Make a settled branch stuck after its handler has failed, so that it can be skipped.

        The first failure stops the replay, so that an operator can remove its cause before the
        order changes.
        """
        reading = await self._fences.read([replace(tx, branches=(branch,))])
        await self._apply(tx, reading, refused=branch.spec.id)
        return Repaired(RepairOutcome.FAILED, error, is_postponed=branch.stuck)


def _is_next(step: Step, tx: Transaction, branch: Branch, fence: FenceStatus | None) -> bool:
    found = difference_of(tx, branch, fence) if fence else None
    return bool(found and found.replays and found.replays[0].operation is step.operation)


def _due_steps(page: _Page, reading: Reading) -> list[Step]:
    """Return the steps that the fences lack, provided that each one succeeds."""
    statuses, due = dict(reading.statuses), []
    for step, tx, branch in page:
        if _is_next(step, tx, branch, statuses.get(step.key)):
            due.append(step)
            if step.operation is Operation.TRY:
                statuses[step.key] = FenceStatus.TRIED
    return due


def _has_answer(step: Step, tx: Transaction, branch: Branch, reading: Reading) -> bool:
    """Whether the fence has stored the answer to a Try or Deliver, and would only return it."""
    is_stored = reading.statuses.get(step.key) in _ANSWERED
    return is_stored and _is_next(step, tx, branch, FenceStatus.MISSING)


def _awaits_fences(tx: Transaction) -> bool:
    return tx.is_in_doubt and tx.doubt is not Doubt.PAYLOADS_LOST and not tx.frozen
