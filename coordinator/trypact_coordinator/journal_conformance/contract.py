"""The contract of `ports.Journal`."""

import pytest
from msgspec.structs import fields, replace
from msgspec.structs import replace as with_fields

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import (
    InvariantViolated,
    JournalUnavailable,
)
from trypact_coordinator.core.events import Answered, Ok, TimerFired
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import (
    IN_FLIGHT,
    NEVER,
    NO_TIMER,
    Branch,
    BranchSpec,
    Decision,
    Entry,
    EntryKind,
    Kind,
    Operation,
    Role,
)
from trypact_coordinator.journal import sql_journal
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.journal.outcome import outcome_of
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.sample_transactions import (
    SECOND,
    T0,
    after_events,
    backing_off,
    closed,
    created,
    decided,
    full_transaction,
    next_version,
    paused,
    write,
)
from trypact_coordinator.ports import (
    PRUNE_SLICE_US,
    Alert,
    Instance,
    Journal,
    Pruned,
    PruneScope,
    Query,
    RateOverride,
    RateSchedule,
    Token,
    TrafficCounts,
    TrafficInterval,
    Write,
    WriteStatus,
)

APPLIED, CONFLICT, REJECTED = WriteStatus.APPLIED, WriteStatus.CONFLICT, WriteStatus.REJECTED


async def append(journal: Journal, *records: Record) -> tuple[WriteStatus, ...]:
    return (await journal.append([write(record) for record in records])).statuses


async def store(journal: Journal, *records: Record) -> None:
    assert set(await append(journal, *records)) == {APPLIED}


async def store_closed(journal: Journal, first: Record, at: int | None = None) -> Record:
    """Store a transaction from its first record until it is closed; return its last record."""
    for record in (first, decided(first, at), closed(decided(first, at), at)):
        await store(journal, record)
    return record


# ---------------------------------------------------------------- round trips


async def test_load_returns_every_field(journal: Journal) -> None:
    tx = full_transaction()
    # Attachments and unknown fields have cases of their own.
    may_be_default = ("payload", "attachments", "unknown_fields")
    for part in (tx, tx.spec, tx.branches[0], tx.branches[1].spec):
        for field in fields(part):
            if field.name not in may_be_default and not field.required:
                assert getattr(part, field.name) != field.default, f"{field.name} has its default"
    assert await append(journal, Record(tx, forced=True, admits=True)) == (APPLIED,)
    assert await journal.load(tx.xid) == tx


async def test_load_returns_last_record(journal: Journal) -> None:
    first = created("x")
    second = decided(first)
    third = closed(second)
    for record in (first, second, third):
        assert await append(journal, record) == (APPLIED,)
        assert await journal.load("x") == record.transaction


async def test_load_returns_changed_deadline(journal: Journal) -> None:
    first = created("x")
    await store(journal, first)
    for deadline_at in (T0 + 5, NEVER):
        first = next_version(first, deadline_at=deadline_at)
        assert await append(journal, first) == (APPLIED,)
        assert await journal.load("x") == first.transaction


async def test_load_returns_branches_added_later(journal: Journal) -> None:
    first = created("x", branches=(), interactive=True)
    await store(journal, first)
    joined = Branch(BranchSpec("late", Kind.TCC, "coupon.use", b"late payload"), Role.TCC)
    second = with_fields(next_version(first, branches=(joined,)), admits=True)
    assert await append(journal, second) == (APPLIED,)
    assert await journal.load("x") == second.transaction


async def test_load_returns_none_for_unknown_xid(journal: Journal) -> None:
    await store(journal, created("x1"))
    assert await journal.load("x") is None
    assert await journal.load("x11") is None


async def test_load_distinguishes_similar_xids(journal: Journal) -> None:
    xids = ["a", "A", "a'b", 'a"b', "a\\b", "a%", "a_", "{a}", "NULL", "a,b", "~" * 128]
    assert set(await append(journal, *map(created, xids))) == {APPLIED}
    for xid in xids:
        found = await journal.load(xid)
        assert found is not None
        assert found.xid == xid


async def test_existing_xids_returns_stored_xids_only(journal: Journal) -> None:
    xids = ["a", "a'b", 'a"b', "a\\b", "{a}", "[1]", "NULL", "~" * 128]
    await store(journal, *map(created, xids))
    unknown = ["A", "a'", "1", "", "~" * 127]
    assert await journal.existing_xids([*unknown, *xids]) == frozenset(xids)
    assert await journal.existing_xids(unknown) == frozenset()
    assert await journal.existing_xids([]) == frozenset()


async def test_load_returns_large_payloads_and_many_branches(journal: Journal) -> None:
    branches = tuple(
        BranchSpec(f"b{n}", Kind.TCC, "inventory.reserve", bytes([n]) * 8_000) for n in range(256)
    )
    record = created("large", branches=branches)
    assert await append(journal, record, created("small")) == (APPLIED, APPLIED)
    assert await journal.load("large") == record.transaction
    assert await append(journal, decided(record)) == (APPLIED,)
    assert await journal.load("large") == decided(record).transaction


# ---------------------------------------------------------------- compare-and-set


async def test_append_returns_statuses_in_batch_order(journal: Journal) -> None:
    existing = created("m")
    await store(journal, existing)
    batch = [created("z"), created("m"), decided(existing), created("a")]
    assert await append(journal, *batch[:2], batch[3]) == (APPLIED, CONFLICT, APPLIED)
    assert await append(journal, batch[2], created("zz")) == (APPLIED, APPLIED)


async def test_second_first_record_of_xid_is_conflict(journal: Journal) -> None:
    first, second = created("x", name="first"), created("x", name="second")
    assert await append(journal, first) == (APPLIED,)
    assert await append(journal, second) == (CONFLICT,)
    assert await journal.load("x") == first.transaction


async def test_second_update_of_version_is_conflict(journal: Journal) -> None:
    first = created("x")
    await store(journal, first)
    assert await append(journal, decided(first)) == (APPLIED,)
    assert await append(journal, paused(first)) == (CONFLICT,)
    assert await journal.load("x") == decided(first).transaction


async def test_record_that_skips_version_is_conflict(journal: Journal) -> None:
    first = created("x")
    await store(journal, first)
    assert await append(journal, closed(decided(first))) == (CONFLICT,)
    assert await journal.load("x") == first.transaction


async def test_update_of_unknown_xid_is_conflict(journal: Journal) -> None:
    assert await append(journal, decided(created("x"))) == (CONFLICT,)
    assert await journal.load("x") is None


async def test_repeated_write_is_applied_once(journal: Journal) -> None:
    begin, decision = created("x"), decided(created("x"))
    first, second = Write(begin, 1), Write(decision, 2)
    assert (await journal.append([first])).statuses == (APPLIED,)
    assert (await journal.append([first])).statuses == (APPLIED,)
    assert (await journal.append([second])).statuses == (APPLIED,)
    assert (await journal.append([second])).statuses == (APPLIED,)
    assert (await journal.append([Write(decision, 3)])).statuses == (CONFLICT,)
    assert await journal.load("x") == decision.transaction


async def test_repeated_batch_writes_missing_records(journal: Journal) -> None:
    batch = [write(created(xid)) for xid in "abc"]
    await journal.append(batch[1:2])
    assert (await journal.append(batch)).statuses == (APPLIED, APPLIED, APPLIED)


async def test_append_rejects_duplicate_xid_in_batch(journal: Journal) -> None:
    with pytest.raises(InvariantViolated, match="twice"):
        await append(journal, created("x"), created("x"))
    assert await journal.load("x") is None


async def test_invalid_record_does_not_affect_rest_of_batch(journal: Journal) -> None:
    existing = created("existing")
    await store(journal, existing)
    open_without_due_time = next_version(created("bad"), version=1, due_at=None)
    batch = [created("a"), open_without_due_time, decided(existing), created("z")]
    assert await append(journal, *batch) == (APPLIED, REJECTED, APPLIED, APPLIED)
    assert await journal.load("bad") is None
    assert await journal.load("existing") == decided(existing).transaction


async def test_invalid_update_keeps_stored_row(journal: Journal) -> None:
    first = created("x")
    await store(journal, first)
    assert await append(journal, created("y"), next_version(first, due_at=None)) == (
        APPLIED,
        REJECTED,
    )
    assert await journal.load("x") == first.transaction


async def test_record_with_unencodable_text_is_rejected(journal: Journal) -> None:
    good = created("bad")
    bad = next_version(good, version=1, frozen="\ud800")
    assert await append(journal, created("a"), bad, created("z")) == (APPLIED, REJECTED, APPLIED)


async def test_record_with_too_large_number_is_rejected(journal: Journal) -> None:
    bad = next_version(created("bad"), version=1, due_at=1 << 63)
    assert await append(journal, created("a"), bad, created("z")) == (APPLIED, REJECTED, APPLIED)


async def test_all_invalid_records_of_batch_are_rejected(journal: Journal) -> None:
    records = [
        next_version(created(f"x{n:02}"), version=1, due_at=None)
        if n % 5 == 0
        else created(f"x{n:02}")
        for n in range(32)
    ]
    statuses = await append(journal, *records)
    assert statuses == tuple(REJECTED if n % 5 == 0 else APPLIED for n in range(32))


async def test_invalid_records_are_rejected_across_statements(journal: Journal) -> None:
    """In SQLite 64 records are one statement, and 65 are two."""
    bad = {0, 63, 64, 129}
    records = [
        next_version(created(f"x{n:03}"), version=1, due_at=None)
        if n in bad
        else created(f"x{n:03}")
        for n in range(130)
    ]
    statuses = await append(journal, *records)
    assert statuses == tuple(REJECTED if n in bad else APPLIED for n in range(130))
    assert await append(journal, *records[1:63]) == (CONFLICT,) * 62


async def test_empty_batch_returns_database_time(journal: Journal) -> None:
    appended = await journal.append([])
    assert appended.statuses == ()
    assert appended.database_time > 0


async def test_append_returns_increasing_database_time(journal: Journal) -> None:
    times = [(await journal.append([write(created(f"x{n}"))])).database_time for n in range(3)]
    assert times == sorted(times)
    # In microseconds, between the years 2020 and 2100.
    assert 1_577_836_800_000_000 < times[0] < 4_102_444_800_000_000


# ---------------------------------------------------------------- ownership


async def test_open_increments_epoch_and_keeps_incarnation(open_another: Opener) -> None:
    terms = []
    for owner in ("first", "second", "third"):
        journal = open_another()
        terms.append(await journal.open(owner))
        await journal.close()
    assert [term.epoch for term in terms] == [1, 2, 3]
    assert [term.owner for term in terms] == ["first", "second", "third"]
    assert len({term.incarnation for term in terms}) == 1


async def test_records_survive_close_and_open(open_another: Opener) -> None:
    record = created("x", labels=(("order", "1"),))
    first = open_another()
    await first.open("first")
    await store(first, record)
    await first.objects.save(instance("inventory", "i1"))
    await first.close()
    second = open_another()
    await second.open("second")
    assert await second.load("x") == record.transaction
    assert await second.objects.all(Instance) == [instance("inventory", "i1")]


async def test_journal_can_be_reopened(journal: Journal) -> None:
    await store(journal, created("x"))
    await journal.close()
    assert (await journal.open("again")).epoch == 2
    assert await journal.load("x") is not None


async def test_closed_journal_raises_unavailable(journal: Journal) -> None:
    await journal.close()
    await journal.close()
    with pytest.raises(JournalUnavailable, match="closed"):
        await append(journal, created("x"))
    with pytest.raises(JournalUnavailable, match="closed"):
        await journal.load("x")


# ---------------------------------------------------------------- recovery


async def test_in_flight_pages_transactions_of_a_shard_by_xid(journal: Journal) -> None:
    await store(journal, *(created(f"x{n}") for n in (2, 0, 1)))
    timer = backing_off(created("timer"), T0)
    await store(journal, created("timer"))
    assert timer.due_at not in (IN_FLIGHT, None)
    await store(journal, timer)
    await store_closed(journal, created("done"))
    await journal.close()
    term = await journal.open("second")
    found = {}
    for shard in term.shards:
        after = ""
        while page := await journal.in_flight(shard, after, 1):
            assert len(page) == 1
            assert page[0].xid > after
            after = page[0].xid
            found[after] = page[0]
    assert found == {xid: created(xid).transaction for xid in ("x0", "x1", "x2")}


async def test_due_pages_timers_by_time_and_xid(journal: Journal) -> None:
    for xid, at in (("c", 1), ("b", 2), ("a", 2), ("later", 9)):
        first = created(xid, at=T0)
        await store(journal, first)
        await store(journal, next_version(first, due_at=T0 + at))
    await store(journal, created("in-flight"))
    paused_timer = created("no-timer")
    await store(journal, paused_timer)
    await store(journal, next_version(paused_timer, due_at=NO_TIMER))
    page = await journal.due(T0 + 2, (0, ""), 2)
    assert [(due.due_at - T0, due.transaction.xid) for due in page] == [(1, "c"), (2, "a")]
    page = await journal.due(T0 + 2, (T0 + 2, "a"), 2)
    assert [(due.due_at - T0, due.transaction.xid) for due in page] == [(2, "b")]
    assert await journal.due(T0 + 2, (T0 + 2, "b"), 2) == []
    assert await journal.due(T0, (0, ""), 10) == []


# ---------------------------------------------------------------- retention


async def test_prune_keeps_open_and_recent_transactions(journal: Journal) -> None:
    for xid, at in (("old1", T0), ("old2", T0 + 1), ("recent", T0 + 60 * SECOND)):
        await store_closed(journal, created(xid, at=at, labels=(("order", xid),)))
    await store(journal, created("open"))
    undelivered = created("undelivered")
    await store(journal, undelivered)
    await store(journal, decided(undelivered))
    # Settled, with an outstanding delivery.
    settled = next_version(closed(decided(undelivered)), version=3, due_at=T0 + 5)
    assert await append(journal, settled) == (APPLIED,)
    before = T0 + 30 * SECOND
    assert (await journal.prune(before, 1)).count == 1
    assert (await journal.prune(before, 10)).count == 1
    assert (await journal.prune(before, 10)).count == 0
    kept = (await journal.find(Query(), "", 10)).transactions
    assert {tx.xid for tx in kept} == {"recent", "open", "undelivered"}


async def test_prune_and_delete_outcomes_keep_rows_outside_of_their_scope(journal: Journal) -> None:
    times = [T0 + number * PRUNE_SLICE_US for number in range(6)]
    for number, at in enumerate(times):
        await store_closed(journal, created(f"x{number}", at=at), at)
    later_odd = PruneScope(since=times[2], part=1, parts=2)

    assert await journal.prune(2 * T0, 10, later_odd) == Pruned(2, times[3], times[5])
    kept = (await journal.find(Query(), "", 10)).transactions
    assert [tx.xid for tx in kept] == ["x4", "x2", "x1", "x0"]
    assert await journal.prune(2 * T0, 10) == Pruned(4, times[0], times[4])
    assert await journal.delete_outcomes(2 * T0, 1, later_odd) == Pruned(1, times[3], times[3])
    assert await journal.existing_xids(["x1", "x2", "x3", "x5"]) == {"x1", "x2", "x5"}


async def test_prune_keeps_outcome_that_blocks_its_xid(journal: Journal) -> None:
    first = created("x", labels=(("order", "1"),))
    last = await store_closed(journal, first)
    assert (await journal.prune(T0 + SECOND, 10)).count == 1
    assert await append(journal, first, created("y")) == (CONFLICT, APPLIED)
    outcome = await journal.load("x")
    assert outcome == outcome_of(last.transaction)
    assert outcome.spec.fingerprint == first.transaction.spec.fingerprint
    assert (outcome.state, outcome.branches, outcome.timeline) == (last.transaction.state, (), ())
    assert await journal.existing_xids(["x", "y", "z"]) == {"x", "y"}
    assert [tx.xid for tx in (await journal.find(Query(), "", 10)).transactions] == ["y"]


async def test_decisions_describe_transactions_and_outcomes(journal: Journal) -> None:
    for xid, records in (("outcome", 3), ("trying", 1), ("confirming", 2), ("delivering", 2)):
        first = created(xid, initiator='"shop"')
        for record in (first, decided(first), closed(decided(first)))[:records]:
            await store(journal, record)
    await store(journal, next_version(closed(decided(first)), version=3, due_at=T0 + 5))
    await journal.prune(T0 + SECOND, 10)
    await store_closed(journal, created('"closed"', initiator='"shop"'))
    expected = {
        "trying": (Decision.UNDECIDED, False, False),
        "confirming": (Decision.CONFIRM, False, False),
        "delivering": (Decision.CONFIRM, True, False),
        '"closed"': (Decision.CONFIRM, True, True),
        "outcome": (Decision.CONFIRM, True, True),
    }

    assert await journal.decisions(["unknown"]) == {}
    participants = tuple(dict.fromkeys(b.spec.participant for b in first.transaction.branches))
    assert await journal.decisions([*expected, "unknown"]) == {
        xid: (
            status,
            '"shop"',
            participants,
            0 if xid == "outcome" else first.transaction.created_at,
            T0 + 1 if xid == '"closed"' else 0,
        )
        for xid, status in expected.items()
    }


async def test_search_finds_the_transactions_of_an_initiator(journal: Journal) -> None:
    for xid, initiator in (("a", "shop"), ("b", "shop-2"), ("c", "")):
        await store(journal, created(xid, initiator=initiator))

    page = await journal.find(Query(initiator="shop"), "", 10)

    assert [tx.xid for tx in page.transactions] == ["a"]


async def test_retention_counts_from_the_last_delivery(journal: Journal) -> None:
    reminder = BranchSpec("reminder", Kind.MESSAGE, "mail.send", delay_ms=100_000)
    delivered_at = T0 + 100 * SECOND
    settled = created("x", branches=(reminder,))
    sent = after_events(settled, TimerFired(), at=delivered_at)
    answer = Answered("reminder", Operation.DELIVER, 1, Ok())
    for record in (settled, sent, after_events(sent, answer, at=delivered_at)):
        await store(journal, record)
    assert settled.transaction.settled_at == T0
    for delete in (journal.prune, journal.delete_outcomes):
        assert (await delete(delivered_at, 10)).count == 0
        assert (await delete(delivered_at + 1, 10)).count == 1


async def test_late_end_of_a_service_call_does_not_delay_pruning(journal: Journal) -> None:
    last = await store_closed(journal, created("x"))
    timeline = (*last.transaction.timeline, Entry(T0 + 100 * SECOND, EntryKind.CALL_ENDED))
    await store(journal, next_version(last, timeline=timeline, ended_calls=("late",)))
    assert (await journal.prune(T0 + SECOND, 10)).count == 1


async def test_xid_can_be_reused_after_its_outcome_is_deleted(journal: Journal) -> None:
    first = created("x", labels=(("order", "1"),))
    last = await store_closed(journal, first)
    assert (await journal.prune(T0 + SECOND, 10)).count == 1
    settled_at = last.transaction.settled_at
    assert (await journal.delete_outcomes(settled_at, 10)).count == 0
    assert (await journal.delete_outcomes(settled_at + 1, 10)).count == 1
    assert await append(journal, first) == (APPLIED,)
    assert await journal.load("x") == first.transaction


async def test_prune_reads_a_limited_number_of_bytes(
    journal: Journal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_journal, "PAGE_BYTES_MAX", 1)
    for xid in ("a", "b"):
        await store_closed(journal, created(xid))
    # The memory journal reads no bytes.
    expected = [2, 0, 0] if isinstance(journal, MemoryJournal) else [1, 1, 0]
    assert [(await journal.prune(T0 + SECOND, 10)).count for _ in range(3)] == expected


async def test_next_term_starts_with_the_last_batch(open_another: Opener) -> None:
    journal = open_another()
    before = await journal.open("first")
    await store(journal, created("x"))
    if journal.cluster:
        await journal.cluster.renew()
    last = await journal.last_batch()
    assert last > before.batch
    await journal.close()
    journal = open_another()
    after = await journal.open("second")
    assert (after.batch, after.incarnation) == (last, before.incarnation)
    await journal.report_loss("restored")
    await journal.close()
    journal = open_another()
    assert (await journal.open("third")).incarnation != before.incarnation


async def test_loss_is_kept_until_it_is_accepted(open_another: Opener) -> None:
    journal = open_another()
    first = await journal.open("first")
    assert (first.loss, first.lost_epoch) == ("", 0)
    await journal.report_loss("batch 7 is missing")
    await journal.close()
    journal = open_another()
    assert (await journal.open("second")).loss == "batch 7 is missing"
    await journal.accept_loss(AuditEntry(1, "ada", "accept loss"))
    await journal.close()
    journal = open_another()
    third = await journal.open("third")
    assert (third.loss, third.lost_epoch) == ("", first.epoch)
    (row,) = await journal.audit.rows_before((9, 9), 9)
    assert row.entry.command == "accept loss"


async def test_prune_keeps_a_closed_transaction_that_is_stuck(journal: Journal) -> None:
    last = closed(decided(created("x")))
    branches = tuple(replace(branch, stuck=True) for branch in last.transaction.branches)
    stuck = replace(last, transaction=replace(last.transaction, branches=branches))
    for record in (created("x"), decided(created("x")), stuck):
        await store(journal, record)

    assert (await journal.prune(last.transaction.settled_at + 1, 10)).count == 0


# ---------------------------------------------------------------- the registry


def instance(participant: str, name: str, renewed_at: int = T0, draining: bool = False) -> Instance:
    return Instance(
        participant,
        name,
        f"dns:///{name}:7010",
        (("reserve", (Kind.TCC, Kind.SAGA)), ("send", (Kind.NOTICE,))),
        renewed_at,
        draining,
        call_keys=(f"key of {participant}",),
    )


async def test_registry_stores_one_row_for_each_instance(journal: Journal) -> None:
    assert await journal.objects.all(Instance) == []
    await journal.objects.save(instance("inventory", "i2"))
    await journal.objects.save(instance("inventory", "i1"))
    await journal.objects.save(instance("balance", "i1"))
    newer = instance("inventory", "i1", renewed_at=T0 + 1, draining=True)
    await journal.objects.save(newer)
    await journal.objects.delete(instance("inventory", "i2", renewed_at=T0 + 1))
    await journal.objects.delete(instance("unknown", "i2"))
    assert await journal.objects.all(Instance) == [instance("balance", "i1"), newer]


async def test_journal_stores_the_latest_version_of_each_token(journal: Journal) -> None:
    token = Token("t1", "shop", ("initiator", "participant:bank"), b"\x00\xff", T0, "ada")
    other = Token("t0", "ada", ("admin",), b"h", T0, "ada", expires_at=T0 + 1)
    assert await journal.objects.all(Token) == []
    await journal.objects.save(token)
    await journal.objects.save(other)
    revoked = with_fields(token, revoked_at=T0 + 2, last_used_at=T0 + 1)
    await journal.objects.save(revoked)

    assert await journal.objects.all(Token) == [other, revoked]


async def test_objects_are_selected_by_the_prefix_of_their_key(journal: Journal) -> None:
    counts = TrafficCounts({"order": [1, 2]}, {"stock.reserve": [3]}, {"OVERLOADED": 4})
    stored = [TrafficInterval(key, T0, counts, {7: T0}) for key in ("9", "9 1", "9 é", "90 1")]
    for each in reversed(stored):
        assert await journal.objects.compare_and_set(None, each)

    assert await journal.objects.all(TrafficInterval, "9 ") == stored[1:3]
    assert await journal.objects.all(TrafficInterval, "9_") == []
    assert await journal.objects.all(Alert, "9 ") == []


async def test_objects_of_different_classes_can_have_the_same_key(journal: Journal) -> None:
    bank = instance("bank", "1")
    token = Token(bank.key, "ada", ("admin",), b"h", T0, "ada")
    alert = Alert(bank.key, "it fails", T0)
    await journal.objects.save(bank)
    await journal.objects.save(token)
    assert await journal.objects.compare_and_set(None, alert)

    await journal.objects.delete(token)

    stored = [await journal.objects.all(kind) for kind in (Instance, Token, Alert)]
    assert stored == [[bank], [], [alert]]


async def test_only_one_change_of_a_rate_schedule_succeeds(journal: Journal) -> None:
    pause, first = (
        RateOverride("bank/api", 0.0, (("bank.pay", 2),)),
        RateSchedule("bank/api", T0, 0.001, T0 - 1),
    )
    await journal.objects.save(pause)
    assert await journal.objects.compare_and_set(None, first)
    rivals = [replace(first, free_at=T0 + n, per_second=7.3) for n in (1, 2)]

    changed = [await journal.objects.compare_and_set(first, each) for each in rivals]

    assert changed == [True, False]
    assert await journal.objects.all(RateSchedule, "bank/api") == rivals[:1]
    assert await journal.objects.all(RateOverride) == [pause]
