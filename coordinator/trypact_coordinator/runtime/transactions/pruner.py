"""Deletes transactions, outcomes and rows of the audit log after their retention.

Every coordinator prunes an equal part of the journal. It uses a limited share of its time, but
always advances through the rows faster than they were written, so it keeps up with any load.

Each page begins where the last search has ended. That skips transactions which were not closed or
not old enough then, so the pruner starts from the oldest row again at a long interval. Such a
restart reads each transaction that a late delivery still keeps, because an index of the last event
would slow down every write. The interval therefore grows with the duration of that search.
"""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.ports import Clock, Journal, Pruned, PruneScope
from trypact_coordinator.runtime.access.audit_log import AuditLog
from trypact_coordinator.runtime.settings import RuntimeSettings

# The part of the time for pruning, unless that is too little to keep up.
_TIME_SHARE = 0.25
# The minimum speed: the rows of so many seconds are deleted in each second.
_SPEED_MIN = 2
# The largest page, in pages of the sweeper. Pages grow while pruning is too slow, because under
# full load each page waits for batches of records with up to 3,000 transactions.
_PAGE_FACTOR_MAX = 32
# Pages that take longer than this part of a lease shrink, because batches wait behind them.
_LEASE_SHARE_MAX = 0.3
# A short retention is checked this many times within its duration.
_RESTARTS_IN_RETENTION = 10
# The time between two restarts, as a multiple of the slowest page.
_RESTART_PAUSE_FACTOR = 100
# Half of the lag that raises an alert, because a page is also slow when the database stalls.
_RESTART_PAUSE_US_MAX = 1_800 * SECOND
# A backlog in one table delays the other tables for this time at most.
_ROUND_SECONDS_MAX = 10.0


class _Table(msgspec.Struct):
    """The progress of pruning in one table."""

    delete: Callable[[int, int, PruneScope], Awaitable[Pruned]]
    retention_ms: int
    # Where the next page begins.
    since: int = 0


class Pruner:
    """Prunes this coordinator's part of the journal.

    Args:
        audit: the audit log of the journal.
        clock: the journal's time.
        settings: the retentions, an interval and the page size.
        position: returns the index of this coordinator among the running ones, and their number.
    """

    def __init__(
        self,
        journal: Journal,
        audit: AuditLog,
        clock: Clock,
        settings: RuntimeSettings,
        position: Callable[[], tuple[int, int]],
    ) -> None:
        self._audit = audit
        self._clock = clock
        self._settings = settings
        self._position = position
        self.retention_ms = settings.retention_ms
        outcome_ms = settings.retention_ms + settings.outcome_retention_ms
        self._tables = {
            "transactions": _Table(journal.prune, settings.retention_ms),
            "outcomes": _Table(journal.delete_outcomes, outcome_ms),
            "audit": _Table(self._prune_audit, settings.audit_retention_ms),
        }
        self._restarted_at = 0
        # The duration of the slowest page since the last restart from the oldest row.
        self._slowest_page_us = 0
        self._page_size = settings.sweep_page_size
        # False if the last round has found nothing to delete.
        self._is_active = True
        # Table -> the rows whose retention ended before this instant are deleted.
        self._pruned_until: dict[str, int] = {}

    def start(self) -> None:
        """Begin to measure the lag, once the clock has the journal's time."""
        self._pruned_until = dict.fromkeys(self._tables, self._clock.now())

    def lag_us(self) -> dict[str, int]:
        """Return for each table how long ago the retention of its oldest row may have ended."""
        now = self._clock.now()
        return {table: max(0, now - until) for table, until in self._pruned_until.items()}

    async def prune(self) -> None:
        """Run one round, unless the last one found nothing. Raises JournalError."""
        now, settings = self._clock.now(), self._settings
        pause_us = min(self._slowest_page_us * _RESTART_PAUSE_FACTOR, _RESTART_PAUSE_US_MAX)
        usual_us = max(settings.recovery_scan_interval_ms * MILLISECOND, pause_us)
        short_us = settings.retention_ms * MILLISECOND // _RESTARTS_IN_RETENTION
        restarts = now >= self._restarted_at + min(usual_us, short_us)
        if restarts:
            self._restarted_at, self._slowest_page_us = now, 0
        elif not self._is_active:
            return
        self._is_active = True
        self._is_active = await self._delete_pages(restarts=restarts)

    async def _prune_audit(self, before: int, limit: int, scope: PruneScope) -> Pruned:
        # Its chains are deleted in order, so it is not divided. Each chain of a page costs a
        # statement, so its pages do not grow.
        page = Pruned() if scope.part else await self._audit.prune(self._settings.sweep_page_size)
        return msgspec.structs.replace(page, is_cut_short=0 < page.last_at < before - SECOND)

    async def _delete_pages(self, *, restarts: bool) -> bool:
        """Delete the rows whose retention has ended; return whether there were any.

        A failed restart keeps the positions, because the oldest rows can be too slow to read while
        a backup holds back vacuum.
        """
        loop = asyncio.get_running_loop()
        stop_at = loop.time() + _ROUND_SECONDS_MAX
        starts = {name: 0 if restarts else each.since for name, each in self._tables.items()}
        has_deleted = False
        while True:
            began_at = loop.time()
            pages = {name: await self._delete_page(name, since) for name, since in starts.items()}
            has_deleted = has_deleted or any(page.count for page, _ in pages.values())
            unfinished = {name: page for name, (page, has_more) in pages.items() if has_more}
            if not unfinished:
                self._resize_pages(grow=False)
                return has_deleted
            duration_s = loop.time() - began_at
            covered_s = min(page.last_at - page.first_at for page in unfinished.values()) / SECOND
            pause_s = min(duration_s / _TIME_SHARE, covered_s / _SPEED_MIN) - duration_s
            is_long = duration_s * 1000 > self._settings.lease_ms * _LEASE_SHARE_MAX
            self._resize_pages(grow=pause_s < 0 and not is_long)
            await asyncio.sleep(max(0.0, pause_s))
            if loop.time() >= stop_at:
                return has_deleted
            starts = {name: page.last_at for name, page in unfinished.items()}

    def _resize_pages(self, *, grow: bool) -> None:
        smallest = self._settings.sweep_page_size
        size = self._page_size * 2 if grow else self._page_size * 3 // 4
        self._page_size = min(max(size, smallest), smallest * _PAGE_FACTOR_MAX)

    async def _delete_page(self, name: str, since: int) -> tuple[Pruned, bool]:
        """Delete one page of a table; return it, and whether more may follow."""
        table, now = self._tables[name], self._clock.now()
        before = now - table.retention_ms * MILLISECOND
        page = await table.delete(before, self._page_size, PruneScope(since, *self._position()))
        self._slowest_page_us = max(self._slowest_page_us, self._clock.now() - now)
        has_more = page.count == self._page_size or page.is_cut_short
        table.since = page.last_at if has_more else before
        self._pruned_until[name] = now - (before - page.last_at) if has_more else now
        return page, has_more
