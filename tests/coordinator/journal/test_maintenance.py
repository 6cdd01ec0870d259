"""Migrating, verifying and pruning a journal without a coordinator."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import (
    InvalidArgument,
    JournalLocked,
    JournalMoved,
    JournalUnavailable,
    SchemaMismatch,
)
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import Kind, State
from trypact_coordinator.journal import open_journal, schema
from trypact_coordinator.journal.copying import copy
from trypact_coordinator.journal.maintenance import (
    PROBLEMS_MAX,
    mark_restored,
    migrate,
    prune,
    verify,
)
from trypact_coordinator.journal.schema import Migration, NotAJournal, migrations
from trypact_coordinator.journal.url import database_of
from trypact_coordinator.journal_conformance.sample_transactions import (
    closed,
    created,
    decided,
    frozen,
    full_transaction,
    paused,
    write,
)
from trypact_coordinator.ports import (
    Alert,
    Instance,
    Journal,
    Query,
    RateOverride,
    Token,
    WriteStatus,
)

from tests.support.servers.sql import ERRORS, execute

pytestmark = pytest.mark.one_case

SERVERS = ["postgres", "mariadb", "mysql"]


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return empty_database(request.param, request, tmp_path / "journal.db")


@pytest.fixture
def database(url: str) -> str:
    return database_of(url)


def empty_database(kind: str, request: pytest.FixtureRequest, file: Path) -> str:
    return f"sqlite:///{file}" if kind == "sqlite" else request.getfixturevalue(f"{kind}_url")


@asynccontextmanager
async def running(url: str) -> AsyncIterator[Journal]:
    """Yield an open journal that sends heartbeats, as that of a coordinator does."""
    journal = open_journal(url)
    await journal.open("the coordinator")

    async def renew() -> None:
        while journal.cluster:
            await journal.cluster.renew()

    renewing = asyncio.create_task(renew())
    try:
        yield journal
    finally:
        renewing.cancel()
        await asyncio.wait([renewing])
        await journal.close()


COPIES = pytest.mark.parametrize(
    ("url", "to"),
    [
        *(("sqlite", to) for to in SERVERS),
        *((source, "sqlite") for source in SERVERS),
        ("postgres", "mariadb"),
        ("mariadb", "postgres"),
    ],
    indirect=["url"],
)


async def seed(url: str) -> None:
    """Write transactions that are closed, paused, frozen, trying and cancelled."""
    journal = open_journal(url)
    await journal.open("me")
    a, b, c, d = (created(xid, labels=(("order", xid),)) for xid in "abcd")
    await journal.append([write(record) for record in (a, b, c, d)])
    await journal.append([write(decided(a)), write(paused(b)), write(frozen(c))])
    await journal.append([write(closed(decided(a)))])
    await journal.append([write(Record(full_transaction(), forced=True, admits=True))])
    await journal.close()


async def test_migrate_creates_schema_in_empty_database(url: str, database: str) -> None:
    newest = migrations(database)[-1].version
    result = await migrate(url)
    assert (result.version_before, result.version_after) == (0, newest)
    result = await migrate(url)
    assert (result.version_before, result.version_after) == (newest, newest)
    await seed(url)


async def test_database_with_other_tables_is_rejected_and_not_changed(
    url: str, tmp_path: Path
) -> None:
    await seed(url)
    execute(url, "ALTER TABLE journal_migrations RENAME TO migrations")
    tables = ("migrations", "term", "location", "transactions")
    before = [execute(url, f"SELECT * FROM {table}") for table in tables]
    other = f"sqlite:///{tmp_path / 'other.db'}"
    await migrate(other)
    for operation in (
        open_journal(url).open("me"),
        migrate(url),
        verify(url),
        prune(url, "me", 0),
        mark_restored(url, "me"),
        copy(url, other, "me"),
        copy(other, url, "me"),
    ):
        with pytest.raises(NotAJournal, match="contains tables, but no journal"):
            await operation
    assert [execute(url, f"SELECT * FROM {table}") for table in tables] == before


async def test_suggested_migration_quotes_the_path_of_its_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite:///{tmp_path}/my orders.db"
    await migrate(url)
    released = migrations("sqlite")
    newer = Migration(released[-1].version + 1, "colours", "CREATE TABLE colours (name text);")
    monkeypatch.setattr(schema, "migrations", lambda name: (*released, newer))

    with pytest.raises(SchemaMismatch, match=f"--journal '{url}'`"):
        await verify(url)


async def test_migrate_applies_missing_migration(
    url: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await seed(url)
    released = migrations(database)
    newer = Migration(released[-1].version + 1, "colours", "CREATE TABLE colours (name text);")
    monkeypatch.setattr(schema, "migrations", lambda name: (*released, newer))
    with pytest.raises(
        SchemaMismatch, match=r"Stop all .* run `trypact journal migrate --journal "
    ):
        # A coordinator on SQLite would migrate the file, but a command does not.
        await open_journal(url, exclusive=database == "sqlite").open("me")
    with pytest.raises(
        SchemaMismatch, match=r"Stop all .* run `trypact journal migrate --journal "
    ):
        await verify(url)
    result = await migrate(url)
    assert (result.version_before, result.version_after) == (released[-1].version, newer.version)
    assert execute(url, "SELECT count(*) FROM colours") == [(0,)]
    assert (await verify(url)).transactions == 5


@pytest.mark.parametrize("url", ["sqlite", "postgres"], indirect=True)
async def test_failed_migration_is_rolled_back(
    url: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await seed(url)
    released = migrations(database)
    broken = Migration(
        released[-1].version + 1, "broken", "CREATE TABLE colours (name text);\nCREATE NONSENSE;\n"
    )
    monkeypatch.setattr(schema, "migrations", lambda name: (*released, broken))
    with pytest.raises(JournalUnavailable, match="syntax error"):
        await migrate(url)
    monkeypatch.undo()
    assert (await verify(url)).problems == ()
    with pytest.raises(ERRORS):
        execute(url, "SELECT count(*) FROM colours")


@pytest.mark.parametrize("by_coordinator", [False, True])
async def test_previous_release_uses_journal_after_additive_migration(
    url: str, database: str, by_coordinator: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await seed(url)
    released = migrations(database)
    newer = Migration(released[-1].version + 1, "add_colours", "CREATE TABLE colours (name text);")
    with monkeypatch.context() as patched:
        patched.setattr(schema, "migrations", lambda name: (*released, newer))
        if by_coordinator:
            async with running(url):
                pass
        else:
            await migrate(url)
        assert (await verify(url)).schema_version == newer.version
    assert (await verify(url)).transactions == 5
    journal = open_journal(url)
    await journal.open("the previous release")
    await journal.close()


@pytest.mark.parametrize("url", SERVERS, indirect=True)
async def test_additive_migration_runs_beside_a_coordinator(
    url: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = open_journal(url)
    await journal.open("the coordinator")
    released = migrations(database)
    newer = Migration(
        released[-1].version + 1,
        "add_region",
        "ALTER TABLE transactions ADD COLUMN region varchar(9) NOT NULL DEFAULT '';",
    )
    monkeypatch.setattr(schema, "migrations", lambda name: (*released, newer))
    assert (await migrate(url)).version_after == newer.version
    assert (await journal.append([write(created("x"))])).statuses == (WriteStatus.APPLIED,)
    await journal.close()


async def test_migrate_and_prune_fail_while_coordinator_runs(
    url: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = migrations(database)
    newer = Migration(released[-1].version + 1, "colours", "CREATE TABLE colours (name text);")
    async with running(url):
        with pytest.raises(JournalLocked, match="the coordinator"):
            await prune(url, "me", 0)
        monkeypatch.setattr(schema, "migrations", lambda name: (*released, newer))
        with pytest.raises(JournalLocked, match="the coordinator"):
            await migrate(url)


async def content(url: str) -> list[Any]:
    """Return what a coordinator reads from a journal."""
    journal = open_journal(url)
    term = await journal.open("reader")
    page = await journal.find(Query(), "", 100)
    labelled = await journal.find(Query(labels=(("order", "a"),)), "", 100)
    found = [page, labelled, await journal.load("old"), await journal.objects.all(Instance)]
    found += [
        await journal.objects.all(Token),
        await journal.objects.all(Alert),
        await journal.objects.all(RateOverride),
    ]
    found.append(await journal.audit.rows_before((9, 9), 9))
    await journal.close()
    return [*found, term.incarnation, term.loss, term.lost_epoch]


@COPIES
async def test_copy_has_same_content_as_journal(
    url: str, to: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    target = empty_database(to, request, tmp_path / "copy.db")
    await seed(url)
    journal = open_journal(url)
    before = await journal.open("me")
    instance = Instance("bank", "bank-1", "127.0.0.1:1", (("pay", (Kind.TCC,)),), 1)
    await journal.objects.save(instance)
    await journal.objects.save(Token("t1", "ada", ("admin",), b"hash", 1, "test"))
    for at in range(3):
        await journal.audit.write(AuditEntry(at, "ada", "pause"))
    await journal.audit.prune(1, 10, 3)
    await journal.objects.compare_and_set(None, Alert("bank.pay", "bank.pay fails", 1))
    await journal.objects.save(RateOverride("bank", 0.0))
    # One transaction is reduced to its outcome.
    old = closed(decided(created("old")))
    await journal.append([write(created("old"))])
    await journal.append([write(decided(created("old")))])
    await journal.append([write(old)])
    assert old.transaction.settled_at is not None
    await journal.prune(old.transaction.settled_at + 1, 1)
    await journal.report_loss("batch 7 is missing")
    await journal.close()
    expected = await content(url)

    copied = await copy(url, target, "test")
    assert (copied.outcomes, copied.instances, copied.tokens) == (1, 1, 1)
    assert (copied.audit, copied.alerts) == (3, 1)
    assert copied.transactions == len(expected[0].transactions)
    assert await content(target) == expected
    journal = open_journal(target)
    after = await journal.open("me")
    await journal.close()
    assert after.epoch > before.epoch
    assert after.batch >= before.batch

    with pytest.raises(JournalMoved, match=r"was copied to .* Use the copy"):
        await open_journal(url).open("me")
    journal = open_journal(url, moved=True)
    assert "replaced by its copy" in (await journal.open("me")).loss
    await journal.close()


@COPIES
async def test_copy_requires_empty_target_and_no_coordinator(
    url: str, to: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    target = empty_database(to, request, tmp_path / "copy.db")
    await seed(url)
    for used in (url, target):
        async with running(used):
            with pytest.raises(JournalLocked, match="the coordinator"):
                await copy(url, target, "test")
    await seed(target)
    with pytest.raises(InvalidArgument, match=r"TO must be an empty database, but .* is not empty"):
        await copy(url, target, "test")
    # The journal is still usable, and not marked as a copy.
    assert (await content(url))[0].transactions


async def test_verify_counts_transactions_of_consistent_journal(url: str, database: str) -> None:
    await seed(url)
    report = await verify(url)
    assert report.problems == ()
    assert report.problems_total == 0
    assert report.schema_version == migrations(database)[-1].version
    assert report.states == {State.TRYING: 3, State.CONFIRMED: 1, State.CANCELLED: 1}
    assert report.transactions == 5
    assert (report.open, report.stuck, report.paused) == (4, 2, 2)


async def test_verify_works_while_coordinator_runs(url: str) -> None:
    journal = open_journal(url)
    await journal.open("the coordinator")
    await journal.append([write(created("x"))])
    assert (await verify(url)).transactions == 1
    assert (await journal.append([write(created("y"))])).statuses == (WriteStatus.APPLIED,)
    await journal.close()


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ("state = 2", "column state is 2, but the transaction has 1"),
        ("version = 9", "column version is 9"),
        ("epoch = 9", "column epoch is 9"),
        ("due_at = 5", "column due_at is 5"),
        ("name = 'x'", "column name is 'x'"),
        ("cause = 'x'", "column cause is 'x'"),
        ("participants = {}", "column participants is ()"),
        ("state = 4, settled_at = 1, due_at = NULL", "column due_at is None"),
        ("progress = substr(progress, 1, 9)", "the row of transaction d is damaged"),
    ],
)
async def test_verify_reports_contradicting_columns(
    url: str, database: str, change: str, problem: str
) -> None:
    await seed(url)
    empty = "'{}'" if database == "postgres" else "''"
    execute(url, f"UPDATE transactions SET {change.replace('{}', empty)} WHERE xid = 'd'")
    report = await verify(url)
    assert {xid for xid, _ in report.problems} == {"d"}
    assert problem in " ".join(text for _, text in report.problems)
    assert report.transactions == 5


@pytest.mark.parametrize("url", SERVERS, indirect=True)
async def test_verify_reports_open_transactions_without_a_shard(url: str) -> None:
    await seed(url)
    execute(url, "DELETE FROM shards")
    report = await verify(url)
    assert len(report.problems) == report.problems_total == report.open
    assert all("its shard does not exist" in problem for _, problem in report.problems)


@pytest.mark.parametrize("url", SERVERS, indirect=True)
async def test_verify_counts_the_problems_that_it_does_not_list(url: str) -> None:
    async with running(url) as journal:
        await journal.append([write(created(f"x{number}")) for number in range(PROBLEMS_MAX + 1)])
    execute(url, "DELETE FROM shards")
    report = await verify(url)
    assert len(report.problems) == PROBLEMS_MAX < report.problems_total == report.open


async def test_schema_constraints_reject_invalid_rows(url: str) -> None:
    await seed(url)
    for change in (
        "due_at = NULL",
        "due_at = -1",
        "state = 0",
        "state = 6",
        "state = 4",
        "version = 0",
        "epoch = 0",
        "settled_at = 5",
        "spec = NULL",
        "xid = ''",
        f"xid = '{'x' * 129}'",
    ):
        with pytest.raises(ERRORS, match=r"(?i)constraint|null|too long"):
            execute(url, f"UPDATE transactions SET {change} WHERE xid = 'd'")


async def test_prune_deletes_by_age_and_returns_count(url: str) -> None:
    await seed(url)
    century_us = 100 * 365 * 24 * 3600 * 1_000_000
    assert await prune(url, "me", century_us) == 0
    assert await prune(url, "me", -century_us) == 1
    report = await verify(url)
    assert report.states == {State.TRYING: 3, State.CANCELLED: 1}
    assert report.problems == ()


async def test_prune_creates_no_file_when_journal_is_missing(tmp_path: Path) -> None:
    with pytest.raises(JournalUnavailable, match="there is no journal"):
        await prune(f"sqlite:///{tmp_path}/typo.db", "me", 0)
    assert os.listdir(tmp_path) == []


async def test_maintenance_rejects_missing_and_memory_journals(url: str, tmp_path: Path) -> None:
    with pytest.raises((JournalUnavailable, SchemaMismatch)):
        await verify(url)
    for operation in (migrate("memory:"), verify("memory:"), migrate("nonsense")):
        with pytest.raises(InvalidArgument):
            await operation
