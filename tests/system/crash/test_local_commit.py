"""The initiator, the coordinator or both are killed (SIGKILL) during `execute(store=...)`."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trypact
from sqlalchemy import create_engine, text
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.support.repository import ROOT
from tests.support.servers.process import ServerProcess
from tests.support.world import Bank
from tests.system.crash import committing_initiator
from tests.system.crash.coordinators import Coordinators

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("journal", ["sqlite"], indirect=True)]
# With this timeout, the coordinator waits for a report for longer than any test runs.
LONG_TIMEOUT_S = 3_600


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

    async def place(self, key: str) -> str:
        arguments = (self.engine, self.address, key, LONG_TIMEOUT_S)
        return await asyncio.to_thread(committing_initiator.place, *arguments)

    async def place_and_die(self, key: str, timeout: int, killed: str) -> None:
        arguments = (self.url, self.address, key, str(timeout), killed)
        command = [sys.executable, "-m", committing_initiator.__name__, *arguments]
        process = ServerProcess(command, folder=ROOT)
        assert await asyncio.to_thread(process.wait) == -signal.SIGKILL, process.output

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


async def test_repeated_request_finishes_the_order_after_a_kill_of_both(
    services: Services, coordinators: Coordinators
) -> None:
    await coordinators.start()
    await services.serve()
    await services.place_and_die("early", LONG_TIMEOUT_S, "before the commit")
    await services.place_and_die("late", LONG_TIMEOUT_S, "after the commit")
    await coordinators.kill_all()
    await coordinators.start()

    assert [await services.place(key) for key in ("early", "late")] == ["early", "late"]
    assert services.orders_and_payments() == (2, 2)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("killed", "kills_both", "expected"),
    [
        ("before the commit", False, (0, 0)),
        ("before the commit", True, (0, 0)),
        ("after the commit", False, (1, 1)),
        ("after the commit", True, (1, 1)),
        # A planted bug, for which the comparison must show an unpaid order.
        ("after a write beside the fence", False, (1, 0)),
    ],
)
async def test_payment_follows_the_commit_of_a_killed_initiator(
    services: Services,
    coordinators: Coordinators,
    killed: str,
    kills_both: bool,
    expected: tuple[int, int],
) -> None:
    await coordinators.start()
    await services.serve()
    await services.place_and_die("x", 10, killed)
    if kills_both:
        await coordinators.kill_all()
        await coordinators.start()

    assert (await services.client.wait("x")).settled
    assert services.orders_and_payments() == expected


@pytest.mark.soak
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
