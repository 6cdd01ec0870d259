"""Recovery of transactions and retries of due ones.

When this coordinator takes over shards, the sweeper resumes the transactions whose calls were in
flight. Transactions with a timer are resumed when it is due. Both queries page by key, so one
unreadable transaction does not block the others. Both wait while memory is full, so any number of
open transactions can be resumed. Between pages they wait for the journal's writes, so that a large
backlog does not fill the queue of records, which would make admission control reject transactions.
If new transactions fill that queue, admission control gives the backlog priority.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.ports import Clock, Journal
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.driver import Driver

# The part of the time for the periodic search of all open transactions. The search is slow while a
# backup holds back vacuum, because it then also reads the transactions that were closed since.
_RECOVERY_SCAN_SHARE = 0.02
_RECOVERY_SCAN_PERIOD_US_MAX = 600 * SECOND
# The search for due timers begins this long before the last one, for records that were in flight.
_DUE_OVERLAP_US = 2 * SECOND


class Sweeper:
    """Passes transactions from the journal to the driver.

    Args:
        journal: is queried.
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
        flush: Callable[[], Awaitable[None]],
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
        self._next_recovery_at = 0
        # The shards whose transactions this coordinator drives, and those of them that are still to
        # be searched for calls in flight.
        self._shards: list[int] = []
        self._unrecovered: list[int] = []
        # Set when shards were taken over.
        self.wake = asyncio.Event()
        # No earlier timer is due. The index keeps the entries of expired timers until a vacuum.
        self._due_since = 0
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
        """Resume transactions with lost calls, at a long interval, and those that are due."""
        began_at = self._clock.now()
        is_periodic = self.recovered.is_set() and began_at >= self._next_recovery_at
        if began_at >= self._next_recovery_at:
            # Transactions leave memory after a rejected record or a failed read, and have no timer.
            self._unrecovered = list(self._shards)
            interval_us = self._settings.recovery_scan_interval_ms * MILLISECOND
            self._next_recovery_at = began_at + interval_us
            if cluster := self._journal.cluster:
                for shard in await cluster.delete_empty_shards():
                    self._shards.remove(shard)
                    self._unrecovered.remove(shard)
        try:
            while self._unrecovered:
                await self._resume_in_flight(self._unrecovered[0])
                del self._unrecovered[0]
                self._due_since = 0
            self.recovered.set()
            await self._resume_due()
            if is_periodic and not self._load.sweeper_is_behind:
                period_us = round((self._clock.now() - began_at) / _RECOVERY_SCAN_SHARE)
                period_us = min(period_us, _RECOVERY_SCAN_PERIOD_US_MAX)
                self._next_recovery_at = max(self._next_recovery_at, began_at + period_us)
        except JournalUnavailable as error:
            self.read_error = str(error)
            raise
        finally:
            self._load.sweeper_is_behind, self._load.sweeper_priority_pages = False, 0

    async def _resume_in_flight(self, shard: int) -> None:
        """Resume the transactions of a shard with calls in flight."""
        after = ""
        while True:
            page = await self._journal.in_flight(shard, after, self._settings.sweep_page_size)
            self.read_error = ""
            for transaction in page:
                await self._resume(transaction)
            if len(page) < self._settings.sweep_page_size:
                return
            after = page[-1].xid
            await self._wait_between_pages()

    async def _resume_due(self) -> None:
        """Resume transactions whose timer is due."""
        now = self._clock.now()
        after, earliest = (self._due_since, ""), now - _DUE_OVERLAP_US
        while True:
            page = await self._journal.due(now, after, self._settings.sweep_page_size)
            self.read_error = ""
            for due in page:
                # A timer is searched until it is gone, because its next record may be rejected.
                earliest = min(earliest, due.due_at)
                await self._resume(due.transaction)
            if len(page) < self._settings.sweep_page_size:
                self._due_since = earliest
                return
            after = (page[-1].due_at, page[-1].transaction.xid)
            await self._wait_between_pages()

    async def _wait_between_pages(self) -> None:
        load = self._load
        load.sweeper_is_behind = True
        load.sweeper_priority_pages = max(0, load.sweeper_priority_pages - 1)
        await self._flush()

    async def _resume(self, transaction: Transaction) -> None:
        """Resume a transaction of a page, unless it is in memory or has changed."""
        if transaction.xid in self._driver:
            return
        has_waited = await self._wait_for_memory()
        if has_waited or transaction.epoch == self._driver.epoch:
            # The transaction may have been resumed, changed and removed from memory since the page
            # was read. An older state must not be used.
            current = await self._journal.load(transaction.xid)
            if current is None or current.version != transaction.version:
                return
        self._driver.recover(transaction)

    async def _wait_for_memory(self) -> bool:
        """Wait while memory is full; return whether it was."""
        has_waited = False
        while self._load.memory_use(self._settings) >= 1:
            has_waited = True
            self._driver.freed.clear()
            await self._driver.freed.wait()
        return has_waited
