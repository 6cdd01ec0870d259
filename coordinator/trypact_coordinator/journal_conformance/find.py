"""Searches in the journal: every condition, the order and the pages."""

from itertools import product

import pytest
from msgspec.structs import replace as with_fields
from trypact._shared.protocol import limits

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.events import Refused
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import BranchSpec, Kind, Operation, State
from trypact_coordinator.journal import transaction_query
from trypact_coordinator.journal_conformance.sample_transactions import (
    BRANCHES,
    SECOND,
    T0,
    after_events,
    answers,
    backing_off,
    closed,
    created,
    decided,
    frozen,
    next_version,
    paused,
    stuck,
    write,
)
from trypact_coordinator.ports import Journal, Query, WriteStatus

SHIP = (BranchSpec("s", Kind.SAGA, "warehouse.ship", b""),)


async def store(journal: Journal, *records: Record) -> None:
    for record in records:
        appended = await journal.append([write(record)])
        assert appended.statuses == (WriteStatus.APPLIED,), record.transaction.xid


@pytest.fixture
async def seeded(journal: Journal) -> Journal:
    """A journal with one transaction in each condition, from oldest to newest."""
    trying = created("trying", at=T0, labels=(("order", "17"), ("region", "eu")))
    confirming = created("confirming", at=T0 + 1, labels=(("order", "18,19,,18"), ("region", "eu")))
    done = created("done", at=T0 + 2, labels=(("order", "17 b"), ("region", "eu")))
    held = created("held", at=T0 + 3, name="order.cancel")
    broken = created("broken", at=T0 + 4, branches=SHIP)
    needy = created("needy", at=T0 + 5, labels=(("order", 'q"\\{},\0'),))
    await store(journal, trying)
    await store(journal, confirming, decided(confirming))
    await store(journal, done, decided(done), closed(decided(done)))
    await store(journal, held, paused(held))
    await store(journal, broken, frozen(broken))
    await store(journal, needy, decided(needy), stuck(decided(needy)))
    return journal


# Each query with the xids that it finds in `seeded`. They share one journal, which is slow to open.
MATCHES = (
    (Query(), "needy broken held done confirming trying"),
    (Query(state=State.TRYING), "broken held trying"),
    (Query(state=State.CONFIRMING), "needy confirming"),
    (Query(state=State.CONFIRMED), "done"),
    (Query(state=State.CANCELLED), ""),
    (Query(name="order.cancel"), "held"),
    (Query(name="order"), ""),
    (Query(labels=(("order", "17"),)), "trying"),
    (Query(labels=(("order", "17 b"),)), "done"),
    (Query(labels=(("order", "1"),)), ""),
    (Query(labels=(("order", "18,19,,18"),)), "confirming"),
    (Query(texts=("19",)), "confirming"),
    (Query(labels=(("order", 'q"\\{},\0'),)), "needy"),
    (Query(labels=(("region", "eu"),)), "done confirming trying"),
    (Query(labels=(("region", "eu"),), open=True), "confirming trying"),
    (Query(labels=(("region", "eu"),), stuck=True), ""),
    (Query(labels=(("order", 'q"\\{},\0'),), stuck=True), "needy"),
    (
        Query(labels=(("region", "eu"),), participant="inventory", paused=False),
        "done confirming trying",
    ),
    (Query(texts=("17",)), "done trying"),
    (Query(texts=("eu",)), "done confirming trying"),
    (Query(texts=("held",)), "held"),
    (Query(texts=("eu",), labels=(("order", "18"),)), "confirming"),
    (Query(texts=('q"\\{},\0',), stuck=True), "needy"),
    (Query(xids=("done", "held", "missing")), "held done"),
    (Query(labels=(("region", "eu"), ("order", "18"))), "confirming"),
    (Query(participant="warehouse"), "broken"),
    (Query(participant="ware"), ""),
    (Query(participant="inventory", state=State.CONFIRMED), "done"),
    (Query(stuck=True), "needy broken"),
    (Query(stuck=False), "held done confirming trying"),
    (Query(stuck=True, state=State.TRYING), "broken"),
    (Query(paused=True), "held"),
    (Query(paused=False), "needy broken done confirming trying"),
    (Query(open=True), "needy broken held confirming trying"),
    (Query(open=False), "done"),
    (Query(due_before=T0), "held confirming trying"),
    (Query(created_after=T0 + 3), "needy broken"),
    (Query(created_before=T0 + 2), "confirming trying"),
    (Query(created_after=T0, created_before=T0 + 2), "confirming"),
    (Query(name="x'; DROP TABLE transactions --"), ""),
)


async def test_find_returns_transactions_matching_all_conditions(seeded: Journal) -> None:
    for query, expected in MATCHES:
        page = await seeded.find(query, "", 10)
        assert [tx.xid for tx in page.transactions] == expected.split(), query
        assert page.next_cursor == "", query
        assert await seeded.count(query, "", 10) == len(page.transactions), query
        for tx in page.transactions:
            assert tx == await seeded.load(tx.xid), query


async def test_find_pages_contain_every_match_once(seeded: Journal) -> None:
    queries = (
        Query(),
        Query(open=True),
        Query(stuck=False),
        Query(labels=(("region", "eu"),)),
        Query(participant="inventory"),
    )
    for query, size in product(queries, (1, 2, 3, 6)):
        matches = [tx.xid for tx in (await seeded.find(query, "", 100)).transactions]
        assert len(matches) > 1, query
        xids, cursor = [], ""
        while True:
            page = await seeded.find(query, cursor, size)
            assert 1 <= len(page.transactions) <= size, query
            xids += [tx.xid for tx in page.transactions]
            cursor = page.next_cursor
            if not cursor:
                break
            assert await seeded.count(query, cursor, 100) == len(matches) - len(xids), query
        assert xids == matches, query
        assert await seeded.count(query, "", 1) == 1, query


@pytest.mark.parametrize("ranges_max", [2_000, 1], ids=["by groups", "too many groups"])
async def test_find_merges_closed_and_waiting_transactions_with_those_in_flight(
    journal: Journal, ranges_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_query, "RANGES_MAX", ranges_max)
    stored = []
    for number in range(24):
        name, branches = "abc"[number % 3], (BRANCHES, BRANCHES[:1])[number % 2]
        records = [created(f"x{number}", at=T0 + number // 2, name=name, branches=branches)]
        if number % 5 == 1:
            records.append(
                after_events(records[0], *answers(records[0], Operation.TRY, Refused("no")))
            )
        elif number % 5 == 2:
            records.append(backing_off(records[0], T0 + SECOND))
        elif number % 5:
            records += [decided(records[0]), closed(decided(records[0]))]
        for version, record in enumerate(records, 1):
            await store(journal, next_version(record, version=version))
        stored.append(records[-1].transaction)
    stored.sort(key=lambda tx: (tx.created_at, tx.xid), reverse=True)

    for name, participant, state, is_open in product(
        ("", "b"), ("", "balance"), (None, State.CANCELLED, State.TRYING), (None, False, True)
    ):
        query = Query(name=name, participant=participant, state=state, open=is_open)
        page = await journal.find(query, "", 3)
        found = list(page.transactions)
        while page.next_cursor:
            page = await journal.find(query, page.next_cursor, 3)
            found += page.transactions
        expected = [tx.xid for tx in stored if transaction_query.matches(tx, query)]
        assert [tx.xid for tx in found] == expected, query
        assert expected or (state, is_open) in ((State.CANCELLED, True), (State.TRYING, False))


async def test_find_pages_equal_creation_times_by_xid(journal: Journal) -> None:
    await store(journal, *(created(xid, at=T0) for xid in "bdac"))
    first = await journal.find(Query(), "", 3)
    second = await journal.find(Query(), first.next_cursor, 3)
    xids = [tx.xid for page in (first, second) for tx in page.transactions]
    assert xids == ["d", "c", "b", "a"]


async def test_find_page_is_not_shifted_by_new_rows(journal: Journal) -> None:
    await store(journal, *(created(f"x{n}", at=T0 + n) for n in range(4)))
    first = await journal.find(Query(), "", 2)
    await store(journal, created("newer", at=T0 + 9))
    second = await journal.find(Query(), first.next_cursor, 2)
    assert [tx.xid for tx in second.transactions] == ["x1", "x0"]


async def test_find_matches_participant_of_added_branch(journal: Journal) -> None:
    first = created("x", branches=(), interactive=True)
    tx = created("x", branches=SHIP, interactive=True).transaction
    await store(journal, first)
    assert (await journal.find(Query(participant="warehouse"), "", 9)).transactions == ()
    second = next_version(first, branches=tx.branches)
    await store(journal, Record(second.transaction, forced=True, admits=True))
    assert len((await journal.find(Query(participant="warehouse"), "", 9)).transactions) == 1


async def test_find_omits_transaction_that_is_no_longer_stuck(journal: Journal) -> None:
    first = created("x")
    second = decided(first)
    third = stuck(second)
    await store(journal, first, second, third)
    assert third.transaction.stuck
    assert len((await journal.find(Query(stuck=True), "", 9)).transactions) == 1
    resolved = with_fields(closed(second).transaction, version=4)
    await store(journal, Record(resolved, forced=False))
    assert (await journal.find(Query(stuck=True), "", 9)).transactions == ()


async def test_find_rejects_invalid_cursor(journal: Journal) -> None:
    for cursor in ("x", "1", "1:", ":x", "-1:x", "1:x y", "9" * 30 + ":x", "1:é"):
        with pytest.raises(InvalidArgument, match="page_token"):
            await journal.find(Query(), cursor, 10)


async def test_scheduled_transaction_is_found_and_not_counted_as_open(journal: Journal) -> None:
    timer = (BranchSpec("timer", Kind.MESSAGE, "order.expire", delay_ms=60_000),)
    first, second = created("first", branches=timer), created("second", branches=timer)
    await store(journal, first, second, paused(second), created("trying"))

    for query, expected in (
        (Query(scheduled=True), {"first"}),
        (Query(scheduled=True, participant="order"), {"first"}),
        (Query(open=True, scheduled=False), {"second", "trying"}),
        (Query(open=True), {"first", "second", "trying"}),
    ):
        assert {tx.xid for tx in (await journal.find(query, "", 10)).transactions} == expected
    backlog = await journal.backlog()
    assert (backlog.scheduled, sum(group.count for group in backlog.open)) == (1, 2)


async def test_find_returns_a_transaction_by_the_last_of_many_items(journal: Journal) -> None:
    items = ",".join(f"{number:02x}" for number in range(limits.LABEL_VALUE_BYTES_MAX // 3))
    keys = [str(n).ljust(limits.LABEL_KEY_BYTES_MAX, "k") for n in range(limits.LABELS_MAX)]
    await store(journal, created("many", labels=tuple((key, items) for key in keys)))

    page = await journal.find(Query(labels=((keys[-1], items[-2:]),)), "", 9)

    assert [tx.xid for tx in page.transactions] == ["many"]
