"""Several coordinators on one PostgreSQL journal: one is killed, paused or stopped."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trypact
from trypact import new_xid
from trypact_coordinator.runtime.transactions.failpoints import Failpoint

from tests.support.counting_participant import Account, participant_of
from tests.support.servers.process import ServerProcess, free_address, start_coordinator

pytestmark = pytest.mark.postgres

# Includes the start of a new connection on a busy machine.
TAKEOVER_S_MAX = 10


class Group:
    """Coordinators on one journal, with a participant that is registered before they start."""

    def __init__(self, journal: str) -> None:
        self._journal = journal
        self.processes: list[ServerProcess] = []

    async def start(self, failpoint: str = "") -> str:
        environment = {"TRYPACT_FAILPOINT": failpoint} if failpoint else {}
        process, address = await asyncio.to_thread(
            start_coordinator, self._journal, free_address(), environment, ("--lease", "2s")
        )
        self.processes.append(process)
        return address


@pytest.fixture
async def group(postgres_url: str) -> AsyncIterator[Group]:
    group = Group(postgres_url)
    yield group
    for process in group.processes:
        await asyncio.to_thread(process.kill)


@pytest.mark.soak
async def test_transaction_of_killed_coordinator_is_completed(group: Group, tmp_path: Path) -> None:
    account, xid = Account(tmp_path / "account.db"), new_xid()
    first = await group.start(Failpoint.AFTER_DECISION.value)
    async with participant_of(account).serve(coordinator=first, instance="account-1") as serving:
        await serving.wait_registered()
        second = await group.start()
        async with trypact.Client(first) as client, trypact.Client(second) as other:
            branch = trypact.tcc("account.take", {"amount": 3})
            execute = asyncio.create_task(client.execute("crash", [branch], xid=xid))
            await asyncio.to_thread(group.processes[0].wait)
            async with asyncio.timeout(TAKEOVER_S_MAX):
                outcome = await other.wait(xid)
            execute.cancel()
    assert outcome.confirmed
    assert account.effects_of(xid) == [("take", "confirm"), ("take", "try")]


async def test_paused_coordinator_stops_after_its_transactions_were_taken_over(
    group: Group, tmp_path: Path
) -> None:
    account, xid = Account(tmp_path / "account.db"), new_xid()
    first = await group.start()
    async with participant_of(account).serve(coordinator=first, instance="account-1") as serving:
        await serving.wait_registered()
        await group.start()
        async with trypact.Client(first) as client:
            await client.execute(
                "crash", [trypact.message("account.notify", {}, delay=3.0)], xid=xid
            )
        paused = group.processes[0]
        os.kill(paused.pid, signal.SIGSTOP)

        await asyncio.to_thread(account.wait_for, xid, "notify", "deliver")

        os.kill(paused.pid, signal.SIGCONT)
        assert await asyncio.to_thread(paused.wait) != 0
    assert "lease on the journal has ended" in paused.output
    assert account.effects_of(xid) == [("notify", "deliver")]
