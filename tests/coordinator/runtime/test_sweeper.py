"""Sweeper: outdated pages, newer epochs and bugs."""

import asyncio
from collections.abc import Sequence

from msgspec.structs import replace
from trypact_coordinator.core.errors import JournalUnavailable, OwnershipLost
from trypact_coordinator.core.events import Ok, Pending, Refused
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import tombstone
from trypact_coordinator.core.transaction import Decision, Operation, State, Transaction
from trypact_coordinator.ports import DueTransaction, Pruned
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.runtime.scripted import SECOND
from tests.coordinator.runtime.shop import (
    SETTINGS,
    STOCK,
    ScriptedCoordinator,
    memory_is_empty,
    turns_until,
)
from tests.support.waiting import SECONDS_MAX


async def pending_order() -> ScriptedCoordinator:
    """Return a coordinator whose order `x` waits in the journal for a poll in 5 s."""
    shop = ScriptedCoordinator(replace(SETTINGS, sweep_every_ms=1))
    await shop.open()
    run = shop.execute("x", STOCK, until=WaitUntil.PENDING)
    await shop.answer(Pending())
    await run
    await memory_is_empty(shop)
    return shop


def observe_sweeps(shop: ScriptedCoordinator) -> asyncio.Queue[list[str]]:
    """Return a queue that receives the xids of each search for timers."""
    pages: asyncio.Queue[list[str]] = asyncio.Queue()
    search = shop.journal.due

    async def due(now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        page = await search(now, after, limit)
        pages.put_nowait([each.transaction.xid for each in page])
        return page

    shop.journal.due = due  # type: ignore[method-assign]
    return pages


async def test_only_a_recheck_reads_an_order_again_while_its_poll_awaits_the_answer() -> None:
    shop = await pending_order()
    pages = observe_sweeps(shop)

    async def reads_after(seconds: int) -> int:
        shop.now_us += seconds * SECOND
        return [await pages.get() for _ in range(pages.qsize() + 5)].count(["x"])

    async with asyncio.timeout(SECONDS_MAX):
        assert [await reads_after(seconds) for seconds in (6, 1, 1)] == [1, 0, 1]

    assert shop.transport.unanswered == 1
    await shop.coordinator.stop(grace_ms=0)


async def test_sweeper_reads_a_timer_again_after_a_rejected_record() -> None:
    shop = await pending_order()
    pages = observe_sweeps(shop)
    shop.now_us += 6 * SECOND
    async with asyncio.timeout(SECONDS_MAX):
        assert await pages.get() == ["x"]
        shop.journal.refuse_next = True
        await shop.answer(Ok())
        await memory_is_empty(shop)
        shop.now_us += 2 * SECOND
        while await pages.get() != ["x"]:
            pass
    await shop.answer(Ok(), calls=2)
    await memory_is_empty(shop)

    assert (await shop.coordinator.initiators.get("x")).state is State.CONFIRMED
    await shop.coordinator.stop(grace_ms=0)


async def test_sweeper_finds_a_timer_that_appears_after_its_search() -> None:
    """A crash of PostgreSQL may lose a lazy record, which the journal then writes again."""
    shop = await pending_order()
    lost = shop.journal.store.transactions.pop("x")
    pages = observe_sweeps(shop)
    shop.now_us += 6 * SECOND
    async with asyncio.timeout(SECONDS_MAX):
        assert await pages.get() == []
        shop.journal.store.transactions["x"] = lost
        shop.now_us += 2 * SECOND
        while await pages.get() != ["x"]:
            pass

    await turns_until(lambda: shop.transport.unanswered == 1)
    await shop.coordinator.stop(grace_ms=0)


async def test_sweeper_ignores_outdated_page() -> None:
    shop = ScriptedCoordinator(
        replace(SETTINGS, sweep_every_ms=1), Policy(stuck_retry_interval_ms=30_000)
    )
    await shop.open()
    run = shop.execute("x", STOCK, until=WaitUntil.DECIDED)
    await shop.answer(Ok())
    await run
    await shop.answer(Refused("cannot"))
    await memory_is_empty(shop)
    stale = await shop.coordinator.initiators.get("x")
    pages, taken = [[DueTransaction(0, stale)]], asyncio.Event()

    async def due(now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        if not pages:
            taken.set()
            return []
        await shop.coordinator.initiators.report("x", STOCK.id, Operation.CONFIRM, Ok())
        await memory_is_empty(shop)
        shop.now_us += 40 * SECOND
        return pages.pop()

    sent = len(shop.transport.sent)
    shop.journal.due = due  # type: ignore[method-assign]
    async with asyncio.timeout(SECONDS_MAX):
        await taken.wait()

    assert (await shop.coordinator.initiators.get("x")).state is State.CONFIRMED
    assert await shop.coordinator.initiators.decision("x", cancel_if_unknown=False) == (
        Decision.CONFIRM,
        True,
        True,
    )
    assert len(shop.transport.sent) == sent
    await shop.coordinator.stop(grace_ms=0)


async def test_sweeper_skips_a_transaction_that_has_ended_while_memory_was_full() -> None:
    """Its participants may have deleted their fences."""
    failed = ScriptedCoordinator()
    await failed.open()
    run = failed.execute("x", STOCK, until=WaitUntil.DECIDED)
    await failed.answer(Ok())
    stale = await run
    await failed.coordinator.stop(grace_ms=0)

    shop = ScriptedCoordinator(
        replace(SETTINGS, max_active_transactions=1), store=failed.journal.store
    )
    page, reading = [stale], asyncio.Event()

    async def in_flight(shard: int, after: str, limit: int) -> Sequence[Transaction]:
        await reading.wait()
        return [page.pop()] if page else []

    shop.journal.in_flight = in_flight  # type: ignore[method-assign]
    await shop.open()
    run = shop.execute("y", STOCK)
    await turns_until(lambda: shop.transport.unanswered == 1)
    reading.set()
    await turns_until(lambda: not page)
    await shop.coordinator.initiators.report("x", STOCK.id, Operation.CONFIRM, Ok())
    await shop.coordinator.writer.flush()
    await shop.answer(Ok(), calls=3)
    await run
    await shop.coordinator.recovered()
    await memory_is_empty(shop)

    assert [call.xid for call in shop.transport.sent] == ["y", "x", "y"]
    await shop.coordinator.stop(grace_ms=0)


async def test_sweeper_resumes_transactions_during_a_slow_deletion() -> None:
    shop = ScriptedCoordinator(replace(SETTINGS, sweep_every_ms=1))
    deleting, swept = asyncio.Event(), asyncio.Event()
    sweeps = 0

    async def prune(before: int, limit: int, now: int) -> Pruned:
        deleting.set()
        await asyncio.Event().wait()
        return Pruned()

    async def due(now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        nonlocal sweeps
        sweeps += deleting.is_set()
        if sweeps == 5:
            swept.set()
        return []

    shop.journal.audit.prune = prune  # type: ignore[method-assign]
    shop.journal.due = due  # type: ignore[method-assign]
    await shop.open()
    async with asyncio.timeout(SECONDS_MAX):
        await swept.wait()
    await shop.coordinator.stop(grace_ms=0)


async def test_sweeper_searches_recent_timers_during_a_slow_recovery_scan() -> None:
    """While a backup holds back vacuum, the index has an entry for each timer that has expired."""
    shop = ScriptedCoordinator(replace(SETTINGS, sweep_every_ms=1, recovery_scan_interval_ms=1))
    cursors: asyncio.Queue[int] = asyncio.Queue()
    is_slow = iter((False, True))

    async def due(now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        cursors.put_nowait(after[0])
        if after[0] == 0 and next(is_slow):
            await asyncio.Event().wait()
        return []

    shop.journal.due = due  # type: ignore[method-assign]
    await shop.open()
    async with asyncio.timeout(SECONDS_MAX):
        assert await cursors.get() == 0
        while await cursors.get() != 0:
            pass
        assert shop.now_us - 6 * SECOND < await cursors.get() <= shop.now_us
    await shop.coordinator.stop(grace_ms=0)


async def test_read_error_ends_with_the_first_page_of_a_long_recovery() -> None:
    """Otherwise another coordinator would count as better until the recovery has ended."""
    shop = ScriptedCoordinator(replace(SETTINGS, sweep_every_ms=1, sweep_page_size=1))
    closed = tombstone("x", 0, 0, Policy()).transaction
    can_read: asyncio.Queue[bool] = asyncio.Queue()
    pages = iter((None, [closed]))

    async def in_flight(shard: int, after: str, limit: int) -> Sequence[Transaction]:
        can_read.put_nowait(shop.coordinator.readiness.health().can_read)
        if after:
            await asyncio.Event().wait()
        if page := next(pages):
            return page
        raise JournalUnavailable

    shop.journal.in_flight = in_flight  # type: ignore[method-assign]
    await shop.open()
    async with asyncio.timeout(SECONDS_MAX):
        assert [await can_read.get() for _ in range(3)] == [True, False, True]
    await shop.coordinator.stop(grace_ms=0)


async def test_idle_coordinator_stops_when_its_lease_has_ended() -> None:
    shop = ScriptedCoordinator(replace(SETTINGS, lease_ms=6))
    await shop.open()
    shop.journal.store.members.clear()
    fatal = await shop.coordinator.fatal

    assert isinstance(fatal, OwnershipLost)
    await shop.coordinator.stop(grace_ms=0)


async def test_bug_in_sweeper_stops_coordinator() -> None:
    shop = ScriptedCoordinator(replace(SETTINGS, sweep_every_ms=1))
    await shop.open()

    async def due(now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        raise ZeroDivisionError("a bug")

    shop.journal.due = due  # type: ignore[method-assign]
    fatal = await shop.coordinator.fatal

    assert "ZeroDivisionError" in str(fatal)
    await shop.coordinator.stop(grace_ms=0)
