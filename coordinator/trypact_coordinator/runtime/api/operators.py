"""The commands and searches of operators."""

import contextlib
from collections.abc import Mapping, Sequence
from itertools import islice

from msgspec.structs import replace
from trypact._shared.protocol.attempts import earlier_attempts, later_attempts
from trypact._shared.protocol.limits import (
    ACTOR_BYTES_MAX,
    PAGE_SIZE_MAX,
    REASON_BYTES_MAX,
    REMAINING_COUNT_MAX,
    TIMEOUT_MS_MAX,
    TIMEOUT_MS_MIN,
)

from trypact_coordinator.core.errors import (
    AlreadyCancelled,
    AlreadyConfirmed,
    InvalidArgument,
    NothingToChange,
)
from trypact_coordinator.core.events import (
    DecideCommand,
    ExtendCommand,
    OperatorCommand,
    ResumeCommand,
    SkipCommand,
)
from trypact_coordinator.core.transaction import Decision, Transaction
from trypact_coordinator.core.validation import check_size, check_xid
from trypact_coordinator.duration_syntax import write_ms
from trypact_coordinator.ports import Backlog, CauseCount, Journal, Page, Query
from trypact_coordinator.runtime.access.audit_log import AuditLog
from trypact_coordinator.runtime.api.initiators import Initiators
from trypact_coordinator.runtime.dispatch.dispatcher import Dispatcher, QueueStatus
from trypact_coordinator.runtime.reconciliation.pivots import PivotCloser
from trypact_coordinator.runtime.reconciliation.repair import Repairer
from trypact_coordinator.runtime.transactions.driver import Driver

_ATTEMPTS_MAX = 50


class Operators:
    """Passes commands to the driver, and searches to the journal.

    Args:
        driver: runs the transactions.
        dispatcher: has the queues of the participants.
        initiators: reads a transaction that a command has not changed.
        repairer: reads the fences before a decision, and closes a row before a skip.
        pivots: closes the row of a pivot before a decision in its place.
        audit: records each command.
    """

    def __init__(
        self,
        journal: Journal,
        driver: Driver,
        dispatcher: Dispatcher,
        initiators: Initiators,
        repairer: Repairer,
        pivots: PivotCloser,
        audit: AuditLog,
    ) -> None:
        self._journal = journal
        self._driver = driver
        self._dispatcher = dispatcher
        self._initiators = initiators
        self._repairer = repairer
        self._pivots = pivots
        self._audit = audit

    async def run_command(self, xid: str, command: OperatorCommand) -> Transaction:
        """Execute a command for a caller that needs only the resulting state."""
        return await self.change(xid, command) or await self._initiators.get(xid)

    async def change(self, xid: str, command: OperatorCommand) -> Transaction | None:
        """Execute an operator's command, and add its reason to the timeline.

        Returns None if the command has changed nothing, for example because another operator has
        run it first.
        """
        with contextlib.suppress(NothingToChange):
            async with self._audit.command(command.audit):
                check_xid(xid)
                if not command.reason.strip():
                    raise InvalidArgument("reason", "is required; it is recorded in the timeline")
                check_size("reason", command.reason, REASON_BYTES_MAX)
                check_size("actor", command.actor, ACTOR_BYTES_MAX)
                if isinstance(command, DecideCommand):
                    return await self._decide(xid, command)
                if isinstance(command, ExtendCommand):
                    _check_timeout(command.timeout_ms)
                elif isinstance(command, SkipCommand) and not command.journal_only:
                    command = replace(command, row=await self._repairer.close_row(xid, command))
                elif isinstance(command, ResumeCommand):
                    command = replace(command, epoch=self._driver.epoch)
                return await self._driver.request(xid, command)
        return None

    async def _decide(self, xid: str, command: DecideCommand) -> Transaction:
        await self._repairer.inspect_if_in_doubt(xid)
        if not command.for_pivot or command.journal_only:
            return await self._driver.request(xid, command)
        row = await self._pivots.close_row(xid, command)
        if row is None:
            return await self._driver.request(xid, command)
        with contextlib.suppress(AlreadyConfirmed, AlreadyCancelled):
            tx = await self._driver.request(xid, replace(command, row=row))
            if tx.decision is command.decision:
                return tx
        if command.decision is Decision.CANCEL:
            raise AlreadyConfirmed(
                f"transaction {xid} is confirmed, because its pivot has succeeded"
            )
        raise AlreadyCancelled(f"transaction {xid} is cancelled, because its pivot has refused")

    async def find(self, query: Query, cursor: str, limit: int) -> Page:
        """Search the journal; transactions in memory are returned in their current state."""
        if not 1 <= limit <= PAGE_SIZE_MAX:
            raise InvalidArgument(
                "page_size", f"must be between 1 and {PAGE_SIZE_MAX}, got {limit}"
            )
        page = await self._journal.find(query, cursor, limit)
        current = tuple(self._driver.peek(tx.xid) or tx for tx in page.transactions)
        return Page(current, page.next_cursor)

    async def count(self, query: Query, cursor: str) -> int:
        """Count the matches of a search after a cursor, up to REMAINING_COUNT_MAX."""
        return await self._journal.count(query, cursor, REMAINING_COUNT_MAX)

    async def attempts(self, xid: str) -> Sequence[Transaction]:
        """Return the attempts of an xid's idempotency key in order, at most the latest 50."""
        xids = [xid, *islice(earlier_attempts(xid), _ATTEMPTS_MAX)][::-1]
        stored = set(await self._journal.existing_xids(xids))
        following = later_attempts(xid)
        while xids[-1] in stored and (more := [*islice(following, _ATTEMPTS_MAX)]):
            xids += more
            stored |= await self._journal.existing_xids(more)
        latest = [each for each in xids if each in stored][-_ATTEMPTS_MAX:]
        if len(latest) < 2:
            return ()
        page = await self.find(Query(xids=tuple(latest)), "", len(latest))
        found = {tx.xid: tx for tx in page.transactions}
        # A search does not return the outcomes of pruned transactions.
        loaded = [found.get(each) or await self._journal.load(each) for each in latest]
        return [tx for tx in loaded if tx is not None]

    async def open_by_coordinator(self) -> Mapping[int, int]:
        """Return the number of open transactions that each coordinator drives, by its epoch."""
        if cluster := self._journal.cluster:
            return await cluster.open_by_coordinator()
        return {self._driver.epoch: sum(each.count for each in (await self.backlog()).open)}

    async def backlog(self) -> Backlog:
        """Count the open and the stuck transactions in the journal."""
        return await self._journal.backlog()

    async def causes(self) -> Sequence[CauseCount]:
        """Count the stuck transactions in the journal by their cause."""
        return await self._journal.causes()

    async def examples(self, cause: CauseCount) -> Sequence[Transaction]:
        """Return the three newest transactions of a cause and its oldest one, as stored."""
        newest = await self._journal.find(Query(cause=cause.id), "", 3)
        if not newest.next_cursor:
            return newest.transactions
        oldest = Query(cause=cause.id, created_before=cause.oldest_at + 1)
        return newest.transactions + (await self._journal.find(oldest, "", 1)).transactions

    def queue_status(self, participant: str) -> QueueStatus:
        """Return the state of a participant's queue."""
        return self._dispatcher.queue_status(participant)


def _check_timeout(timeout_ms: int) -> None:
    """Check an extension's timeout. The error has units, because an operator has typed them."""
    if not TIMEOUT_MS_MIN <= timeout_ms <= TIMEOUT_MS_MAX:
        limits = f"{write_ms(TIMEOUT_MS_MIN)} and {write_ms(TIMEOUT_MS_MAX)}"
        raise InvalidArgument("timeout_ms", f"must be between {limits}")
