"""Large transactions, whose records append their payloads and results."""

from msgspec.structs import replace

from trypact_coordinator.core.events import Answered, Ok, Registered
from trypact_coordinator.core.transaction import BranchSpec, Kind, Operation
from trypact_coordinator.journal.outcome import outcome_of
from trypact_coordinator.journal_conformance.contract import APPLIED, CONFLICT, append, store
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.sample_transactions import (
    SECOND,
    T0,
    after_events,
    closed,
    committed,
    created,
    large,
    write,
)
from trypact_coordinator.ports import Journal, Query


async def test_load_returns_each_version_of_a_large_transaction(journal: Journal) -> None:
    records = large("x")
    records += [committed(records[-1]), closed(committed(records[-1]))]
    assert [bool(each.attaches) for each in records] == [False] * 4 + [True] * 6 + [False]
    for number, record in enumerate(records):
        # The records are stored with and without a new transaction in the same batch.
        await store(journal, record, *[created(f"other{number}")] * (number % 2))
        assert await journal.load("x") == record.transaction


async def test_only_the_applied_record_stores_its_attachments(journal: Journal) -> None:
    *earlier, last = large("x", 4)
    for record in earlier:
        await store(journal, record)
    winner = write(last)
    spec = BranchSpec("other", Kind.TCC, "inventory.reserve", b"other" * 10_000)
    loser = after_events(earlier[-1], Registered(spec))
    assert last.attaches
    assert loser.attaches

    assert (await journal.append([winner])).statuses == (APPLIED,)
    assert await append(journal, loser) == (CONFLICT,)
    # The same record is appended again, as after a lost reply.
    assert (await journal.append([winner])).statuses == (APPLIED,)

    assert await journal.load("x") == last.transaction


async def test_next_term_recovers_and_continues_a_large_transaction(open_another: Opener) -> None:
    first = open_another()
    await first.open("first")
    records = large("x")
    for record in records:
        await store(first, record)
    await first.close()

    second = open_another()
    term = await second.open("second")
    (found,) = [tx for shard in term.shards for tx in await second.in_flight(shard, "", 10)]
    assert found == records[-1].transaction

    decision = committed(replace(records[-1], transaction=replace(found, epoch=term.epoch)))
    assert decision.attaches == 1
    await store(second, decision)
    assert await second.load("x") == decision.transaction


async def test_pages_return_the_attachments(journal: Journal) -> None:
    *earlier, last = large("x")
    waiting = replace(last, transaction=replace(last.transaction, due_at=T0 + SECOND))
    for record in (*earlier, waiting):
        await store(journal, record)

    (due,) = await journal.due(T0 + SECOND, (0, ""), 10)

    assert due.transaction == waiting.transaction
    assert (await journal.find(Query(), "", 10)).transactions == (waiting.transaction,)


async def test_equal_values_share_an_attachment(journal: Journal) -> None:
    records = large("x", 4)
    payload = records[-1].transaction.branches[0].spec.payload
    echo = Answered("b3", Operation.TRY, 1, Ok(payload))
    again = Registered(BranchSpec("again", Kind.TCC, "inventory.reserve", payload))
    records.append(after_events(records[-1], echo, again))
    for record in records:
        await store(journal, record)

    assert not records[-1].attaches
    assert await journal.load("x") == records[-1].transaction


async def test_prune_reduces_a_large_transaction_to_its_outcome(journal: Journal) -> None:
    records = large("x")
    records += [committed(records[-1]), closed(committed(records[-1]))]
    kept = large("y")
    for record in (*records, *kept):
        await store(journal, record)

    assert (await journal.prune(T0 + SECOND, 10)).count == 1

    assert await journal.load("x") == outcome_of(records[-1].transaction)
    assert await journal.load("y") == kept[-1].transaction
