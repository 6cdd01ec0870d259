"""The data of the previews is rejected with its remedy, and is never taken for missing data."""

import asyncio
from contextlib import ExitStack
from pathlib import Path

import pytest
import trypact
from trypact_coordinator.core.errors import SchemaMismatch, UnreadableRow
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.journal import maintenance, open_journal
from trypact_coordinator.journal.copying import copy
from trypact_coordinator.journal_conformance.sample_transactions import (
    backing_off,
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import Query

from tests.support.repository import ROOT
from tests.support.servers.process import free_address, start_coordinator
from tests.support.servers.sql import execute
from tests.support.waiting import until
from tests.system.upgrade.last_release import run_command

REMEDY = r"by a preview of trypact, .* trypact 0\.7\.0 \(commit 5ee957c1\)"
SPEC, PROGRESS = Path(__file__).with_name("preview_transaction.txt").read_text().split("\n\n")
# The journal has each of these transactions twice: as "preview-NAME", and as "readable-NAME".
NAMES = ("in-flight", "due", "closed", "outcome")
LONG_AGO = 1_600_000_000 * SECOND


async def create_schema_of_preview(url: str) -> None:
    await maintenance.migrate(url)
    execute(url, "DELETE FROM journal_migrations WHERE version > 1")


async def create_rows(url: str) -> None:
    """Write the transactions of `NAMES`, as in a journal that 0.7.0 has taken over."""
    journal = open_journal(url)
    await journal.open("test")
    later = LONG_AGO + SECOND
    for origin in ("preview", "readable"):
        in_flight, due, done = (created(f"{origin}-{name}", at=later) for name in NAMES[:3])
        pruned = created(f"{origin}-outcome", at=LONG_AGO)
        for records in (
            [in_flight, due, done, pruned],
            [backing_off(due, later), decided(done), decided(pruned)],
            [closed(decided(done)), closed(decided(pruned))],
        ):
            await journal.append([write(record) for record in records])
    assert (await journal.prune(later, 10)).count == 2
    await journal.close()
    literal = "'\\x{}'" if url.startswith("postgres") else "x'{}'"
    spec, progress = (literal.format("".join(blob.split())) for blob in (SPEC, PROGRESS))
    for table in ("transactions", "outcomes"):
        blobs = f"spec = {spec}, progress = {progress}"
        execute(url, f"UPDATE {table} SET {blobs} WHERE substr(xid, 1, 7) = 'preview'")


async def test_journal_of_a_preview_is_rejected_and_not_migrated(
    journal: str, tmp_path: Path
) -> None:
    await create_schema_of_preview(journal)
    other = f"sqlite:///{tmp_path}/other.db"
    await maintenance.migrate(other)

    for operation in (
        open_journal(journal).open("test"),
        maintenance.migrate(journal),
        maintenance.verify(journal),
        maintenance.prune(journal, "test", 0),
        maintenance.mark_restored(journal, "test"),
        copy(journal, other, "test"),
        copy(other, journal, "test"),
    ):
        with pytest.raises(SchemaMismatch, match=REMEDY):
            await operation

    assert execute(journal, "SELECT version FROM journal_migrations") == [(1,)]


@pytest.mark.processes
@pytest.mark.parametrize("command", ["serve", "dev", "journal migrate"])
async def test_command_names_the_remedy_for_the_journal_of_a_preview(
    command: str, tmp_path: Path
) -> None:
    url = f"sqlite:///{tmp_path}/journal.db"
    await create_schema_of_preview(url)
    if command in ("serve", "dev"):
        command += f" --listen {free_address()} --http-listen off --console-listen off"

    output = " ".join(run_command(ROOT, f"{command} --journal {url}", exit_code=5).split())

    assert "commit 5ee957c1" in output
    assert "journal migrate" not in output


async def test_journal_omits_the_rows_of_a_preview_from_its_pages(journal: str) -> None:
    await create_rows(journal)
    opened = open_journal(journal)
    await opened.open("test")

    found = (await opened.find(Query(), "", 10)).transactions
    await opened.close()
    report = await maintenance.verify(journal)

    assert {tx.xid for tx in found} == {f"readable-{name}" for name in NAMES[:3]}
    assert {xid for xid, _ in report.problems} == {f"preview-{name}" for name in NAMES[:3]}


async def test_pruning_keeps_the_xid_and_the_decision_of_an_unreadable_row(journal: str) -> None:
    await create_rows(journal)
    opened = open_journal(journal)
    await opened.open("test")

    assert (await opened.prune(LONG_AGO + 2 * SECOND, 10)).count == 2

    decisions = await opened.decisions(["preview-closed", "readable-closed"])
    assert decisions["preview-closed"] == decisions["readable-closed"]
    with pytest.raises(UnreadableRow, match=REMEDY):
        await opened.load("preview-closed")
    assert (await opened.delete_outcomes(LONG_AGO + 2 * SECOND, 10)).count == 4
    await opened.close()


@pytest.mark.processes
async def test_coordinator_rejects_only_the_transactions_of_a_preview(journal: str) -> None:
    await create_rows(journal)
    options = ("--outcome-retention=36500d",)
    coordinator, address = await asyncio.to_thread(start_coordinator, journal, arguments=options)
    with ExitStack() as stack:
        stack.callback(coordinator.kill)
        # The pruner has passed both closed rows, and the sweeper has cancelled the expired ones.
        await until(lambda: execute(journal, "SELECT count(*) FROM outcomes") == [(4,)])
        decided_xids = "SELECT xid FROM transactions WHERE state > 1 ORDER BY xid"
        expected = [("readable-due",), ("readable-in-flight",)]
        await until(lambda: execute(journal, decided_xids) == expected)

        async with trypact.Client(address) as client:
            for xid in (f"preview-{name}" for name in NAMES):
                for request in (
                    client.get(xid),
                    client.decision(xid, cancel_if_unknown=True),
                    client.execute("order", [trypact.message("mail.send")], xid=xid),
                    client.execute("order", [trypact.message("mail.send")], key=xid),
                ):
                    with pytest.raises(trypact.errors.TrypactError, match=REMEDY):
                        await request

        listed = run_command(ROOT, f"tx list --server {address} -o ids").split()
        assert sorted(listed) == ["readable-due", "readable-in-flight"]
