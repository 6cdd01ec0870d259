"""A participant is killed (SIGKILL) between completing a PENDING Try and reporting it."""

import asyncio
import sys
from pathlib import Path

import pytest
import trypact
from trypact import new_xid

from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.system.crash.coordinators import Coordinators
from tests.system.crash.pending_participant import open_database, signed

pytestmark = pytest.mark.processes

KILLED = -9


def start_participant(database: Path, coordinator: str, *options: str) -> ServerProcess:
    listen = f"unix:{database.with_suffix('.sock')}"
    command = [
        sys.executable,
        "-m",
        "tests.system.crash.pending_participant",
        database,
        coordinator,
        listen,
        *options,
    ]
    process = ServerProcess(command, folder=ROOT)
    process.wait_for("is registered with the coordinator")
    return process


@pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
async def test_completed_pending_try_confirms_when_the_report_is_lost(
    coordinators: Coordinators, tmp_path: Path
) -> None:
    database, xid = tmp_path / "contracts.db", new_xid()
    await coordinators.start()
    crashing = await asyncio.to_thread(start_participant, database, coordinators.address, "crash")
    async with trypact.Client(coordinators.address) as client:
        executed = asyncio.create_task(
            client.execute("contract", [trypact.tcc("contracts.sign")], xid=xid)
        )
        assert await asyncio.to_thread(crashing.wait) == KILLED, "the process was not killed"
        engine, _ = await asyncio.to_thread(open_database, database)
        assert signed(engine) == [xid], "the process was killed before its commit"
        restarted = await asyncio.to_thread(start_participant, database, coordinators.address)
        outcome = await executed
    restarted.kill()

    assert outcome.confirmed
    assert outcome.result("sign") == {"signed": xid}
    assert signed(engine) == [xid]
    engine.dispose()
