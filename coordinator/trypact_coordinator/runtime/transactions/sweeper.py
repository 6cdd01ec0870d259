"""Recovery of transactions and retries of due ones.

When this coordinator takes over shards, the sweeper resumes the transactions whose calls were in
flight. Transactions with a timer are resumed when it is due. Both queries page by key, so one
unreadable transaction does not block the others. Both wait while memory is full, so any number of
open transactions can be resumed. Between pages they wait for the journal's writes, so that a large
backlog does not fill the queue of records, which would make admission control reject transactions.
If new transactions fill that queue, admission control gives the backlog priority.
"""

import asyncio
from collections.abc import Sequence

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.ports import Clock, Journal
from trypact_coordinator.runtime.jobs import Step
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.driver import Driver

# The part of the time for the periodic search of all open transactions. The search is slow while a
# backup holds back vacuum, because it then also reads the transactions that were closed since.
_RECOVERY_SCAN_SHARE = 0.02
_RECOVERY_SCAN_PAUSE_S_MAX = 600
# A timer stays in the journal until its call is answered, so most searches for timers begin where
# the last one ended. At this interval, a recheck also reads the timers that have stayed.
_RECHECK_INTERVAL_US = 2 * SECOND
# A recheck begins at least this long before the last one, for records that were in flight.
_DUE_OVERLAP_US = 2 * SECOND


class Sweeper:
    """Passes transactions from the journal to the driver.

    Args:
        driver: resumes the transactions.
        flush: returns once the queued records are written.
        load: shows whether memory is full, and receives whether there is a backlog.
        clock: the journal's time.
        settings: intervals and page size.
    """

    def __init__(
        self,
        journal: Journal,
        driver: Driver,
        flush: Step,
        load: Load,
        clock: Clock,
        settings: RuntimeSettings,
    ) -> None:
        self._journal = journal
        self._driver = driver
        self._flush = flush
        self._load = load
        self._clock = clock
        self._settings = settings
        # The shards whose transactions this coordinator drives, and those of them that are still to
        # be searched for calls in flight.
        self._shards: list[int] = []
        self._unrecovered: list[int] = []
        # Set when shards were taken over.
        self.wake = asyncio.Event()
        # No earlier timer is due. The index keeps the entries of expired timers until a vacuum.
        self._recheck_since = 0
        self._recheck_at = 0
        self._searched_until = 0
        # Set when all transactions of the first shards are resumed.
        self.recovered = asyncio.Event()
        # Why the last search for transactions to resume failed; "" if it succeeded.
        self.read_error = ""

    def add_shards(self, shards: Sequence[int]) -> None:
        """Resume the transactions of shards that this coordinator has taken over."""
        self._shards += shards
        self._unrecovered += shards
        self.wake.set()

    async def sweep(self) -> None:
        """Resume the transactions of new shards, and those that are due."""
        try:
            # A web worker may be recycled before its first scan. Each start would then leave more
            # shards behind, and each takeover would search all of them.
            if self._settings.application and self._unrecovered:
                deleted = await self._delete_empty_shards()
                self._unrecovered = [each for each in self._unrecovered if each not in deleted]
            while self._unrecovered:
                await self._resume_in_flight(self._unrecovered[0], self._wait_between_pages)
                del self._unrecovered[0]
                self._recheck_since = self._recheck_at = 0
            self.recovered.set()
            await self._search_timers()
        except JournalUnavailable as error:
            self.read_error = str(error)
            raise
        finally:
            self._load.sweeper_is_behind, self._load.sweeper_priority_pages = False, 0

    async def scan(self) -> None:
        """Resume what a rejected record or a failed read has removed from memory without a timer.

        It reads all open transactions, so it runs beside `sweep` and delays no timer.
        """
        await self.recovered.wait()
        began_at = self._clock.now()
        await self._delete_empty_shards()
        for shard in list(self._shards):
            await self._resume_in_flight(shard, self._flush)
        await self._resume_due(0, self._flush)
        pause_s = (self._clock.now() - began_at) / SECOND / _RECOVERY_SCAN_SHARE
        interval_s = self._settings.recovery_scan_interval_ms / 1000
        await asyncio.sleep(min(pause_s, _RECOVERY_SCAN_PAUSE_S_MAX) - interval_s)

    async def _delete_empty_shards(self) -> set[int]:
        cluster = self._journal.cluster
        deleted = set(await cluster.delete_empty_shards() if cluster else ())
        self._shards = [each for each in self._shards if each not in deleted]
        return deleted

    async def _search_timers(self) -> None:
        now, pause = self._clock.now(), self._wait_between_pages
        if now < self._recheck_at:
            await self._resume_due(self._searched_until, pause)
        else:
            self._recheck_since = await self._resume_due(self._recheck_since, pause)
            self._recheck_at = now + _RECHECK_INTERVAL_US
        self._searched_until = now

    async def _resume_in_flight(self, shard: int, pause: Step) -> None:
        """Resume the transactions of a shard with calls in flight."""
        after = ""
        while True:
            with self._driver.removals() as removed:
                page = await self._journal.in_flight(shard, after, self._settings.sweep_page_size)
                await self._resume(page, removed)
            if len(page) < self._settings.sweep_page_size:
                return
            after = page[-1].xid
            await pause()

    async def _resume_due(self, since: int, pause: Step) -> int:
        """Resume transactions whose timer is due; return where a recheck of them must begin."""
        now = self._clock.now()
        after, earliest = (since, ""), now - _DUE_OVERLAP_US
        while True:
            with self._driver.removals() as removed:
                page = await self._journal.due(now, after, self._settings.sweep_page_size)
                await self._resume([due.transaction for due in page], removed)
            # A timer is searched until it is gone, because its next record may be rejected.
            earliest = min([earliest, *(due.due_at for due in page)])
            if len(page) < self._settings.sweep_page_size:
                return earliest
            after = (page[-1].due_at, page[-1].transaction.xid)
            await pause()

    async def _wait_between_pages(self) -> None:
        load = self._load
        load.sweeper_is_behind = True
        load.sweeper_priority_pages = max(0, load.sweeper_priority_pages - 1)
        await self._flush()

    async def _resume(self, page: Sequence[Transaction], removed: set[str]) -> None:
        """Resume the transactions of a page, except those that were in memory since it was read."""
        self.read_error = ""
        for tx in page:
            while tx.xid not in self._driver and self._load.memory_use(self._settings) >= 1:
                self._driver.freed.clear()
                await self._driver.freed.wait()
            if tx.xid not in removed:
                self._driver.recover(tx)
