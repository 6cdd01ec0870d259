"""The data of each earlier version opens whole, and its open transactions are finished."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
import trypact
from trypact.inbox import Inbox
from trypact.outbox import Outbox, Relay
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.core.errors import SchemaMismatch
from trypact_coordinator.core.events import Aged, ResumeCommand
from trypact_coordinator.core.fence_wait import FenceWait
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.reconciliation import DifferenceKind
from trypact_coordinator.core.transaction import SkipResult, Transaction
from trypact_coordinator.journal import (
    codec,
    conversion,
    copying,
    maintenance,
    open_journal,
    sql_objects,
)
from trypact_coordinator.ports import Query
from trypact_coordinator.runtime.cluster.history_check import JournalPosition
from trypact_coordinator.settings import load_settings

from tests.support.routines import OK, Session, body
from tests.support.servers.process import ServerProcess
from tests.support.servers.sql import execute
from tests.support.waiting import SECONDS_MAX, until
from tests.system.upgrade import bank, dump_files, killed_migration
from tests.system.upgrade.bank import Bank, Broker, message
from tests.system.upgrade.conversion import upgrade_journal, upgrade_service
from tests.system.upgrade.dump_files import Urls
from tests.system.upgrade.facts import fence, messages, transactions

pytestmark = pytest.mark.long

VERSIONS = sorted(folder.name for folder in dump_files.FOLDER.iterdir())
FACTS = sorted(f"{each.parent.name}/facts" for each in dump_files.FOLDER.glob("*/facts"))
FIRST_FORMAT, LAST_EARLIER_FORMAT = "0.5.0", "0.9.0"
SQL_SERVERS = ("postgres", "mysql", "mariadb")
DAY_US = 86_400 * SECOND
CURSORS = "SELECT content FROM objects WHERE kind = 'converting'"

CONFIRMED = ("a try", "b try", "a confirm", "b confirm")
# The handlers that have committed when all transactions are closed.
ENTRIES = {
    **dict.fromkeys(("pruned", "confirmed", "stuck", "paused", "in-flight"), CONFIRMED),
    **dict.fromkeys(("refused", "cancelling", "undecided"), ("a try", "a cancel")),
    "skipped": ("a try", "b try", "a confirm"),
    "pending": ("a try", "b try", "a cancel", "b cancel"),
    "pivot": ("a try", "b try", "a confirm"),
    "timer": ("a try", "a confirm", "b deliver"),
}
SETTINGS = {
    "listen": "127.0.0.1:0",
    "owner": bank.OWNER,
    "journal_moved": True,
    # The fixed URL in a dump names a port that is no longer ours.
    "participant_endpoints": "unix:*",
    "backoff_cap_ms": "200ms",
    "stuck_retry_interval_ms": "200ms",
    **dict.fromkeys(("retention_ms", "outcome_retention_ms", "audit_retention_ms"), "36500d"),
    "fence_retention_ms": "36500d",
}


@pytest.fixture
def urls(
    version: str, database: str, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[Urls]:
    """The databases of a dump."""
    server = None if database == "sqlite" else request.getfixturevalue(f"{database}_server")
    restored = dump_files.empty_databases(database, server, tmp_path)
    dump_files.restore(version, database, restored)
    yield restored
    if database in SQL_SERVERS:
        for url in restored:
            server.drop_database(url)


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    # On MySQL, a migration would watch the lease of the killed coordinator for 5 s.
    monkeypatch.setattr("trypact_coordinator.journal.mysql.lock._POLLS_MAX", 1)
    # Even on a busy machine, the migration converts all rows of a dump.
    monkeypatch.setattr(conversion, "_COMMAND_SECONDS", SECONDS_MAX)
    # The deadlines must pass before the bank runs, and the fixed URL in a dump never answers.
    monkeypatch.setattr(FenceWait, "holds", lambda *arguments: False)
    monkeypatch.setenv("TRYPACT_TOKEN", bank.BANK_TOKEN)


@asynccontextmanager
async def coordinator_on(journal: str) -> AsyncIterator[RunningServer]:
    async with running(load_settings({**SETTINGS, "journal": journal}, {})) as server:
        yield server


async def check_rows(journal: str) -> None:
    report = await maintenance.verify(journal)
    assert report.problems == ()
    assert (report.transactions, report.open, report.stuck, report.paused) == (11, 7, 4, 1)
    classes = {kind: cls for cls, kind in sql_objects._KINDS.items()}
    encoded = "SELECT kind, content FROM objects WHERE kind NOT IN ('tables', 'terms')"
    objects = execute(journal, encoded)
    assert {"instance", "token", "alert", "fence"} <= {kind for kind, _ in objects}
    for kind, content in objects:
        assert sql_objects.decode_object(content, classes[kind]).unknown_fields == ()
    assert unconverted(journal) == 0


async def check_history(server: RunningServer) -> None:
    coordinator = server.coordinator
    assert coordinator.tokens.authenticate(bank.ADMIN_TOKEN).scopes == ("admin",)
    assert coordinator.tokens.authenticate(bank.REVOKED_TOKEN) is None
    assert coordinator.registry.subscribers("paid") == ["bank.notify"]
    assert coordinator.registry.row("mail", "http").headers == (("key", "7"),)
    audit = await coordinator.audit.verify()
    assert audit.problems == []
    assert audit.rows >= 7
    (stuck,) = (
        await coordinator.operators.find(Query(labels=(("order", "stuck"),)), "", 9)
    ).transactions
    assert stuck.branch("b").last_exception.type == "KeyError"
    assert stuck.branch("b").result == b'"result"'
    assert (await coordinator.initiators.get("skipped")).skip_result("b") is SkipResult.NOT_APPLIED


async def age_until_none(server: RunningServer, is_left: Callable[[Transaction], bool]) -> None:
    """Let days pass for the open transactions that meet a condition, until none does."""
    coordinator = server.coordinator

    async def age() -> bool:
        page = await coordinator.operators.find(Query(open=True), "", 20)
        left = [tx for tx in page.transactions if is_left(tx)]
        for tx in left:
            ahead_us = max(0, tx.created_at - coordinator.clock.now())
            await coordinator._driver.request(tx.xid, Aged(DAY_US + ahead_us))
        return not left

    await until(age)


async def finish_transactions(server: RunningServer, urls: Urls, folder: Path) -> None:
    coordinator = server.coordinator
    # Deadlines are suspended until the registered instance has sent a heartbeat.
    coordinator.history.on_report("bank", "bank-1", JournalPosition())
    # The deadlines pass first, so that the result does not depend on the age of the dump.
    await age_until_none(server, lambda tx: not (tx.decided or tx.pivot_sent))
    with Bank(urls.bank) as service:
        listen = f"unix:{folder}/b"
        serving = service.participant.serve(listen, coordinator=server.address, instance="bank-1")
        async with serving as instance, trypact.Client(server.address) as client:
            await instance.wait_registered()
            await coordinator.operators.run_command("paused", ResumeCommand("ops", "upgraded"))
            await age_until_none(server, lambda tx: True)

            # A repeated order gets its outcome, and runs no handler.
            first = trypact.tcc("bank.pay", {"cents": 1}, id="a")
            second = trypact.tcc("bank.pay", {"cents": 2}, id="b", after=["a"])
            for xid in ("pruned", "confirmed"):
                outcome = await client.execute("order", [first, second], xid=xid, timeout=600)
                assert outcome.decision == "confirm"
            compared = await coordinator.comparer.from_journal(Query(), "", ())

        assert (compared.compared, compared.errors) == (11, {})
        differences = [(each.xid, each.kind) for each in compared.differences]
        assert differences == [("skipped", DifferenceKind.SKIPPED_BRANCH)]
        expected = sorted(f"{xid} {entry}" for xid, each in ENTRIES.items() for entry in each)
        assert service.entries() == expected


async def finish_messages(url: str) -> None:
    outbox, inbox, broker = Outbox(), Inbox("bank"), Broker()
    with Bank(url) as service:
        with service.engine.begin() as connection:
            assert outbox.resend(connection) == 1
            outbox.add(connection, message("later"))
            states = {each.id: each.state for each in inbox.entries(connection)}
            assert states == {"failed": "FAILED", "dead": "DEAD"}
            assert not inbox.take(connection, message("done"))
            assert inbox.take(connection, message("failed"))
        await Relay(service.engine, outbox, broker).drain()

    assert set(broker.messages) == {message(name) for name in ("dead", "new", "later")}


def finish_calls_of_routines(url: str) -> None:
    with closing(Session(url)) as session:
        assert session.answer(body("try", "tried-by-routine")) == '{"ok": 7}'
        assert session.answer(body("confirm", "tried-by-routine")) == OK
        assert session.call("finish", "pending-by-routine", "b", "try", OK) == "completed"


@pytest.mark.parametrize("database", dump_files.DATABASES)
@pytest.mark.parametrize("version", VERSIONS)
async def test_dump_opens_and_its_open_work_is_finished(
    database: str, urls: Urls, tmp_path: Path
) -> None:
    await upgrade_journal(urls.journal)
    upgrade_service(urls.bank)
    await check_rows(urls.journal)

    async with coordinator_on(urls.journal) as server:
        await check_history(server)
        await finish_transactions(server, urls, tmp_path)

    if database in ("sqlite", *SQL_SERVERS):
        await finish_messages(urls.bank)
    if database in SQL_SERVERS:
        finish_calls_of_routines(urls.bank)


async def check_stored_transactions(url: str) -> None:
    assert (await maintenance.verify(url)).problems == ()
    journal = open_journal(url, moved=True)
    await journal.open(bank.OWNER)
    try:
        stored = {tx.xid: tx for tx in (await journal.find(Query(), "", 100)).transactions}
    finally:
        await journal.close()
    transactions.check_timers(stored)
    transactions.check_history(stored)


async def finish_work_with_facts(server: RunningServer, services: transactions.Services) -> None:
    await transactions.check_search(server.coordinator)
    assert server.coordinator.registry.subscribers("paid") == ["bank.notify", "mail.send"]
    assert services.decline("pivot-order", "try")

    await services.serve(server.address)
    async with (
        services.serving_mail(server.address, subscribes=True),
        trypact.Client(server.address) as client,
    ):
        await transactions.skip_stuck_branches(server.coordinator)
        await age_until_none(server, lambda tx: True)
        transactions.check_calls(services)
        await messages.check(services.bank.engine, client, services.received)


@pytest.mark.parametrize("database", dump_files.DATABASES)
@pytest.mark.parametrize("version", FACTS)
async def test_each_stored_fact_keeps_its_effect_after_the_upgrade(
    database: str, urls: Urls, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TRYPACT_TOKEN")
    upgrade_service(urls.bank)
    with Bank(urls.bank) as service:
        fence.check(database, urls.bank, service)
    if database in ("mongodb", "redis"):
        return

    await upgrade_journal(urls.journal)
    await check_stored_transactions(urls.journal)
    async with (
        coordinator_on(urls.journal) as server,
        transactions.Services(urls.bank, tmp_path, has_faults=False) as services,
    ):
        await finish_work_with_facts(server, services)


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.parametrize("database", ["sqlite", *SQL_SERVERS])
@pytest.mark.parametrize("version", [FIRST_FORMAT])
async def test_killed_conversion_keeps_its_progress_and_can_be_repeated(urls: Urls) -> None:
    objects = "SELECT content FROM objects WHERE kind <> 'converting' ORDER BY content"
    before = execute(urls.journal, objects)

    def migrate_until_killed(*arguments: str) -> None:
        killed = ServerProcess([sys.executable, killed_migration.__file__, *arguments])
        assert killed.wait() == -signal.SIGKILL, killed.output

    migrate_until_killed(urls.journal)
    assert execute(urls.journal, objects) == before
    with pytest.raises(SchemaMismatch, match=r"Stop all its coordinators, .* journal migrate"):
        await maintenance.verify(urls.journal)

    migrate_until_killed(urls.journal, "third page")
    converted = execute(urls.journal, objects)
    assert converted != before

    assert (await maintenance.migrate(urls.journal)).converted_rows == len(ENTRIES) - 4
    assert execute(urls.journal, objects) == converted
    await check_rows(urls.journal)


async def migrate_only_the_schema(journal: str) -> None:
    """Leave all rows to the coordinators, as the migration of a large journal leaves most."""

    async def convert_nothing(converter: object) -> bool:
        return True

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conversion, "_COMMAND_SECONDS", 0)
        patch.setattr(conversion.RowConverter, "convert_page", convert_nothing)
        assert (await maintenance.migrate(journal)).is_converting


def unconverted(journal: str) -> int:
    rows = "SELECT progress FROM transactions UNION ALL SELECT progress FROM outcomes"
    return sum(codec.has_earlier_format(progress) for (progress,) in execute(journal, rows))


@pytest.mark.parametrize("database", ["sqlite", *SQL_SERVERS])
@pytest.mark.parametrize("version", [FIRST_FORMAT, LAST_EARLIER_FORMAT])
async def test_coordinator_serves_unconverted_rows_and_converts_the_finished_ones(
    database: str, urls: Urls, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if database != "sqlite":
        await migrate_only_the_schema(urls.journal)
    upgrade_service(urls.bank)
    may_convert, convert_page = asyncio.Event(), conversion.RowConverter.convert_page

    async def convert_later(converter: conversion.RowConverter) -> bool:
        await may_convert.wait()
        return await convert_page(converter)

    monkeypatch.setattr(conversion.RowConverter, "convert_page", convert_later)
    async with coordinator_on(urls.journal) as server:
        await check_history(server)
        await finish_transactions(server, urls, tmp_path)
        assert unconverted(urls.journal) >= 4

        may_convert.set()
        await until(lambda: execute(urls.journal, CURSORS) == [])

    assert unconverted(urls.journal) == 0
    assert (await maintenance.verify(urls.journal)).problems == ()


@pytest.mark.soak
@pytest.mark.parametrize("database", ["sqlite", *SQL_SERVERS])
@pytest.mark.parametrize("version", [LAST_EARLIER_FORMAT])
async def test_commands_need_the_migration_but_not_the_converted_rows(
    urls: Urls, tmp_path: Path
) -> None:
    source, target = urls.journal, f"sqlite:///{tmp_path}/copy.db"
    execute(source, "DELETE FROM location")
    for command in (
        lambda: maintenance.verify(source),
        lambda: maintenance.prune(source, "me", 0),
        lambda: maintenance.mark_restored(source, "me"),
        lambda: copying.copy(source, target, "me"),
    ):
        with pytest.raises(SchemaMismatch, match="journal migrate"):
            await command()

    await migrate_only_the_schema(source)
    await maintenance.mark_restored(source, "me")
    await copying.copy(source, target, "me")

    assert unconverted(target) == len(ENTRIES)
    # A negative age, because the dump may have been recorded after the time of this clock.
    assert await maintenance.prune(target, "me", -36_500 * DAY_US) == 3
    assert unconverted(target) == 0


@pytest.mark.parametrize("database", ["sqlite", *SQL_SERVERS])
@pytest.mark.parametrize("version", [LAST_EARLIER_FORMAT])
async def test_retention_of_an_existing_row_counts_from_its_last_event(urls: Urls) -> None:
    """The row is settled long before the last entry of its timeline, as that of a timer is."""
    execute(urls.journal, "UPDATE transactions SET created_at = 1 WHERE xid = 'confirmed'")
    execute(urls.journal, "UPDATE transactions SET settled_at = 2 WHERE xid = 'confirmed'")
    await migrate_only_the_schema(urls.journal)
    journal = open_journal(urls.journal, moved=True)
    await journal.open(bank.OWNER)
    last_event_at = (await journal.load("confirmed")).last_event_at

    async def is_pruned(before: int) -> bool:
        await journal.prune(before, 10)
        return (await journal.load("confirmed")).pruned

    assert not await is_pruned(last_event_at)
    while await journal.convert_rows():
        pass
    assert [await is_pruned(last_event_at), await is_pruned(last_event_at + 1)] == [False, True]
    await journal.close()


@pytest.mark.parametrize("database", SQL_SERVERS)
@pytest.mark.parametrize("version", [LAST_EARLIER_FORMAT])
async def test_conversion_keeps_a_record_that_is_written_after_it_has_read_the_row(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    await migrate_only_the_schema(urls.journal)
    convert, row = codec.converted_progress, "WHERE xid = 'cancelling'"

    def convert_beside_a_writer(spec: bytes, progress: bytes) -> bytes:
        execute(urls.journal, f"UPDATE transactions SET progress = 'newer', version = 99 {row}")
        return convert(spec, progress)

    monkeypatch.setattr(codec, "converted_progress", convert_beside_a_writer)
    await maintenance.migrate(urls.journal)

    assert execute(urls.journal, f"SELECT progress FROM transactions {row}") == [(b"newer",)]


@pytest.mark.parametrize("database", ["sqlite"])
@pytest.mark.parametrize("version", [FIRST_FORMAT])
async def test_conversion_reduces_a_row_that_was_pruned_while_unreadable(
    urls: Urls,
) -> None:
    columns = "xid, state, settled_at, initiator, '', spec, progress"
    row = "FROM transactions WHERE xid = 'refused'"
    execute(urls.journal, f"INSERT INTO outcomes SELECT {columns} {row}")
    execute(urls.journal, f"DELETE {row}")

    await maintenance.migrate(urls.journal)

    (stored,) = execute(urls.journal, "SELECT spec, progress FROM outcomes WHERE xid = 'refused'")
    outcome = codec.decode("refused", *stored)
    assert (outcome.pruned, outcome.refused_branch_id) == (True, "b")


@pytest.mark.parametrize("database", ["sqlite"])
@pytest.mark.parametrize("version", [LAST_EARLIER_FORMAT])
async def test_damaged_row_stops_neither_the_conversion_nor_its_own_pruning(urls: Urls) -> None:
    execute(urls.journal, "UPDATE transactions SET progress = x'0290' WHERE xid = 'confirmed'")
    execute(urls.journal, "DELETE FROM location")

    assert not (await maintenance.migrate(urls.journal)).is_converting

    assert [xid for xid, _ in (await maintenance.verify(urls.journal)).problems] == ["confirmed"]
    assert await maintenance.prune(urls.journal, "me", -36_500 * DAY_US) == 3
