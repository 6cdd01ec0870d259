"""Joined transactions when the service, its caller or the coordinator is killed (SIGKILL)."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from trypact import new_xid
from trypact_coordinator.runtime.transactions.failpoints import Failpoint

from tests.support.counting_participant import TOTAL, Account, Move, participant_of
from tests.support.marks import soak_except
from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.system.crash.coordinators import Coordinators
from tests.system.crash.joining_service import BEFORE_ANSWER, calling, joining_service

pytestmark = pytest.mark.processes

KILLED = -9
ONLY_SQLITE = pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
WITHOUT_PIVOT = pytest.mark.parametrize(
    "failpoint",
    soak_except(
        (each for each in Failpoint if each not in (Failpoint.BEFORE_PIVOT, Failpoint.AFTER_PIVOT)),
        Failpoint.BEFORE_DECISION,
        Failpoint.AFTER_DECISION,
    ),
    ids=lambda failpoint: failpoint.value,
)
WHILE_CALLED = pytest.mark.parametrize("crash_at", ["try", "after try", BEFORE_ANSWER])


class Service:
    """The service process; it restarts at the same address."""

    def __init__(self, folder: Path, coordinator: str) -> None:
        self.database = folder / "account.db"
        self.address = f"unix:{folder}/service.sock"
        self._coordinator = coordinator
        self.process = self._start()

    async def restart(self) -> None:
        """Wait until the process was killed, and start it again."""
        assert await asyncio.to_thread(self.process.wait) == KILLED, "the process was not killed"
        self.process = await asyncio.to_thread(self._start)

    def close(self) -> Account:
        """Kill the process, and return its account."""
        self.process.kill()
        return Account(self.database)

    def _start(self) -> ServerProcess:
        arguments = [str(self.database), self._coordinator, self.address]
        command = [sys.executable, "-m", "tests.system.crash.joining_service", "serve", *arguments]
        process = ServerProcess(command, folder=ROOT)
        process.wait_for("is registered with the coordinator")
        return process


@asynccontextmanager
async def served(folder: Path, coordinator: str) -> AsyncIterator[tuple[Account, Any]]:
    """Run the service in this process; yield its account and its method."""
    account, address = Account(folder / "account.db"), f"unix:{folder}/service.sock"
    async with trypact.Client(coordinator) as client:
        serving = participant_of(account).serve(
            address,
            coordinator=coordinator,
            instance="account-1",
            services=joining_service(account, client),
        )
        async with serving, calling(address) as take:
            await serving.wait_registered()
            yield account, take


@pytest.fixture
async def service(coordinators: Coordinators, tmp_path: Path) -> Service:
    await coordinators.start()
    return await asyncio.to_thread(Service, tmp_path, coordinators.address)


@pytest.mark.one_case
@ONLY_SQLITE
@WHILE_CALLED
async def test_joined_branch_is_cancelled_when_its_call_fails(
    crash_at: str, service: Service, coordinators: Coordinators
) -> None:
    xid = new_xid()
    async with trypact.Client(coordinators.address) as client, calling(service.address) as take:
        with pytest.raises(grpc.aio.AioRpcError):
            async with client.transaction("purchase", xid=xid, requires=[]):
                await take(Move(7, crash_at))
        await service.restart()
        outcome = await client.wait(xid)
    account = service.close()

    assert outcome.cancelled
    assert account.balance() == (TOTAL, 0, 0)
    done = [] if crash_at == "try" else [("Take/take", "cancel"), ("Take/take", "try")]
    assert account.effects_of(xid) == done


@pytest.mark.one_case
@ONLY_SQLITE
@WHILE_CALLED
async def test_joined_call_runs_once_when_repeated_with_its_call_id(
    crash_at: str, service: Service, coordinators: Coordinators
) -> None:
    xid = new_xid()
    async with (
        trypact.Client(coordinators.address) as client,
        calling(service.address) as take,
        client.transaction("purchase", xid=xid, requires=[]) as tx,
    ):
        with trypact.call_id("first"):
            with pytest.raises(grpc.aio.AioRpcError):
                await take(Move(7, crash_at))
            await service.restart()
            await take(Move(7, crash_at), wait_for_ready=True)
    account = service.close()

    assert tx.outcome.confirmed
    assert account.balance() == (TOTAL - 7, 0, 7)
    assert account.effects_of(xid) == [("first/take", "confirm"), ("first/take", "try")]


@pytest.mark.one_case
@ONLY_SQLITE
@pytest.mark.parametrize("crash_at", ["confirm", "after confirm"])
async def test_joined_branch_is_confirmed_once_when_its_service_crashes(
    crash_at: str, service: Service, coordinators: Coordinators
) -> None:
    xid = new_xid()
    async with trypact.Client(coordinators.address) as client, calling(service.address) as take:
        restarting = asyncio.create_task(service.restart())
        async with client.transaction("purchase", xid=xid, requires=[]) as tx:
            await take(Move(7, crash_at))
        await restarting
    account = service.close()

    assert tx.outcome.confirmed
    assert account.balance() == (TOTAL - 7, 0, 7)
    assert account.effects_of(xid) == [("Take/take", "confirm"), ("Take/take", "try")]


@ONLY_SQLITE
async def test_joined_branch_is_cancelled_when_the_initiator_is_killed(
    service: Service, coordinators: Coordinators
) -> None:
    xid = new_xid()
    arguments = [coordinators.address, service.address, xid]
    command = [sys.executable, "-m", "tests.system.crash.joining_service", "buy", *arguments]
    buyer = ServerProcess(command, folder=ROOT)
    assert await asyncio.to_thread(buyer.wait) == KILLED, buyer.output
    async with trypact.Client(coordinators.address) as client:
        outcome = await client.wait(xid)
    account = service.close()

    assert outcome.cancelled
    assert account.balance() == (TOTAL, 0, 0)
    assert account.effects_of(xid) == [("Take/take", "cancel"), ("Take/take", "try")]


@pytest.mark.one_case
@WITHOUT_PIVOT
async def test_joined_transaction_confirms_after_a_coordinator_crash(
    failpoint: Failpoint, coordinators: Coordinators, tmp_path: Path
) -> None:
    xid = new_xid()
    crashing = await coordinators.start(failpoint.value)
    async with (
        trypact.Client(coordinators.address) as client,
        served(tmp_path, coordinators.address) as (account, take),
    ):
        replacing = asyncio.create_task(replace(crashing, coordinators))
        async with client.transaction("purchase", xid=xid, requires=[]) as tx:
            await take(Move(7))
            await tx.try_("account.ship", Move(5), kind="saga")
        await replacing
        outcome = await client.wait(xid)

    assert tx.outcome.confirmed
    assert outcome.confirmed
    assert account.balance() == (TOTAL - 12, 0, 12)
    done = [("Take/take", "confirm"), ("Take/take", "try"), ("ship", "try")]
    assert account.effects_of(xid) == done


@pytest.mark.soak
@WITHOUT_PIVOT
async def test_joined_transaction_cancels_after_a_coordinator_crash(
    failpoint: Failpoint, coordinators: Coordinators, tmp_path: Path
) -> None:
    xid = new_xid()
    crashing = await coordinators.start(failpoint.value)
    async with (
        trypact.Client(coordinators.address) as client,
        served(tmp_path, coordinators.address) as (account, take),
    ):
        replacing = asyncio.create_task(replace(crashing, coordinators))
        with pytest.raises(trypact.BranchRefused):
            async with client.transaction("purchase", xid=xid, requires=[]) as tx:
                await take(Move(7))
                await tx.try_("account.ship", Move(5), kind="saga")
                await tx.try_("account.take", Move(TOTAL + 1), id="too-much")
        await replacing
        outcome = await client.wait(xid)

    assert outcome.cancelled
    assert outcome.refused_branch_id == "too-much"
    assert account.balance() == (TOTAL, 0, 0)
    undone = [(one, what) for one in ("Take/take", "ship") for what in ("cancel", "try")]
    assert account.effects_of(xid) == undone


async def replace(crashing: ServerProcess, coordinators: Coordinators) -> None:
    """Wait until a coordinator was killed, and start the next one on its journal."""
    assert await asyncio.to_thread(crashing.wait) == KILLED, "the failpoint was not hit"
    await coordinators.start()
