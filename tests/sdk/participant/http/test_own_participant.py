"""Order services that wait for their own participant, under real web servers."""

import asyncio
import json
import os
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import aiohttp
import psycopg
import pytest
from trypact.fence import PsycopgFence

from tests.sdk.participant.http.calls import new_xid
from tests.support import cli
from tests.support.language_services import SECRET
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import (
    MINIMAL_ENVIRONMENT,
    ServerProcess,
    free_address,
    start_coordinator,
)
from tests.support.waiting import until

pytestmark = [pytest.mark.soak, pytest.mark.processes]

IMPORT = "from tests.sdk.participant.http.order_services import *\n"
FLASK = "app = flask_shop()"
DJANGO = "from django.core.{0} import get_{0}_application as get\ndjango_shop()\napp = get()"
FASTAPI = "app = FastApiShop().application()"
ACTIONS = "--action charge:tcc --action book:saga --action note:message --call-timeout book:200ms"
# More than the 15 connections of SQLAlchemy and the 40 threads of FastAPI.
BURST = 50
CONFIRMED = ["confirm", "try"]


class Site:
    """A coordinator and a database for all services."""

    def __init__(self, database_url: str, stack: ExitStack) -> None:
        self.database_url = database_url
        PsycopgFence(lambda: psycopg.connect(database_url)).create_tables()
        with psycopg.connect(database_url) as connection:
            connection.execute("CREATE TABLE effects (xid text, operation text)")
        process, self.coordinator = start_coordinator("memory:")
        stack.callback(process.kill)

    def effects(self, xids: list[str]) -> list[list[str]]:
        with psycopg.connect(self.database_url) as connection:
            rows = connection.execute("SELECT xid, operation FROM effects ORDER BY 2").fetchall()
        operations = defaultdict(list)
        for xid, operation in rows:
            operations[xid].append(operation)
        return [operations[xid] for xid in xids]

    async def until_effects(self, xids: list[str], expected: list[str]) -> None:
        await until(lambda: self.effects(xids) == [expected] * len(xids), period_s=0.05)

    async def states(self, name: str) -> list[str]:
        result = await cli.run("participant", "list", "-o", "json", server=self.coordinator)
        found = [each for each in json.loads(result.out) if each["name"] == name]
        return [instance["state"] for each in found for instance in each["instances"]]

    async def until_live(self, name: str) -> None:
        async def is_live() -> bool:
            return "LIVE" in await self.states(name)

        await until(is_live, period_s=0.1)


class Shop:
    """The module `shop` of one service, and its web server."""

    def __init__(self, site: Site, name: str, folder: Path, stack: ExitStack) -> None:
        self.name = name
        self.address = free_address()
        self._site = site
        self._folder = folder
        self._stack = stack

    async def _serve(self, code: str, *command: str) -> ServerProcess:
        """Start the web server, and register its fixed URL when it responds."""
        (self._folder / "shop.py").write_text(IMPORT + code)
        variables = {
            "NAME": self.name,
            "TRYPACT_SIGNING_SECRET": SECRET,
            "COORDINATOR": self._site.coordinator,
            "DATABASE_URL": self._site.database_url,
            "PYTHONPATH": f"{MINIMAL_ENVIRONMENT['PYTHONPATH']}:{ROOT}",
            "HOME": str(self._folder),
        }
        process = ServerProcess([sys.executable, "-m", *command], variables, self._folder)
        self._stack.callback(_kill_with_workers, process)
        await until(self._responds, period_s=0.1)
        (secret := self._folder / "secret").write_text(SECRET)
        options = f"--url http://{self.address}/trypact --secret-file {secret} {ACTIONS}".split()
        added = await cli.run(
            "participant", "add", self.name, *options, server=self._site.coordinator
        )
        assert added.code == 0, added.err
        return process

    async def _responds(self) -> bool:
        with suppress(aiohttp.ClientConnectionError):
            async with aiohttp.request("GET", f"http://{self.address}/trypact"):
                return True
        return False

    async def gunicorn(self, code: str, *options: str) -> ServerProcess:
        return await self._serve(code, "gunicorn", "--bind", self.address, *options, "shop:app")

    async def uvicorn(self, code: str) -> ServerProcess:
        port = self.address.partition(":")[2]
        return await self._serve(code, "uvicorn", "--port", port, "--no-access-log", "shop:app")

    async def order(self, view: str, orders: int = 1) -> dict[str, str]:
        """Send concurrent orders, and return the response for each xid."""

        async def send(xid: str) -> str:
            async with http.post(f"http://{self.address}/{view}/{xid}") as response:
                return await response.text()

        xids = [new_xid() for _ in range(orders)]
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
            return dict(zip(xids, await asyncio.gather(*map(send, xids)), strict=True))

    async def expect_confirmed(self, view: str, orders: int, effects: list[str]) -> None:
        answers = await self.order(view, orders)
        assert Counter(answers.values()) == {"confirmed": orders}, view
        await self._site.until_effects(list(answers), effects)


def _kill_with_workers(process: ServerProcess) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.fixture(scope="module")
def site(postgres_server: PostgresServer, processes: None) -> Iterator[Site]:
    url = postgres_server.create_database()
    with ExitStack() as stack:
        stack.callback(postgres_server.drop_database, url)
        yield Site(url, stack)


@pytest.fixture
async def shop(site: Site, tmp_path: Path) -> AsyncIterator[Shop]:
    with ExitStack() as stack:
        yield Shop(site, f"fees_{new_xid()}", tmp_path, stack)


async def start_fastapi(site: Site, shop: Shop) -> ServerProcess:
    server = await shop.uvicorn(FASTAPI)
    for name in ("grpc", "async", "psycopg"):
        await site.until_live(name)
    return server


async def expect_bursts_without_waits_confirmed(shop: Shop) -> None:
    await shop.expect_confirmed("message", 10, ["deliver"])
    await shop.expect_confirmed("begun", 10, CONFIRMED)


async def expect_clean_stop(server: ServerProcess) -> None:
    await asyncio.to_thread(server.stop)
    for problem in ("warning from the coordinator", "has not reached", "Traceback"):
        assert problem not in server.output


async def test_flask_route_serves_a_waiting_view_after_the_fork_of_gunicorn(shop: Shop) -> None:
    server = await shop.gunicorn(FLASK, "--workers", "2", "--preload")

    for view in ("sync", "async"):
        await shop.expect_confirmed(view, 1, CONFIRMED)
    await expect_bursts_without_waits_confirmed(shop)

    await expect_clean_stop(server)


@pytest.mark.real_time
async def test_django_view_gets_the_cause_when_it_waits_on_the_last_worker(shop: Shop) -> None:
    server = await shop.gunicorn(DJANGO.format("wsgi"))
    await expect_bursts_without_waits_confirmed(shop)

    (answer,) = (await shop.order("brief")).values()

    assert "no free worker" in answer
    await expect_clean_stop(server)


async def test_django_under_uvicorn_serves_a_burst_of_views_that_hold_connections(
    shop: Shop,
) -> None:
    await shop.uvicorn(DJANGO.format("asgi"))

    for view in ("sync", "async"):
        await shop.expect_confirmed(view, 500, CONFIRMED)


async def test_fastapi_serves_a_burst_of_requests_that_hold_connections(
    site: Site, shop: Shop
) -> None:
    server = await start_fastapi(site, shop)

    for view in ("sync", "async", "grpc", "async_session", "psycopg"):
        await shop.expect_confirmed(view, BURST, CONFIRMED)

    await expect_clean_stop(server)


async def test_fastapi_confirms_500_orders_beside_slow_queries_and_a_long_lock(
    site: Site, shop: Shop
) -> None:
    server = await start_fastapi(site, shop)
    has_ended = False

    async def run_slow_queries() -> None:
        while not has_ended:
            assert [*(await shop.order("report/slow")).values()] == ["read"]

    with psycopg.connect(site.database_url) as locking:
        locking.execute("CREATE TABLE reports ()")
        locking.commit()
        locking.execute("LOCK TABLE reports")
        reports = asyncio.gather(shop.order("report/locked"), run_slow_queries())
        waiters = "SELECT 1 FROM pg_locks WHERE relation = 'reports'::regclass AND NOT granted"
        await until(lambda: locking.execute(waiters).rowcount == 3, period_s=0.05)

        for view in ("session", "async_session", "psycopg"):
            await shop.expect_confirmed(view, 500, CONFIRMED)

    has_ended = True
    await reports
    await expect_clean_stop(server)
