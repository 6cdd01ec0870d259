"""A row that this version cannot read is rejected with its remedy, and never taken for missing."""

import asyncio
from contextlib import ExitStack

import pytest
import trypact
from trypact_coordinator.core.errors import UnreadableRow
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.journal import maintenance, open_journal
from trypact_coordinator.journal_conformance.sample_transactions import (
    backing_off,
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import Query

from tests.support.repository import ROOT
from tests.support.servers.process import start_coordinator
from tests.support.servers.sql import execute
from tests.support.waiting import until
from tests.system.upgrade.last_release import run_command

pytestmark = pytest.mark.long

REMEDY = "is written in format 99, .* Use the version that wrote it"
# The journal has each of these transactions twice: as "newer-NAME", and as "readable-NAME".
NAMES = ("in-flight", "due", "closed", "outcome")
LONG_AGO = 1_600_000_000 * SECOND


async def create_rows(url: str) -> None:
    """Write the transactions of `NAMES`."""
    journal = open_journal(url)
    await journal.open("test")
    later = LONG_AGO + SECOND
    for origin in ("newer", "readable"):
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
    for table in ("transactions", "outcomes"):
        # The first byte is the format, and "c" is 99.
        blob = "x'63'" if url.startswith("sqlite") else "'c'"
        execute(url, f"UPDATE {table} SET progress = {blob} WHERE substr(xid, 1, 5) = 'newer'")


async def test_journal_omits_unreadable_rows_from_its_pages(journal: str) -> None:
    await create_rows(journal)
    opened = open_journal(journal)
    await opened.open("test")

    found = (await opened.find(Query(), "", 10)).transactions
    await opened.close()
    report = await maintenance.verify(journal)

    assert {tx.xid for tx in found} == {f"readable-{name}" for name in NAMES[:3]}
    assert {xid for xid, _ in report.problems} == {f"newer-{name}" for name in NAMES[:3]}


async def test_pruning_keeps_the_xid_and_the_decision_of_an_unreadable_row(journal: str) -> None:
    await create_rows(journal)
    opened = open_journal(journal)
    await opened.open("test")

    assert (await opened.prune(LONG_AGO + 2 * SECOND, 10)).count == 2

    decisions = await opened.decisions(["newer-closed", "readable-closed"])
    assert decisions["newer-closed"] == decisions["readable-closed"]
    with pytest.raises(UnreadableRow, match=REMEDY):
        await opened.load("newer-closed")
    assert (await opened.delete_outcomes(LONG_AGO + 2 * SECOND, 10)).count == 4
    await opened.close()


@pytest.mark.soak
@pytest.mark.processes
async def test_coordinator_rejects_only_the_unreadable_transactions(journal: str) -> None:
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
            for xid in (f"newer-{name}" for name in NAMES):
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
