"""Finds the differences between the journal and the fences. It changes nothing."""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from trypact_coordinator.audit import DONE, REMOVE_PARTICIPANT, AuditQuery
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.reconciliation import (
    Difference,
    DifferenceKind,
    difference_of,
    fits_decision,
)
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    FenceStatus,
    Transaction,
    fence_of,
    participants_of,
)
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Clock, FencePage, FenceQuery, FenceRow, Journal, Query
from trypact_coordinator.runtime.participants.fence_scan import Scanned, scan
from trypact_coordinator.runtime.reconciliation.fences import Fences

log = Logger(__name__)

PAGE_SIZE = 100
# A periodic check reads the newest page of each of these periods, so its cost does not depend on
# the traffic. A restore affects all transactions of a period of time, so a sample finds it.
_SAMPLED_PERIODS = 12
_PERIOD_US = 300 * SECOND
# Other coordinators start transactions with a participant until they have loaded its removal.
_REMOVAL_MARGIN_US = 60 * SECOND


class Comparison(msgspec.Struct, frozen=True):
    """The result for one page of transactions, or of a fence's rows."""

    differences: Sequence[Difference] = ()
    # The number of transactions or rows.
    compared: int = 0
    # See `Reading`.
    errors: Mapping[str, Unknown] = {}
    # For each fence, the branches of the compared time whose rows cleanup may have deleted.
    cleaned: Mapping[str, int] = {}
    # "" on the last page.
    next_cursor: str = ""
    # When the last transaction of the page began.
    oldest_at: int = 0
    # The earliest epoch in which a transaction of the page was last written.
    first_epoch: int | None = None
    # The participants that were left out, because an operator has removed them.
    removed: Sequence[str] = ()


class Comparer:
    """Compares in both directions. All methods raise JournalError.

    Attributes:
        sampled: the differences that `sample` has found, and that still exist.
    """

    def __init__(
        self,
        journal: Journal,
        fences: Fences,
        clock: Clock,
        position: Callable[[], tuple[int, int]],
    ) -> None:
        self._journal = journal
        self._fences = fences
        self._clock = clock
        self._position = position
        self.sampled: Sequence[Difference] = ()

    async def from_journal(
        self, query: Query, cursor: str, skipped: Collection[str], since: int = 0
    ) -> Comparison:
        """Compare a page of a search with the fences of its participants, except skipped ones.

        It leaves out the transactions without an event after `since`. The search cannot do that,
        because its indexes have only the time of a transaction's begin.
        """
        page = await self._journal.find(query, cursor, PAGE_SIZE)
        active = [tx for tx in page.transactions if tx.last_event_at > since]
        found = await self._compare(active, query.participant, skipped, since)
        oldest_at = page.transactions[-1].created_at if page.transactions else 0
        first_epoch = min((tx.epoch for tx in active if tx.created_at > since), default=None)
        return replace(
            found, next_cursor=page.next_cursor, oldest_at=oldest_at, first_epoch=first_epoch
        )

    async def _compare(
        self,
        transactions: Sequence[Transaction],
        only: str = "",
        skipped: Collection[str] = (),
        since: int = 0,
    ) -> Comparison:
        by_age = sorted(transactions, key=lambda tx: tx.created_at)
        used_at = {name: tx.created_at for tx in by_age for name in participants_of(tx)}
        names = sorted(name for name in used_at if only in ("", name))
        removed = [name for name in names if await self.is_retired(name, used_at[name])]
        reading = await self._fences.read(transactions, only, {*skipped, *removed})
        differences = [
            difference
            for tx in transactions
            for branch, fence in reading.of(tx)
            if (difference := difference_of(tx, branch, fence))
        ]
        if ahead := [each.xid for each in differences if each.kind is DifferenceKind.LOST_DECISION]:
            # Usually, the transaction was decided after it was read.
            stored = await self._journal.decisions(ahead)
            decided = {x for x, s in stored.items() if s.status.decision is not Decision.UNDECIDED}
            differences = [each for each in differences if each.xid not in decided]
        cleaned = Counter(
            fence_of(branch.spec.participant, branch.database)
            for tx, branch in reading.cleaned
            if (lost := difference_of(tx, branch, FenceStatus.MISSING))
            and lost.kind is not DifferenceKind.SKIPPED_BRANCH
            and max((each.at for each in lost.replays), default=tx.created_at) > since
        )
        return Comparison(differences, len(transactions), reading.errors, cleaned, removed=removed)

    async def is_retired(self, participant: str, used_at: int) -> bool:
        """Whether an operator has removed a participant since a transaction began with it.

        A missing registration does not show that, because a participant also loses it with its
        token or its last instance.
        """
        if self._fences.is_registered(participant):
            return False
        since = used_at - _REMOVAL_MARGIN_US
        query = AuditQuery(command=REMOVE_PARTICIPANT, target=participant, since=since)
        rows = await self._journal.audit.find(query, (query.until, 0, 0), PAGE_SIZE)
        return any(row.entry.result == DONE for row in rows)

    async def from_fence(self, participant: str, since: int, cursor: str) -> Comparison:
        """Find what `from_journal` cannot, in a page of the rows that have changed since a time.

        These are the branches that the journal lacks, and those of older transactions.
        """
        query = FenceQuery(participant, (), since, cursor)
        scanned: Scanned[FenceQuery, FencePage] = await scan(self._fences.request, query)
        query, page, next_cursor = scanned
        if isinstance(page, Unknown):
            errors = {fence_of(participant, query.database): page}
            return Comparison(errors=errors, next_cursor=next_cursor)
        # The journal has each branch before its first call.
        stored = await self._journal.decisions(list(dict.fromkeys(row.xid for row in page.rows)))
        differences: list[Difference] = []
        for row in page.rows:
            if row.xid not in stored:
                differences.append(_lost(DifferenceKind.LOST_TRANSACTION, row, query.database))
                continue
            if fits_decision(row.kind, row.status, stored[row.xid].status.decision):
                continue
            for tx in await with_xid(self._journal, row.xid):
                if tx.branch(row.branch_id) is None:
                    differences.append(_lost(DifferenceKind.LOST_BRANCH, row, query.database))
                elif tx.created_at <= since:
                    differences += (await self._compare([tx], participant)).differences
        return Comparison(differences, len(page.rows), next_cursor=next_cursor)

    async def sample(self) -> None:
        """Compare a sample of the last hour, and again the transactions that have differed."""
        # Only the first coordinator compares samples; see `Membership.position`.
        if self._position()[0] != 0:
            self.sampled = ()
            return
        now = self._clock.now()
        xids = list(dict.fromkeys(each.xid for each in self.sampled))[:PAGE_SIZE]
        again = await self._compare(
            [tx for xid in xids for tx in await with_xid(self._journal, xid)]
        )
        # A difference stays while its participant does not answer.
        found = [*again.differences]
        found += [each for each in self.sampled if _fence(each) in again.errors]
        failed = set(again.errors)
        for period in range(_SAMPLED_PERIODS):
            end = now - period * _PERIOD_US
            query = Query(created_after=end - _PERIOD_US - 1, created_before=end)
            compared = await self.from_journal(query, "", failed)
            found += compared.differences
            failed.update(compared.errors)
            await asyncio.sleep(0)
        found = [each for each in found if each.kind is not DifferenceKind.SKIPPED_BRANCH]
        if found and not self.sampled:
            participants = ", ".join(sorted(set(map(_fence, found))))
            remedy = "run `trypact reconcile`"
            log.error("fences differ from the journal", participants=participants, remedy=remedy)
        self.sampled = list({(each.xid, each.branch.id): each for each in found}.values())


async def with_xid(journal: Journal, xid: str) -> Sequence[Transaction]:
    """Return the transaction with an xid, whichever coordinator drives it; or none."""
    return (await journal.find(Query(xids=(xid,)), "", 1)).transactions


def _fence(difference: Difference) -> str:
    return fence_of(difference.branch.participant, difference.database)


def _lost(kind: DifferenceKind, row: FenceRow, database: str) -> Difference:
    branch = BranchSpec(row.branch_id, row.kind, row.action)
    return Difference(kind, row.xid, branch, None, row.status, database=database)
