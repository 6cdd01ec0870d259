"""The working tree finishes the orders that `execute(commit=session)` of 0.5 has left open."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy.orm import Session

from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import ServerProcess, free_address, start_coordinator
from tests.support.servers.sql import execute
from tests.support.waiting import wait_until
from tests.system.upgrade import orders
from tests.system.upgrade.last_release import environment_of
from tests.system.upgrade.orders import DATABASES, INSERT_ORDER, ORDERS, Order, Services, Stage

pytestmark = pytest.mark.processes

STORED = [order for order in ORDERS if order.stage in (Stage.SETTLED, Stage.COMMITTED)]
NOT_STORED = [order for order in ORDERS if order not in STORED]


class Installation:
    """The journal and the databases, which outlive the upgrade."""

    def __init__(self, folder: Path, urls: list[str]) -> None:
        self._journal = f"sqlite:///{folder}/journal.db"
        self._address = free_address()
        self._urls = urls
        self._shops = dict(zip(DATABASES, urls, strict=True))
        self._bank = self._shops.pop("bank")
        execute(self._bank, "CREATE TABLE entries (xid TEXT, branch TEXT, operation TEXT)")
        for url in self._shops.values():
            # Without a unique key, which would prevent a second order by itself.
            execute(url, "CREATE TABLE orders (id SERIAL, xid TEXT)")

    @asynccontextmanager
    async def upgraded(self, release: Path, timeout_s: int) -> AsyncIterator[Services]:
        """Kill the release during its orders. Yield the new services, which are not yet served."""
        self._interrupt_orders(release, timeout_s)
        with ExitStack() as stack:
            self._start_coordinator(stack, ROOT)
            async with trypact.Client(self._address) as client:
                for order in ORDERS:
                    decision = (await client.decision(order.key)).decision
                    assert decision == ("confirm" if order.stage is Stage.SETTLED else "undecided")
            async with Services(self._address, self._urls, timeout_s) as services:
                yield services

    def _interrupt_orders(self, release: Path, timeout_s: int) -> None:
        with ExitStack() as stack:
            coordinator = self._start_coordinator(stack, release)
            command = [sys.executable, orders.__file__, self._address, str(timeout_s), *self._urls]
            services = ServerProcess(command, environment_of(release))
            stack.callback(services.kill)
            services.wait_for("all orders are interrupted")
            coordinator.kill()
            services.signal(signal.SIGUSR1)
            wait_until(lambda: len(self._orders()) == len(STORED))

    def _start_coordinator(self, stack: ExitStack, tree: Path) -> ServerProcess:
        coordinator, _ = start_coordinator(self._journal, self._address, environment_of(tree))
        stack.callback(coordinator.kill)
        return coordinator

    def _orders(self) -> list[tuple[str, str]]:
        return sorted(
            (database, xid)
            for database, url in self._shops.items()
            for (xid,) in execute(url, "SELECT xid FROM orders")
        )

    def check_rows(self, paid: dict[Order, str], cancelled: list[Order]) -> None:
        """Compare all rows, given the xids of the paid orders and the cancelled first attempts."""
        assert self._orders() == sorted((order.database, xid) for order, xid in paid.items())
        endings = dict.fromkeys(paid.values(), "confirm") | {o.key: "cancel" for o in cancelled}
        assert sorted(execute(self._bank, "SELECT * FROM entries")) == sorted(
            (xid, branch, operation)
            for xid, ending in endings.items()
            for branch in ("fee", "price")
            for operation in ("try", ending)
        )

    async def repeat_orders(self, services: Services) -> None:
        """Send each order twice with the new interface, and check its value."""
        for order in ORDERS * 2:
            outcome = await asyncio.to_thread(services.execute, order, key=order.key, store=store)
            if order in STORED:
                with pytest.raises(trypact.errors.AlreadyConfirmed, match="read your rows"):
                    _ = outcome.value
            else:
                select = f"SELECT id FROM orders WHERE xid = '{outcome.xid}'"
                assert execute(self._shops[order.database], select) == [(outcome.value,)]


def store(tx: trypact.Outcome[Any], session: Session) -> int:
    return int(session.execute(INSERT_ORDER, {"xid": tx.xid}).scalar_one())


@pytest.fixture
def installation(postgres_server: PostgresServer, tmp_path: Path) -> Iterator[Installation]:
    urls = [postgres_server.create_database() for _ in DATABASES]
    yield Installation(tmp_path, urls)
    for url in urls:
        postgres_server.drop_database(url)


async def test_repeated_request_finishes_an_open_order_of_the_release(
    release: Path, installation: Installation
) -> None:
    async with installation.upgraded(release, timeout_s=600) as services:
        # The order services are not served, so that no call of a pivot precedes the repetition.
        await services.serve("bank")
        with pytest.raises(TypeError, match="unexpected keyword argument 'commit'"):
            await asyncio.to_thread(services.commit_session, NOT_STORED[0])

        await installation.repeat_orders(services)

        installation.check_rows({order: order.key for order in ORDERS}, cancelled=[])


@pytest.mark.soak
@pytest.mark.timeout(300)
async def test_coordinator_finishes_an_open_order_of_the_release_by_its_rows(
    release: Path, installation: Installation
) -> None:
    """It is slow, because an order in its Tries waits a third of its timeout for the initiator."""
    async with installation.upgraded(release, timeout_s=90) as services:
        await services.serve("bank", "shop", "mall")
        for order in ORDERS:
            await asyncio.to_thread(services.clients[order.service].wait, order.key)
        paid = {order: order.key for order in STORED}
        installation.check_rows(paid, cancelled=NOT_STORED)

        await installation.repeat_orders(services)

        paid |= {order: f"{order.key}~2" for order in NOT_STORED}
        installation.check_rows(paid, cancelled=NOT_STORED)
