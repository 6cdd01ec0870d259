"""Pruner: parts of the journal, speed, skipped transactions and lag; on virtual time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.journal_conformance.sample_transactions import (
    SECOND,
    T0,
    closed,
    created,
    decided,
    next_version,
    write,
)
from trypact_coordinator.ports import ALL_ROWS, Pruned, PruneScope
from trypact_coordinator.runtime.access.audit_log import AuditLog
from trypact_coordinator.runtime.jobs import Jobs, Stage
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.pruner import Pruner

from tests.coordinator.sim.runs import run_virtual
from tests.support.shared_store import SharedStore

pytestmark = pytest.mark.long

SETTINGS = RuntimeSettings(retention_ms=2_000, outcome_retention_ms=2_000, sweep_page_size=4)


class Clock:
    def now(self) -> int:
        return T0 + round(asyncio.get_running_loop().time() * SECOND)


class SlowJournal(MemoryJournal):
    """Needs 0.1 s for a page, and counts the transactions that it has pruned."""

    pruned = 0
    is_down = False

    async def prune(self, settled_before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
        if self.is_down:
            raise JournalUnavailable("the disk is full")
        page = await super().prune(settled_before, limit, scope)
        self.pruned += page.count
        await asyncio.sleep(0.1 if page.count else 0)
        return page

    async def add(self, xid: str, at: int, waited_us: int = 0) -> None:
        first = created(xid, at=at)
        last = closed(decided(first, at), at)
        await self.append([write(next_version(last, version=1, closed_at=at + waited_us))])


@contextlib.asynccontextmanager
async def pruning(
    journal: SlowJournal, part: int = 0, parts: int = 1, settings: RuntimeSettings = SETTINGS
) -> AsyncIterator[Pruner]:
    audit = AuditLog(journal.audit, Clock(), settings.audit_retention_ms)
    pruner = Pruner(journal, audit, Clock(), settings, lambda: (part, parts))
    pruner.start()
    jobs = Jobs()
    jobs.every(0.25, pruner.prune, vital=True)
    yield pruner
    assert not jobs.fatal.done()
    await jobs.stop(Stage.RUNTIME)


async def opened(store: MemoryStore, name: str = "a") -> SlowJournal:
    journal = SlowJournal(store)
    await journal.open(name)
    return journal


def test_pruners_share_a_load_that_needs_more_time_and_larger_pages() -> None:
    async def run() -> None:
        store = SharedStore()
        a, b = await opened(store, "a"), await opened(store, "b")
        async with pruning(a, 0, 2) as pruner, pruning(b, 1, 2):
            # 100 a second. With pages of four, each can delete 40 a second in all of its time.
            for number in range(1_000):
                await a.add(f"x{number}", Clock().now())
                await asyncio.sleep(0.01)
            assert len(store.transactions) < 350
            assert len(store.outcomes) < 350
            assert pruner.lag_us()["transactions"] < 2 * SECOND
        assert min(a.pruned, b.pruned) > 300

    run_virtual(run())


def test_pruner_deletes_an_old_backlog_in_a_quarter_of_the_time_and_reports_its_lag() -> None:
    async def run() -> None:
        journal = await opened(MemoryStore())
        for number in range(100):
            await journal.add(f"x{number}", T0 - (1_000 - number) * SECOND)
        async with pruning(journal) as pruner:
            await asyncio.sleep(3.9)
            assert journal.pruned == 40
            assert pruner.lag_us()["transactions"] > 900 * SECOND
            await asyncio.sleep(7)
            assert journal.pruned == 100
            assert pruner.lag_us()["transactions"] < SECOND

    run_virtual(run())


def test_pruner_pages_stay_shorter_than_a_lease_when_it_cannot_keep_up() -> None:
    """Heartbeats wait behind a page. The largest one would take 6.4 s here."""
    durations_s = []

    class SlowRows(SlowJournal):
        async def prune(self, before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
            page = await super().prune(before, limit, scope)
            durations_s.append(page.count * 0.05)
            await asyncio.sleep(durations_s[-1])
            return page

    async def run() -> None:
        journal = SlowRows(MemoryStore())
        await journal.open("a")
        for number in range(400):
            await journal.add(f"x{number}", T0 - 10 * SECOND + number)
        async with pruning(journal):
            await asyncio.sleep(60)
        assert journal.pruned == 400

    run_virtual(run())
    assert 4 * 0.05 < max(durations_s) < SETTINGS.lease_ms / 1000 * 0.6


def test_pruner_deletes_the_audit_log_in_pages_and_reports_its_lag() -> None:
    async def run() -> None:
        journal = await opened(MemoryStore())
        first_at = T0 - SETTINGS.audit_retention_ms * 1000 - 1_000 * SECOND
        for number in range(100):
            # Pages of transactions take time, so that the lag is visible between the pages.
            await journal.add(f"x{number}", T0 - (1_000 - number) * SECOND)
            await journal.audit.write(AuditEntry(first_at + number * SECOND, "ann", "retry"))
        async with pruning(journal) as pruner:
            await asyncio.sleep(3.9)
            assert sum(row.entry.command == "retry" for row in journal.store.audit) == 60
            assert pruner.lag_us()["audit"] > 900 * SECOND
            await asyncio.sleep(7)
            assert {row.entry.command for row in journal.store.audit} == {"prune"}
            assert pruner.lag_us()["audit"] < SECOND

    run_virtual(run())


def test_pruner_returns_to_a_transaction_that_was_closed_late() -> None:
    async def run() -> None:
        journal = await opened(MemoryStore())
        await journal.add("later", T0 - 10 * SECOND)
        async with pruning(journal):
            await asyncio.sleep(1)
            await journal.add("earlier", T0 - 20 * SECOND)
            await asyncio.sleep(1)
        assert journal.pruned == 2

    run_virtual(run())


def test_pruner_rarely_reads_the_transactions_that_a_late_delivery_keeps() -> None:
    settings = RuntimeSettings(retention_ms=10_000_000)
    retention_us = settings.retention_ms * 1_000
    searches = []

    class SlowSearch(SlowJournal):
        async def prune(self, before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
            if scope.since < before - retention_us // 2:
                searches.append(scope)
                await asyncio.sleep(2)
            return await super().prune(before, limit, scope)

    async def run() -> None:
        journal = SlowSearch(MemoryStore())
        await journal.open("a")
        for number in range(300):
            await journal.add(f"x{number}", T0 - 2 * retention_us + number * SECOND, retention_us)
        async with pruning(journal, settings=settings):
            await asyncio.sleep(500)
        assert journal.pruned == 300

    run_virtual(run())
    assert len(searches) <= 6


def test_one_stalled_page_does_not_pause_pruning_until_its_lag_raises_an_alert() -> None:
    stalls_s = [50]

    class Stalling(SlowJournal):
        async def prune(self, before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
            await asyncio.sleep(stalls_s.pop() if stalls_s else 0)
            return await super().prune(before, limit, scope)

    async def run() -> None:
        journal = Stalling(MemoryStore())
        await journal.open("a")
        async with pruning(journal, settings=RuntimeSettings()) as pruner:
            await asyncio.sleep(2_000)
            assert max(pruner.lag_us().values()) <= 60 * SECOND

    run_virtual(run())


def test_pruner_lag_grows_while_the_journal_fails() -> None:
    async def run() -> None:
        journal = await opened(MemoryStore())
        journal.is_down = True
        async with pruning(journal) as pruner:
            await asyncio.sleep(60)
            assert min(pruner.lag_us().values()) == 60 * SECOND

    run_virtual(run())
