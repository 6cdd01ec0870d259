"""Web servers of the shop behind a load balancer, and buyers that repeat their requests."""

import asyncio
import json
import os
import shlex
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import aiohttp
from sqlalchemy import make_url

from tests.sdk.embedded.shop import Books
from tests.support import cli
from tests.support.django_stock import database_settings
from tests.support.repository import ROOT
from tests.support.servers.process import (
    MINIMAL_ENVIRONMENT,
    ServerProcess,
    free_address,
    free_port,
)
from tests.support.waiting import until

APPLICATIONS = "tests.sdk.embedded.applications"
UVICORN = "uvicorn --port {port} --no-access-log --timeout-worker-healthcheck 120 --factory"
GUNICORN = "gunicorn --bind 127.0.0.1:{port} --timeout 120 -c python:trypact.contrib.gunicorn"
FASTAPI = f"{UVICORN} {APPLICATIONS}:fastapi_app"
FLASK = f"{GUNICORN} {APPLICATIONS}:flask_app()"
DJANGO = f"{GUNICORN} django.core.wsgi:get_wsgi_application()"
# Several workers that start together on a busy machine need longer than a single process.
START_S_MAX = 90


class Deployment:
    """One installation of the shop.

    Attributes:
        statuses: the number of responses with each status; 0 counts the requests without one.
    """

    def __init__(self, books: Books, journal: str, folder: Path) -> None:
        self.books = books
        self.journal = journal
        self.address = free_address()
        self.statuses: Counter[int] = Counter()
        self.processes: list[ServerProcess] = []
        self._folder = folder
        self._balanced: dict[ServerProcess, int] = {}
        self._turns = count()
        self._orders = count()

    @property
    def output(self) -> str:
        return "".join(each.output for each in self.processes)

    def run(self, command: str, **variables: str) -> ServerProcess:
        """Start a Python module with the application's environment."""
        environment = {
            "TRYPACT_SERVER": self.address,
            "XDG_RUNTIME_DIR": os.environ["XDG_RUNTIME_DIR"],
            "JOURNAL_URL": self.journal,
            "RELEASE": "1",
            "PROVIDER_URL": self.books.provider_url,
            "DATABASE_URL": self.books.url,
            "DATABASE": json.dumps(database_settings(make_url(self.books.url))),
            "DJANGO_SETTINGS_MODULE": APPLICATIONS,
            "PYTHONPATH": f"{MINIMAL_ENVIRONMENT['PYTHONPATH']}:{ROOT}",
            "HOME": str(self._folder),
        }
        arguments = [sys.executable, "-m", *shlex.split(command)]
        self.processes.append(ServerProcess(arguments, environment | variables, self._folder))
        return self.processes[-1]

    async def start(self, command: str, **variables: str) -> ServerProcess:
        """Start a web server, and add it to the load balancer once it has answered."""
        port = free_port()
        server = self.run(command.format(port=port), **variables)

        async def has_answered() -> bool:
            assert not server.has_ended, server.output
            return (await _post(port, "webhook/none"))[0] == 200

        await until(has_answered, seconds_max=START_S_MAX, period_s=0.1)
        self._balanced[server] = port
        return server

    async def stop(self, server: ServerProcess) -> None:
        """Take a server out of the load balancer, and let it finish its requests."""
        del self._balanced[server]
        await asyncio.to_thread(server.stop)

    def kill(self, server: ServerProcess) -> None:
        """Kill a server together with its workers."""
        self._balanced.pop(server, None)
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()

    async def click(self, verb: str, xid: str) -> str:
        """Repeat a request until it succeeds; return the answer."""
        answers = []

        async def has_succeeded() -> bool:
            ports = list(self._balanced.values())
            if not ports:
                return False
            status, body = await _post(ports[next(self._turns) % len(ports)], f"{verb}/{xid}")
            self.statuses[status] += 1
            answers.append(body)
            return status == 200

        await until(has_succeeded, seconds_max=START_S_MAX, period_s=0.1)
        return answers[-1]

    async def open_page(self) -> str:
        """Place an unpaid order; return its xid."""
        xid = f"page-{next(self._orders)}"
        assert await self.click("open", xid) == "unpaid"
        return xid

    async def pay(self, xid: str) -> None:
        await asyncio.to_thread(self.books.pay, xid)
        await self.click("webhook", xid)

    async def buy(self) -> None:
        """Pay with a saved card, and click twice."""
        xid = f"card-{next(self._orders)}"
        assert await asyncio.gather(self.click("buy", xid), self.click("buy", xid)) == ["paid"] * 2

    @asynccontextmanager
    async def load(self, *, with_pages: bool = True) -> AsyncIterator[None]:
        """Let four buyers order without a pause."""
        is_over = False

        async def order() -> None:
            while not is_over:
                await self.buy()
                if with_pages:
                    await self.pay(await self.open_page())

        async with asyncio.TaskGroup() as buyers:
            for _ in range(4):
                buyers.create_task(order())
            yield
            is_over = True

    async def serve_orders(self, number: int) -> None:
        """Wait until the load has led to further responses."""
        goal = self.statuses[200] + number
        await until(lambda: self.statuses[200] >= goal, seconds_max=START_S_MAX)

    async def coordinators(self) -> int:
        result = await cli.run("cluster", "-o", "json", server=self.address)
        return sum(bool(each["release"]) for each in json.loads(result.out))

    async def audit(self, *, mixes_releases: bool = False) -> None:
        """Check that all orders end with the right stock, money and mail, and without an alarm."""

        def problems() -> list[str]:
            orders = self.books.orders()
            expected = {xid: "cancelled" if "expire" in xid else "paid" for xid in orders}
            wrong = [f"{xid} is {state}" for xid, state in orders.items() if state != expected[xid]]
            return wrong + self.books.differences(mixes_releases=mixes_releases)

        with suppress(TimeoutError):
            await until(lambda: not problems(), seconds_max=START_S_MAX, period_s=0.2)
        assert self.books.orders()
        assert not (found := problems()), found
        assert "has lost history" not in self.output
        assert "Traceback" not in self.output


async def _post(port: int, path: str) -> tuple[int, str]:
    try:
        async with (
            aiohttp.ClientSession() as http,
            http.post(f"http://127.0.0.1:{port}/{path}") as response,
        ):
            return response.status, (await response.text()).strip('"')
    except aiohttp.ClientError:
        return 0, ""
