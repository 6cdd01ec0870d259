"""The table `attachments`: its size and its maintenance."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import BRANCHES_MAX, INLINE_BYTES_MAX
from trypact_coordinator.core.errors import UnreadableRow
from trypact_coordinator.core.events import Answered, Ok, Pending, Registered
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import BranchSpec, Kind, Operation
from trypact_coordinator.journal import open_journal, outcome, schema
from trypact_coordinator.journal.codec import has_attachments
from trypact_coordinator.journal.copying import copy
from trypact_coordinator.journal.maintenance import migrate, verify
from trypact_coordinator.journal.outcome import outcome_of
from trypact_coordinator.journal.row import row_of
from trypact_coordinator.journal_conformance.contract import store
from trypact_coordinator.journal_conformance.sample_transactions import (
    SECOND,
    T0,
    after_events,
    closed,
    committed,
    created,
    decided,
    large,
    paused,
    write,
)
from trypact_coordinator.ports import Query

from tests.support.servers.sql import execute

LATER = T0 + SECOND
SAVE_OUTCOMES = """
INSERT INTO outcomes SELECT xid, state, last_event_at, initiator, '', spec, progress
FROM transactions
"""


@pytest.fixture(params=["sqlite", "postgres", "mariadb", "mysql"])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path / 'journal.db'}"
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
async def journal(url):
    opened = open_journal(url)
    await opened.open("me")
    yield opened
    await opened.close()


async def store_all(journal, records):
    for record in records:
        await store(journal, record)
    return records[-1].transaction


def finished(xid):
    records = large(xid, 4)
    return [*records, committed(records[-1]), closed(committed(records[-1]))]


def attached_xids(url):
    return {xid for (xid,) in execute(url, "SELECT xid FROM attachments")}


def written_bytes(records):
    return sum(row_of(write(record)).size for record in records)


def test_interactive_transaction_writes_each_payload_and_result_about_once():
    assert written_bytes(large("x", 200, 10_000)) < 2.5 * 200 * 2 * 10_000


def test_chain_that_shares_its_results_writes_each_about_once():
    steps = [
        BranchSpec(f"b{n}", Kind.SAGA, "a.b", after=(f"b{n - 1}",) * bool(n), share_result=True)
        for n in range(BRANCHES_MAX // 4)
    ]
    records = [created("x", branches=tuple(steps))]
    for spec in steps:
        answer = Answered(spec.id, Operation.TRY, 1, Ok(spec.id.encode().ljust(60_000)))
        records.append(after_events(records[-1], answer))
    assert written_bytes(records) < 1.5 * len(steps) * 60_000


@pytest.mark.parametrize("excess", [0, 1])
def test_values_stay_in_the_row_up_to_the_limit(excess):
    spec = BranchSpec("a", Kind.TCC, "a.b", bytes(INLINE_BYTES_MAX + excess))
    record = after_events(created("x", branches=(), interactive=True), Registered(spec))
    assert has_attachments(row_of(write(record)).progress) == bool(excess)


def test_payloads_of_a_one_shot_transaction_stay_in_the_row():
    spec = BranchSpec("a", Kind.TCC, "a.b", bytes(2 * INLINE_BYTES_MAX))
    assert decided(created("x", branches=(spec,))).transaction.attachments == ()


def test_provisional_result_stays_in_the_row():
    last = large("x", 4)[-1]
    polled = after_events(last, Answered("b3", Operation.TRY, 1, Pending(result=b"page" * 100)))
    assert polled.transaction.branches[-1].is_provisional
    assert polled.transaction.attachments == last.transaction.attachments


async def test_large_row_without_attachments_gets_them_with_its_next_record(journal):
    inline = replace(large("x")[-1].transaction, version=1, attachments=())
    await store(journal, Record(inline, forced=True, admits=True))

    record = paused(Record(await journal.load("x"), forced=True))

    assert record.attaches == 15
    assert await store_all(journal, [record]) == await journal.load("x")


async def test_prune_deletes_attachments_in_pages_of_limited_size(journal, url, monkeypatch):
    for records in (finished("a"), finished("b"), large("open", 4)):
        await store_all(journal, records)
    monkeypatch.setattr(outcome, "PAGE_BYTES_MAX", INLINE_BYTES_MAX)

    pages = [await journal.prune(LATER, 10) for _ in range(3)]
    assert [(page.count, page.is_cut_short) for page in pages] == [
        (1, True),
        (1, False),
        (0, False),
    ]

    assert attached_xids(url) == {"open"}


async def test_readers_accept_a_transaction_that_is_pruned_between_their_queries(
    journal, monkeypatch
):
    fetch = journal.fetch

    async def prune_first(query, parameters):
        if query == "attachments":
            await journal.prune(LATER, 10)
        return await fetch(query, parameters)

    monkeypatch.setattr(journal, "fetch", prune_first)
    tx = await store_all(journal, finished("a"))
    assert await journal.load("a") == outcome_of(tx)
    await store_all(journal, finished("b"))
    assert (await journal.find(Query(), "", 10)).transactions == ()


async def test_transaction_that_was_pruned_while_unreadable_needs_no_attachments(journal, url):
    tx = await store_all(journal, finished("a"))
    execute(url, SAVE_OUTCOMES)
    for table in ("transactions", "attachments"):
        execute(url, f"DELETE FROM {table}")

    assert await journal.load("a") == outcome_of(tx)


@pytest.mark.parametrize("lost", ["number = 0", "number > 0", "number >= 0"])
async def test_missing_attachment_makes_a_row_unreadable(journal, url, lost):
    await store_all(journal, large("x", 5))
    assert (await verify(url)).problems == ()
    execute(url, f"DELETE FROM attachments WHERE {lost}")

    with pytest.raises(UnreadableRow, match=r"attachment \d+ is missing"):
        await journal.load("x")
    assert [xid for xid, _ in (await verify(url)).problems] == ["x"]


async def test_copy_has_the_attachments(journal, url, tmp_path: Path):
    expected = [await store_all(journal, large(xid, 16)) for xid in "ab"]
    await journal.close()
    target = f"sqlite:///{tmp_path / 'copy.db'}"

    await copy(url, target, "me")

    copied = open_journal(target)
    await copied.open("me")
    assert [await copied.load(xid) for xid in "ab"] == expected
    await copied.close()


async def create_schema(url, version=2):
    migrations = schema.migrations
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(schema, "migrations", lambda database: migrations(database)[:version])
        await migrate(url)


async def check_large_transaction(url):
    journal = open_journal(url)
    await journal.open("me")
    try:
        assert await store_all(journal, finished("x")) == await journal.load("x")
        assert (await journal.prune(LATER, 10)).count == 1
    finally:
        await journal.close()


async def test_migration_deletes_the_attachments_that_have_no_transaction(url):
    await create_schema(url, version=4)
    blob = "''" if url.startswith("postgres") else "x''"
    execute(url, f"INSERT INTO attachments VALUES ('x', 0, {blob}), ('y', 0, {blob})")

    await migrate(url)

    assert attached_xids(url) == set()
    await check_large_transaction(url)


async def test_dump_of_an_earlier_schema_opens_when_it_is_restored_over_the_new_schema(
    postgres_server, postgres_url
):
    await create_schema(postgres_url)
    backup = postgres_server.dump(postgres_url)
    await migrate(postgres_url)

    postgres_server.restore(postgres_url, backup)

    await migrate(postgres_url)
    await check_large_transaction(postgres_url)


@pytest.mark.parametrize("owns_tables", [False, True])
async def test_coordinator_can_use_the_tables_that_another_role_has_added(
    postgres_url, owns_tables
):
    role = f'"Owner {owns_tables}"'
    own_url = postgres_url.replace("postgres@", f"Owner%20{owns_tables}@")
    execute(postgres_url, f"CREATE ROLE {role} LOGIN; GRANT ALL ON SCHEMA public TO {role}")
    await create_schema(own_url if owns_tables else postgres_url)
    if not owns_tables:
        execute(postgres_url, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")

    await migrate(postgres_url)

    await check_large_transaction(own_url)
    execute(postgres_url, f"DROP OWNED BY {role}; DROP ROLE {role}")
