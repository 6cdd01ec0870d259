"""A participant is killed (SIGKILL) inside its handlers and right after its commits."""

import asyncio
import sys
from pathlib import Path

import pytest
import trypact
from trypact import new_xid

from tests.support.counting_participant import TOTAL, Account
from tests.support.marks import soak_except
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.system.crash.coordinators import Coordinators

pytestmark = pytest.mark.processes

KILLED = -9


def start_participant(database: Path, coordinator: str, listen: str) -> ServerProcess:
    command = [
        sys.executable,
        "-m",
        "tests.support.counting_participant",
        database,
        coordinator,
        listen,
    ]
    process = ServerProcess(command, folder=ROOT)
    process.wait_for("is registered with the coordinator")
    return process


@pytest.mark.one_case
@pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    "crash_at",
    soak_except(["try", "after try", "confirm", "after confirm"], "after try", "after confirm"),
)
async def test_confirmed_transaction_is_atomic_after_a_participant_crash(
    crash_at: str, coordinators: Coordinators, tmp_path: Path
) -> None:
    database, xid = tmp_path / "account.db", new_xid()
    await coordinators.start()
    crashing = await asyncio.to_thread(
        start_participant, database, coordinators.address, f"unix:{tmp_path}/account.sock"
    )
    branches = [
        trypact.tcc("account.take", {"amount": 7, "crash_at": crash_at}),
        trypact.tcc("account.take", {"amount": 1}),
    ]
    async with trypact.Client(coordinators.address) as client:
        execute = asyncio.create_task(client.execute("crash", branches, xid=xid))
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the process was not killed"
        restarted = await asyncio.to_thread(
            start_participant, database, coordinators.address, f"unix:{tmp_path}/account.sock"
        )
        outcome = await execute
    restarted.kill()

    account = Account(database)
    assert outcome.confirmed
    assert account.balance() == (TOTAL - 8, 0, 8)
    assert account.effects_of(xid) == [
        ("take", "confirm"),
        ("take", "try"),
        ("take-2", "confirm"),
        ("take-2", "try"),
    ]


@pytest.mark.one_case
@pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
@pytest.mark.parametrize("crash_at", ["cancel", "after cancel"])
async def test_cancelled_transaction_is_undone_once_after_a_participant_crash(
    crash_at: str, coordinators: Coordinators, tmp_path: Path
) -> None:
    database, xid = tmp_path / "account.db", new_xid()
    await coordinators.start()
    crashing = await asyncio.to_thread(
        start_participant, database, coordinators.address, f"unix:{tmp_path}/account.sock"
    )
    branches = [
        trypact.tcc("account.take", {"amount": 7, "crash_at": crash_at}),
        trypact.tcc("account.take", {"amount": TOTAL}, after=["take"]),
    ]
    async with trypact.Client(coordinators.address) as client:
        execute = asyncio.create_task(
            client.execute("crash", branches, xid=xid, wait_until="settled")
        )
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the process was not killed"
        restarted = await asyncio.to_thread(
            start_participant, database, coordinators.address, f"unix:{tmp_path}/account.sock"
        )
        with pytest.raises(trypact.TransactionCancelled) as cancelled:
            await execute
    restarted.kill()

    account = Account(database)
    assert cancelled.value.refused_branch_id == "take-2"
    assert account.balance() == (TOTAL, 0, 0)
    assert account.effects_of(xid) == [("take", "cancel"), ("take", "try")]
