"""The initiator or the coordinator is killed (SIGKILL) during `execute(commit=...)`."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import trypact
from sqlalchemy import create_engine, text
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess, start_coordinator
from tests.support.world import Bank
from tests.system.crash import committing_initiator
from tests.system.crash.coordinators import Coordinators
from tests.system.upgrade.last_release import environment_of

pytestmark = [pytest.mark.soak, pytest.mark.parametrize("journal", ["sqlite"], indirect=True)]


class Services:
    """The bank, and an instance of the order service that survives."""

    def __init__(self, url: str, folder: Path, address: str, stack: AsyncExitStack) -> None:
        self.url = url.replace("postgresql:", "postgresql+psycopg:")
        self.address = address
        self.stack = stack
        self.engine = create_engine(self.url)
        self.bank = Bank(sqlite_engine(folder / "bank.db"))
        stack.callback(self.engine.dispose)
        stack.callback(self.bank.engine.dispose)
        fence = SqlAlchemyFence(self.engine)
        fence.create_tables()
        with self.engine.begin() as connection:
            connection.execute(text("CREATE TABLE orders (xid TEXT)"))
        self.shop = trypact.Participant("shop", fence=fence)
        self.client = trypact.Client(address, participant=self.shop, request_timeout=60)
        stack.push_async_exit(self.client)

    async def serve(self) -> None:
        for each in (self.shop, self.bank.participant):
            server = await self.stack.enter_async_context(each.serve(coordinator=self.address))
            await server.wait_registered()

    async def place(self, xid: str) -> None:
        await asyncio.to_thread(committing_initiator.place, self.engine, self.address, xid)

    def orders_and_payments(self) -> tuple[int, float]:
        with self.engine.connect() as connection:
            orders = connection.execute(text("SELECT count(*) FROM orders")).scalar_one()
        free, frozen = self.bank.account
        assert not frozen
        return orders, (100 - free) / 10


@pytest.fixture
async def services(
    postgres_url: str, tmp_path: Path, coordinators: Coordinators
) -> AsyncIterator[Services]:
    async with AsyncExitStack() as stack:
        yield Services(postgres_url, tmp_path, coordinators.address, stack)


async def test_payment_follows_the_commit_of_a_killed_initiator(
    services: Services, coordinators: Coordinators
) -> None:
    await coordinators.start()
    await services.serve()
    for xid, killed_at, expected in (
        ("early", "before_commit", (0, 0)),
        ("late", "after_commit", (1, 1)),
        # This initiator writes no fence row, so the comparison must show an unpaid order.
        ("planted-bug", "after_commit", (2, 1)),
    ):
        arguments = (committing_initiator.__name__, services.url, services.address, xid, killed_at)
        process = ServerProcess([sys.executable, "-m", *arguments], folder=ROOT)
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL, process.output
        await services.client.wait(xid)
        with suppress(trypact.errors.TransactionCancelled):
            await services.place(xid)

        assert services.orders_and_payments() == expected


async def test_order_commits_once_when_the_coordinator_is_killed(
    services: Services, coordinators: Coordinators
) -> None:
    process = await coordinators.start("before-pivot")
    await services.serve()
    placing = asyncio.create_task(services.place("x"))
    for failpoint in ("after-pivot", "before-decision", ""):
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL
        process = await coordinators.start(failpoint)
    await placing

    assert services.orders_and_payments() == (1, 1)


async def test_released_coordinator_rejects_a_local_commit(
    services: Services, release: Path
) -> None:
    process, _ = await asyncio.to_thread(
        start_coordinator, "memory:", services.address, environment_of(release)
    )
    services.stack.callback(process.kill)
    await services.serve()

    with pytest.raises(trypact.errors.InvalidRequest, match="too old"):
        await services.place("x")

    assert (await services.client.decision("x")).decision == "unknown"
    assert services.orders_and_payments() == (0, 0)
