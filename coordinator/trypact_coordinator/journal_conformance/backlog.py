"""The journal's counts of open and stuck transactions."""

from msgspec.structs import replace as with_fields

from trypact_coordinator.core.causes import cause_id, causes_of
from trypact_coordinator.core.events import Refused
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import Operation, State
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    after_events,
    answers,
    closed,
    created,
    decided,
    frozen,
    full_transaction,
    paused,
    stuck,
    write,
)
from trypact_coordinator.ports import Backlog, CauseCount, Journal, OpenCount, Query


async def store(journal: Journal, *records: Record) -> None:
    for record in records:
        await journal.append([write(record)])


async def test_backlog_of_empty_journal_is_empty(journal: Journal) -> None:
    assert await journal.backlog() == Backlog((), 0)


async def test_backlog_counts_open_transactions_by_state(
    journal: Journal,
) -> None:
    confirming, done = created("confirming", at=T0 + 2), created("done", at=T0 - 9)
    await store(journal, created("trying", at=T0 + 1), created("older", at=T0))
    await store(journal, confirming, decided(confirming))
    await store(journal, done, decided(done), closed(decided(done)))
    assert await journal.backlog() == Backlog(
        (OpenCount(State.TRYING, 2, T0), OpenCount(State.CONFIRMING, 1, T0 + 2)), 0
    )


async def test_backlog_counts_stuck_transactions_until_they_are_closed(journal: Journal) -> None:
    paused_tx, frozen_tx, stuck_tx = (created(xid, at=T0) for xid in ("paused", "frozen", "stuck"))
    await store(journal, paused_tx, paused(paused_tx), frozen_tx, frozen(frozen_tx))
    await store(journal, stuck_tx, decided(stuck_tx), stuck(decided(stuck_tx)))
    assert await journal.backlog() == Backlog(
        (OpenCount(State.TRYING, 2, T0), OpenCount(State.CONFIRMING, 1, T0)), 2
    )
    resolved = with_fields(closed(decided(stuck_tx)).transaction, version=4)
    await store(journal, Record(resolved, forced=False))
    assert await journal.backlog() == Backlog((OpenCount(State.TRYING, 2, T0),), 1)


async def test_backlog_counts_settled_transaction_with_outstanding_deliveries(
    journal: Journal,
) -> None:
    await store(journal, Record(full_transaction(), forced=True, admits=True))
    assert await journal.backlog() == Backlog((OpenCount(State.CANCELLED, 1, T0),), 1)


async def test_causes_count_and_find_all_stuck_transactions(journal: Journal) -> None:
    rare, healthy = created("rare", at=T0 - 1), created("healthy", at=T0)
    await store(journal, healthy, rare, frozen(rare))
    first = [created(f"x{number}", at=T0 + number) for number in range(230)]
    second = [decided(record) for record in first]
    third = [stuck(record) for record in second]
    for batch in (first, second, third):
        await journal.append([write(record) for record in batch])
    common_id, rare_id = (cause_id(each.transaction) or "" for each in (third[0], frozen(rare)))

    assert list(await journal.causes()) == [
        CauseCount(common_id, 230, T0),
        CauseCount(rare_id, 1, T0 - 1),
    ]
    for query, count in ((Query(cause=common_id), 230), (Query(cause=rare_id, stuck=True), 1)):
        assert len((await journal.find(query, "", 500)).transactions) == count


async def test_transaction_is_counted_and_found_for_each_of_its_causes(journal: Journal) -> None:
    single, double = created("single", at=T0), created("double", at=T0 + 1)
    first, _ = answers(decided(double), Operation.CONFIRM, Refused("no such reservation"))
    _, second = answers(decided(double), Operation.CONFIRM, Refused("closed"))
    refused = after_events(decided(double), first)
    both = after_events(refused, second)
    await store(journal, single, decided(single), stuck(decided(single)))
    await store(journal, double, decided(double), refused, both)
    common, rare = causes_of(both.transaction)

    assert list(await journal.causes()) == [
        CauseCount(common, 2, T0),
        CauseCount(rare, 1, T0 + 1, secondary=1),
    ]
    for cause, count in ((common, 2), (rare, 1), (rare[:6], 0), ("%", 0)):
        assert len((await journal.find(Query(cause=cause), "", 5)).transactions) == count
