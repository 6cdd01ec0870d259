"""The working tree takes over a journal of 0.5, with its open orders, timers, outcomes and tokens.

The orders are those that `execute(commit=session)` has left open.
"""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trypact
from aiohttp import web
from sqlalchemy.orm import Session

from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import (
    BIN,
    OutputNotFound,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.servers.sql import execute
from tests.support.waiting import until, wait_until
from tests.system.upgrade import killed_migration, orders
from tests.system.upgrade.last_release import environment_of
from tests.system.upgrade.orders import DATABASES, INSERT_ORDER, ORDERS, Order, Services, Stage

pytestmark = pytest.mark.processes

STORED = [order for order in ORDERS if order.stage in (Stage.SETTLED, Stage.COMMITTED)]
NOT_STORED = [order for order in ORDERS if order not in STORED]
TOKEN = "a-token-that-only-the-release-has-stored"
END_SESSIONS = """
SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()
"""
COUNT_CLOSED = "SELECT count(*) FROM transactions WHERE due_at IS NULL"


def run_command(tree: Path, line: str, exit_code: int = 0) -> str:
    """Run the command `trypact` of a tree, and return its output."""
    variables = {**environment_of(tree), "TRYPACT_TOKEN": TOKEN}
    process = ServerProcess([BIN / "trypact", *line.split()], variables)
    assert process.wait() == exit_code, process.output
    return process.output


def check_start_fails(tree: Path, journal: str, error: str) -> None:
    with pytest.raises(OutputNotFound, match=error):
        start_coordinator(journal, environment=environment_of(tree))[0].kill()


class Installation:
    """The journal and the databases, which outlive the upgrade."""

    def __init__(self, folder: Path, journal: str, urls: list[str]) -> None:
        self._journal = journal
        self._token_file = folder / "token"
        self._token_file.write_text(TOKEN)
        self._mail_port = free_port()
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
        self._migrate(release)
        with ExitStack() as stack:
            self._start_coordinator(stack, ROOT)
            with pytest.MonkeyPatch.context() as variables:
                variables.delenv("TRYPACT_TOKEN")
                async with trypact.Client(self._address) as stranger:
                    with pytest.raises(trypact.errors.Unauthenticated):
                        await stranger.decision("any")
            async with trypact.Client(self._address) as client:
                for order in ORDERS:
                    decision = (await client.decision(order.key)).decision
                    assert decision == ("confirm" if order.stage is Stage.SETTLED else "undecided")
            listed = run_command(ROOT, f"participant ping bank --server {self._address}", 1)
            assert "lapsed" in listed
            async with Services(self._address, self._urls, timeout_s) as services:
                yield services

    def _interrupt_orders(self, release: Path, timeout_s: int) -> None:
        with ExitStack() as stack:
            coordinator = self._start_coordinator(
                stack, release, f"--admin-token-file={self._token_file}"
            )
            mail = (
                f"--url http://127.0.0.1:{self._mail_port} --action remind:message --header key:7"
            )
            run_command(release, f"participant add mail {mail} --server {self._address}")
            command = [sys.executable, orders.__file__, self._address, str(timeout_s), *self._urls]
            services = ServerProcess(command, {**environment_of(release), "TRYPACT_TOKEN": TOKEN})
            stack.callback(services.kill)
            services.wait_for("all orders are interrupted")
            wait_until(lambda: execute(self._journal, COUNT_CLOSED) == [(2,)])
            coordinator.kill()
            services.signal(signal.SIGUSR1)
            wait_until(lambda: len(self._orders()) == len(STORED))
        # Only the outcomes of the settled orders remain.
        pruning = f"journal prune --older-than 1ms --journal {self._journal}"
        assert "2 transactions deleted" in run_command(release, pruning)

    def _migrate(self, release: Path) -> None:
        """Migrate the journal at the second attempt. Neither version uses that of the other."""
        journal = self._journal
        stored = sorted(execute(journal, "SELECT kind, content FROM objects"))
        killed = ServerProcess([sys.executable, killed_migration.__file__, journal])
        assert killed.wait() == -signal.SIGKILL, killed.output
        assert sorted(execute(journal, "SELECT kind, content FROM objects")) == stored
        check_start_fails(ROOT, journal, "trypact journal migrate --journal")
        if journal.startswith("mysql"):
            # Only this database cannot roll the change of a table back.
            check_start_fails(release, journal, "is_confirmed")

        assert "from version 1 to" in run_command(ROOT, f"journal migrate --journal {journal}")

        check_start_fails(release, journal, "written by a newer trypact")
        run_command(ROOT, f"journal verify --journal {journal}")

    def _start_coordinator(self, stack: ExitStack, tree: Path, *arguments: str) -> ServerProcess:
        variables = {**environment_of(tree), "TRYPACT_BACKOFF_CAP": "1s"}
        coordinator, _ = start_coordinator(self._journal, self._address, variables, arguments)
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

    @asynccontextmanager
    async def serving_mail(self) -> AsyncIterator[set[tuple[str, str | None]]]:
        """Serve the fixed URL; yield the xid and the secret header of the calls so far."""
        received: set[tuple[str, str | None]] = set()

        async def respond(request: web.BaseRequest) -> web.Response:
            received.add(((await request.json())["xid"], request.headers.get("key")))
            return web.json_response({"ok": None})

        runner = web.ServerRunner(web.Server(respond, access_log=None))
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", self._mail_port).start()
            yield received
        finally:
            await runner.cleanup()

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


@pytest.fixture(params=["sqlite", "postgres", "mysql", "mariadb"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
def installation(
    journal: str, postgres_server: PostgresServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Installation]:
    monkeypatch.setenv("TRYPACT_TOKEN", TOKEN)
    urls = [postgres_server.create_database() for _ in DATABASES]
    yield Installation(tmp_path, journal, urls)
    for url in urls:
        postgres_server.drop_database(url)


@pytest.mark.timeout(300)
async def test_journal_of_0_5_survives_a_killed_migration(
    release_0_5: Path, installation: Installation
) -> None:
    async with (
        installation.upgraded(release_0_5, timeout_s=600) as services,
        installation.serving_mail() as reminders,
    ):
        # The order services are not served, so that no call of a pivot precedes the repetition.
        await services.serve("bank")
        with pytest.raises(TypeError, match="unexpected keyword argument 'commit'"):
            await asyncio.to_thread(services.commit_session, NOT_STORED[0])

        await installation.repeat_orders(services)

        installation.check_rows({order: order.key for order in ORDERS}, cancelled=[])
        await until(lambda: reminders)
        assert reminders == {("due-reminder", "7")}
        cancel_delivery = services.clients["shop"].cancel_delivery
        assert await asyncio.to_thread(cancel_delivery, "late-reminder", "remind")


@pytest.mark.soak
def test_migration_excludes_a_running_or_frozen_coordinator(
    release_0_5: Path, journal: str
) -> None:
    migrate = f"journal migrate --journal {journal}"
    coordinator, _ = start_coordinator(journal, environment=environment_of(release_0_5))
    with ExitStack() as stack:
        stack.callback(coordinator.kill)
        assert "JOURNAL_LOCKED" in run_command(ROOT, migrate, exit_code=1)

        coordinator.signal(signal.SIGSTOP)
        if journal.startswith("sqlite"):
            assert "JOURNAL_LOCKED" in run_command(ROOT, migrate, exit_code=1)
            return
        if journal.startswith("postgres"):
            # The server does so when the coordinator's machine is frozen or unreachable.
            execute(journal, END_SESSIONS)
        run_command(ROOT, migrate)
        coordinator.signal(signal.SIGCONT)

        assert coordinator.wait() != 0


@pytest.mark.soak
@pytest.mark.parametrize("journal", ["sqlite"], indirect=True)
@pytest.mark.timeout(300)
async def test_coordinator_finishes_an_open_order_of_0_5_by_its_rows(
    release_0_5: Path, installation: Installation
) -> None:
    """It is slow, because an order in its Tries waits a third of its timeout for the initiator."""
    async with installation.upgraded(release_0_5, timeout_s=90) as services:
        await services.serve("bank", "shop", "mall")
        for order in ORDERS:
            await asyncio.to_thread(services.clients[order.service].wait, order.key)
        paid = {order: order.key for order in STORED}
        installation.check_rows(paid, cancelled=NOT_STORED)

        await installation.repeat_orders(services)

        paid |= {order: f"{order.key}~2" for order in NOT_STORED}
        installation.check_rows(paid, cancelled=NOT_STORED)
