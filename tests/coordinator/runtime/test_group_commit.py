"""GroupCommit: batch limits, latency, and failing journals."""

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import InvariantViolated, JournalError, JournalUnavailable
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import begin
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import BranchSpec, Kind, Spec
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import AppendResult, Write, WriteStatus
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import RuntimeStats
from trypact_coordinator.runtime.transactions.group_commit import STALL_TIMEOUT_S, GroupCommit

from tests.support.virtual_loop import StandaloneLoop


class CountingJournal(MemoryJournal):
    """A memory journal that records the size of each batch and can fail."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []
        self.failure: Exception | None = None
        self.called = asyncio.Event()

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        self.sizes.append(len(batch))
        self.called.set()
        if self.failure is not None:
            raise self.failure
        return await super().append(batch)


def record(xid: str, payload: bytes = b"") -> Record:
    spec = Spec(xid, "test", 1_000, b"f")
    branch = BranchSpec("b", Kind.TCC, "inventory.reserve", payload)
    written = begin(spec, (branch,), 1_000_000, 1, Policy()).record
    assert written is not None
    return written


def next_record(before: Record, *, forced: bool = True) -> Record:
    transaction = before.transaction
    return Record(replace(transaction, version=transaction.version + 1), forced)


async def results(writer: GroupCommit, *records: Record) -> list[Any]:
    loop = asyncio.get_running_loop()
    futures = []
    for each in records:
        future = loop.create_future()
        writer.submit(each, future.set_result)
        futures.append(future)
    return await asyncio.gather(*futures)


def group_commit(
    journal: MemoryJournal,
    records_max: int = 3,
    bytes_max: int = 100,
    observe: Callable[[int], None] = lambda database_time: None,
    stats: RuntimeStats | None = None,
    load: Load | None = None,
) -> GroupCommit:
    return GroupCommit(
        journal,
        observe,
        RuntimeSettings(records_in_batch_max=records_max, bytes_in_batch_max=bytes_max),
        stats or RuntimeStats(),
        load or Load(),
    )


async def started(
    journal: CountingJournal,
    records_max: int = 3,
    bytes_max: int = 100,
) -> tuple[GroupCommit, RuntimeStats]:
    await journal.open("test")
    stats = RuntimeStats()
    writer = group_commit(journal, records_max, bytes_max, stats=stats)
    writer.start()
    return writer, stats


async def test_batch_is_limited_by_records() -> None:
    journal = CountingJournal()
    writer, _ = await started(journal)
    await results(writer, *(record(f"x{number}") for number in range(7)))
    assert journal.sizes == [3, 3, 1]
    await writer.close()


async def test_batch_is_limited_by_bytes_unless_one_record_is_larger() -> None:
    journal = CountingJournal()
    writer, stats = await started(journal)
    sizes = [60, 40, 1, 500, 10]
    statuses = await results(writer, *(record(f"x{s}", b"p" * s) for s in sizes))
    assert statuses == [WriteStatus.APPLIED] * 5
    assert journal.sizes == [2, 1, 1, 1]
    assert (stats.batch_records.count, stats.batch_records.total) == (4, 5)
    await writer.close()


async def test_bug_in_journal_adapter_fails_all_records() -> None:
    journal = CountingJournal()
    writer, _ = await started(journal)
    journal.failure = InvariantViolated("planted")
    statuses = await results(writer, *(record(f"x{number}") for number in range(5)))
    assert all(isinstance(result, JournalError) and "planted" in str(result) for result in statuses)
    assert len(journal.sizes) == 1
    assert isinstance((await results(writer, record("late")))[0], JournalError)
    await writer.close()


async def test_close_stops_retrying_when_journal_is_unavailable() -> None:
    journal = CountingJournal()
    writer, _ = await started(journal)
    journal.failure = JournalUnavailable()
    writing = asyncio.create_task(results(writer, record("x")))
    await journal.called.wait()
    await writer.close()
    assert isinstance((await writing)[0], JournalUnavailable)


@pytest.mark.default_timeouts
async def test_stalled_journal_is_reported_with_its_error() -> None:
    journal, now = CountingJournal(), [5.0]
    writer, _ = await started(journal)
    writer._elapsed = lambda: now[0]
    assert writer.stalled_for() is None
    journal.failure = JournalUnavailable("it is locked")
    writing = asyncio.create_task(results(writer, record("x")))
    await journal.called.wait()
    assert writer.stalled_for() is None
    now[0] += STALL_TIMEOUT_S
    assert writer.stalled_for() == (STALL_TIMEOUT_S, "it is locked")
    journal.failure = None
    assert await writing == [WriteStatus.APPLIED]
    assert writer.stalled_for() is None
    await writer.close()


async def test_records_in_flight_are_counted() -> None:
    journal, load = CountingJournal(), Load()
    await journal.open("test")
    writer = group_commit(journal, load=load)
    for number in range(4):
        writer.submit(record(f"x{number}"), lambda result: None)
    assert load.records_in_flight == 4
    writer.start()
    assert await results(writer, record("x4")) == [WriteStatus.APPLIED]
    assert load.records_in_flight == 0
    assert journal.sizes == [3, 2]
    await writer.close()


async def test_bug_in_group_commit_fails_pending_and_later_records() -> None:
    journal = CountingJournal()
    await journal.open("test")

    def observe(database_time: int) -> None:
        raise ValueError("a bug")

    load = Load()
    writer = group_commit(journal, records_max=1, observe=observe, load=load)
    writer.start()
    statuses = await results(writer, record("x"), record("y"))
    late = await results(writer, record("z"))

    assert [str(result) for result in (*statuses, *late)] == ["ValueError: a bug"] * 3
    assert load.records_in_flight == 0
    await writer.close()


async def test_callback_that_raises_does_not_affect_its_batch() -> None:
    journal = CountingJournal()
    writer, _ = await started(journal)

    def fail(result: object) -> None:
        raise ValueError("a bug")

    writer.submit(record("x"), fail)
    assert await results(writer, record("y")) == [WriteStatus.APPLIED]
    assert journal.sizes == [2]
    await writer.close()


async def test_batch_bytes_include_try_results() -> None:
    journal = CountingJournal()
    writer, _ = await started(journal, bytes_max=100)
    begun = record("x").transaction
    branches = tuple(replace(branch, result=b"r" * 60) for branch in begun.branches)
    records = [
        Record(replace(begun, spec=replace(begun.spec, xid=f"x{n}"), branches=branches), True)
        for n in range(3)
    ]
    await results(writer, *records)

    assert journal.sizes == [1, 1, 1]
    await writer.close()


async def test_flush_waits_for_records_submitted_before_it() -> None:
    writer, _ = await started(CountingJournal(), records_max=1000, bytes_max=10_000)
    first = [record(f"x{number}") for number in range(12)]
    written, is_active = list[str](), True

    def submit(each: Record) -> None:
        writer.submit(each, lambda _: on_written(each))

    def on_written(each: Record) -> None:
        written.append(each.transaction.xid)
        if is_active:
            submit(next_record(each))

    for each in first:
        submit(each)
    await writer.flush()

    assert written == [each.transaction.xid for each in first]
    is_active = False
    await writer.close()


def test_close_returns_when_failed_batches_are_notified_out_of_order() -> None:
    async def close() -> None:
        journal = CountingJournal()
        writer, _ = await started(journal)
        journal.failure = JournalUnavailable()
        failing = [asyncio.create_task(results(writer, record(f"x{n}"))) for n in range(9)]
        await journal.called.wait()
        await writer.close()
        await asyncio.gather(*failing)

    for seed in range(10):
        # It runs simultaneous callbacks in random order.
        loop = StandaloneLoop(random.Random(seed))
        loop.run_until_complete(close())
        loop.close()
