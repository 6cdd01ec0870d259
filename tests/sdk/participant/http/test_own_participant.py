"""Order services that wait for their own participant, under real web servers.

The services also register themselves with the unchanged code blocks of the guide.
"""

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
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import (
    MINIMAL_ENVIRONMENT,
    ServerProcess,
    free_address,
    start_coordinator,
)
from tests.support.waiting import until

LIFESPAN, HOOKS = (
    block.text
    for block in sections("docs/how-to/frameworks.md")["Participants"]
    if "http_instance" in block.text
)
IMPORT = "from tests.sdk.participant.http.order_services import *\n"
FLASK = "app, fees = flask_shop()"
DJANGO = "from django.core.{0} import get_{0}_application as get\nfees = django_shop()\napp = get()"
FASTAPI = f"shop = FastApiShop()\nfees = shop.fees\n{LIFESPAN}\napp = shop.application(lifespan)"
# More than the 15 connections of SQLAlchemy and the 40 threads of FastAPI.
BURSTS = [50, pytest.param(500, marks=pytest.mark.soak)]

NEEDS_WORKER = "InvalidRequest: {}: a route of this application serves it"
HOLDS_CONNECTION = "InvalidRequest: {}.charge: this process serves it, and this request would hold"
STANDSTILL = "ParticipantUnavailable: {}.charge: this process serves it, and the fence's pool has"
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

    async def until_live(self, name: str, instances: int = 1) -> None:
        async def is_live() -> bool:
            return await self.states(name) == ["LIVE"] * instances

        await until(is_live, period_s=0.1)


class Shop:
    """The module `shop` of one service, and its web server."""

    def __init__(self, site: Site, name: str, folder: Path, stack: ExitStack) -> None:
        self.name = name
        self.address = free_address()
        self._site = site
        self._folder = folder
        self._stack = stack

    def write(self, file: str, code: str) -> None:
        code = code.replace("127.0.0.1:8000", self.address)
        (self._folder / file).write_text(code.replace("127.0.0.1:7000", self._site.coordinator))

    def run(self, *command: str) -> ServerProcess:
        variables = {
            "NAME": self.name,
            "URL": f"http://{self.address}",
            "COORDINATOR": self._site.coordinator,
            "DATABASE_URL": self._site.database_url,
            "PYTHONPATH": f"{MINIMAL_ENVIRONMENT['PYTHONPATH']}:{ROOT}",
            "HOME": str(self._folder),
        }
        process = ServerProcess([sys.executable, "-m", *command], variables, self._folder)
        self._stack.callback(_kill_with_workers, process)
        return process

    def gunicorn(self, code: str, *options: str) -> ServerProcess:
        self.write("shop.py", IMPORT + code)
        self.write("gunicorn.conf.py", HOOKS)
        return self.run("gunicorn", "--bind", self.address, *options, "shop:app")

    def uvicorn(self, code: str) -> ServerProcess:
        self.write("shop.py", IMPORT + code)
        port = self.address.partition(":")[2]
        return self.run("uvicorn", "--port", port, "--no-access-log", "shop:app")

    async def order(self, view: str, orders: int = 1, *, holds: bool = False) -> dict[str, str]:
        """Send concurrent orders, and return the response for each xid."""

        async def send(xid: str) -> str:
            async with http.post(f"http://{self.address}/{view}/{xid}/{holds:d}") as response:
                return await response.text()

        xids = [new_xid() for _ in range(orders)]
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
            return dict(zip(xids, await asyncio.gather(*map(send, xids)), strict=True))

    async def expect_confirmed(self, view: str, orders: int, effects: list[str]) -> None:
        answers = await self.order(view, orders)
        assert Counter(answers.values()) == {"confirmed": orders}, view
        await self._site.until_effects(list(answers), effects)

    async def expect_rejected(self, view: str, start: str, *, holds: bool = False) -> None:
        ((xid, answer),) = (await self.order(view, holds=holds)).items()
        assert answer.startswith(start), (view, answer)
        assert self._site.effects([xid]) == [[]]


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


async def start_django_under_uvicorn(site: Site, shop: Shop) -> None:
    start = f"fees.http_instance('http://{shop.address}/trypact', coordinator=COORDINATOR).start()"
    shop.uvicorn(f"{DJANGO.format('asgi')}\n{start}")
    await site.until_live(shop.name)


async def expect_only_waiting_views_rejected(shop: Shop) -> None:
    for view, verb in {"sync": "charge", "async": "charge", "thread": "book"}.items():
        await shop.expect_rejected(view, NEEDS_WORKER.format(f"{shop.name}.{verb}"))
    await shop.expect_confirmed("message", 10, ["deliver"])
    await shop.expect_confirmed("begun", 10, CONFIRMED)


async def expect_clean_stop(site: Site, shop: Shop, server: ServerProcess) -> None:
    """A killed instance would count as live until its heartbeats are overdue."""
    await asyncio.to_thread(server.stop)
    assert "LIVE" not in await site.states(shop.name)
    for problem in ("warning of the coordinator", "has not reached", "Traceback"):
        assert problem not in server.output


async def test_flask_under_gunicorn_registers_each_worker_and_rejects_a_waiting_view(
    site: Site, shop: Shop
) -> None:
    server = shop.gunicorn(FLASK, "--workers", "2", "--preload")
    await site.until_live(shop.name, instances=2)
    command = shop.run("flask", "--app", "shop", "order")

    await expect_only_waiting_views_rejected(shop)

    server.wait_for("a request was rejected: .* over gRPC in a process of its own")
    assert (await asyncio.to_thread(command.wait), command.output) == (0, "confirmed\n")
    await expect_clean_stop(site, shop, server)


@pytest.mark.soak
async def test_django_async_views_get_the_remedy_when_they_hold_the_pool(
    site: Site, shop: Shop
) -> None:
    await start_django_under_uvicorn(site, shop)

    await expect_standstill_ended(site, shop, "async", shop.name, 100)


async def test_django_under_gunicorn_rejects_a_waiting_view(site: Site, shop: Shop) -> None:
    server = shop.gunicorn(DJANGO.format("wsgi"), "--threads", "4")
    await site.until_live(shop.name)

    await expect_only_waiting_views_rejected(shop)

    await expect_clean_stop(site, shop, server)


@pytest.mark.parametrize("orders", BURSTS)
async def test_django_under_uvicorn_serves_a_burst_unless_a_view_holds_a_connection(
    site: Site, shop: Shop, orders: int
) -> None:
    await start_django_under_uvicorn(site, shop)

    await shop.expect_rejected("sync", HOLDS_CONNECTION.format(shop.name), holds=True)
    for view in ("sync", "async"):
        await shop.expect_confirmed(view, orders, CONFIRMED)


@pytest.mark.parametrize("orders", BURSTS)
async def test_fastapi_registers_and_serves_a_burst_unless_a_request_holds_a_connection(
    site: Site, shop: Shop, orders: int
) -> None:
    server = shop.uvicorn(FASTAPI)
    for name in (shop.name, "grpc", "async", "psycopg"):
        await site.until_live(name)
    views = {"sync": shop.name, "async": shop.name, "grpc": "grpc", "async_session": "async"}

    for view, name in views.items():
        await shop.expect_rejected(view, HOLDS_CONNECTION.format(name), holds=True)
    ((xid, answer),) = (await shop.order("commit")).items()
    assert answer.startswith(HOLDS_CONNECTION.format(shop.name))
    await site.until_effects([xid], ["cancel", "try"])

    for view in (*views, "psycopg"):
        await shop.expect_confirmed(view, orders, CONFIRMED)
    await asyncio.gather(
        expect_standstill_ended(site, shop, "psycopg", "psycopg", orders),
        expect_standstill_ended(site, shop, "hidden", shop.name, orders),
    )
    await expect_clean_stop(site, shop, server)


async def expect_standstill_ended(
    site: Site, shop: Shop, view: str, name: str, orders: int
) -> None:
    """The holders cannot be seen, so the orders that find the pool exhausted get the remedy."""
    answers = await shop.order(view, orders, holds=True)
    confirmed = [xid for xid, answer in answers.items() if answer == "confirmed"]
    others = {answer for answer in answers.values() if answer != "confirmed"}
    assert [answer.startswith(STANDSTILL.format(name)) for answer in others] == [True], others
    await site.until_effects(confirmed, CONFIRMED)
    assert not any("confirm" in each for each in site.effects(list(answers.keys() - confirmed)))
