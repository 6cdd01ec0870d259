"""Runs a service in each language against a provider that rejects excess requests.

The participant of a service has the name of its language. Each handler sends `POST /ENDPOINT/ORDER`
to the provider, where the order is its payload:

* The saga step `pay` and the message `refund` share the limit `psp` of 8 requests a second. A
  refund counts as two requests, `read` and `refund`. A Try is pending after the status 202.
* The saga step `charge` and the message `notify` declare no limit. After a 429, `notify` raises
  `RateLimited`, and all other handlers fail with an error that has this status.
"""

import asyncio
import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import trypact
from aiohttp import web

from tests.sdk.languages import builds, wallet
from tests.support import cli
from tests.support.language_services import install_fence
from tests.support.repository import ROOT
from tests.support.servers.process import (
    MAY_BECOME_STUCK,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.waiting import SECONDS_MAX

LANGUAGES = ("python", "go", "java", "typescript")
DECLARED_PER_SECOND, ALLOWED_PER_SECOND = 8, 10


class Account:
    """The requests of one service to the provider, which counts them in a sliding window.

    Attributes:
        times: the instants of the accepted requests.
        accepted: their number, by endpoint and order.
        rejected: the number of requests that have got a 429.
        unpaid: the orders whose Try gets the status 202.
        unlucky: the orders whose next request gets a 429, whatever the rate.
        is_strict: whether it rejects requests above the rate. A busy machine can delay requests
            so that they arrive together, so a short test checks their times instead.
    """

    def __init__(self, is_strict: bool) -> None:
        self.times: list[float] = []
        self.accepted: Counter[tuple[str, str]] = Counter()
        self.rejected = 0
        self.unpaid: set[str] = set()
        self.unlucky: set[str] = set()
        self.is_strict = is_strict

    def status_of(self, endpoint: str, order: str) -> int:
        now = time.monotonic()
        in_window = sum(at > now - 1 for at in self.times[-ALLOWED_PER_SECOND:])
        if order in self.unlucky or (self.is_strict and in_window == ALLOWED_PER_SECOND):
            self.unlucky.discard(order)
            self.rejected += 1
            return 429
        self.times.append(now)
        self.accepted[endpoint, order] += 1
        return 202 if endpoint == "pay" and order in self.unpaid else 200

    def orders(self, endpoint: str) -> set[str]:
        return {order for each, order in self.accepted if each == endpoint}


class Site(AsyncExitStack):
    """Coordinators with a client for each, the provider, and the services on one database."""

    def __init__(
        self, database_url: str, journal_url: str, *, coordinators: int, is_strict: bool
    ) -> None:
        super().__init__()
        self.accounts = defaultdict[str, Account](lambda: Account(is_strict))
        self.coordinators: dict[int, ServerProcess] = {}
        self.services: dict[str, ServerProcess] = {}
        self.clients: list[trypact.Client] = []
        self._database_url = database_url
        self._journal_url = journal_url
        self._grpc = [free_address() for _ in range(coordinators)]
        self._http = [free_address() for _ in range(coordinators)]
        self._provider_port = free_port()

    async def open(self) -> None:
        install_fence(self._database_url)
        commands = {language: self._command(language) for language in LANGUAGES}
        runner = web.ServerRunner(web.Server(self._respond, access_log=None))
        await runner.setup()
        self.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", self._provider_port).start()
        for number, address in enumerate(self._grpc):
            await self.start_coordinator(number)
            client = trypact.Client(address, request_timeout=SECONDS_MAX)
            self.clients.append(await self.enter_async_context(client))
        await asyncio.gather(*(asyncio.to_thread(self._start, *each) for each in commands.items()))

    async def start_coordinator(self, number: int) -> None:
        arguments = ("--http-listen", self._http[number])
        process, _ = await asyncio.to_thread(
            start_coordinator, self._journal_url, self._grpc[number], MAY_BECOME_STUCK, arguments
        )
        self.coordinators[number] = process
        self.callback(process.kill)

    async def limit_all(self, *arguments: str) -> None:
        """Run `trypact participant limit` for each service."""
        for language in LANGUAGES:
            await self.cli("participant", "limit", language, *arguments)

    async def cli(self, *arguments: str) -> str:
        result = await cli.run(*arguments, server=self._grpc[0])
        assert result.code == 0, result.out + result.err
        return result.out

    async def count_stuck_branches(self) -> float:
        """Return how many branches have become stuck at the running coordinators."""
        pattern = re.compile(r"(?m)^trypact_branches_stuck_total\S* (\S+)")
        async with aiohttp.ClientSession() as session:
            pages = [await (await session.get(f"http://{at}/metrics")).text() for at in self._http]
        return sum(float(count) for page in pages for count in pattern.findall(page))

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        language, endpoint, order = request.path.strip("/").split("/")
        status = self.accounts[language].status_of(endpoint, order)
        return web.Response(status=status, headers={"retry-after": "1"} if status == 429 else {})

    def _command(self, language: str) -> Sequence[str | Path]:
        match language:
            case "python":
                return [sys.executable, "-m", f"{__package__}.rate_limits_service", self._grpc[0]]
            case "java":
                database = wallet.jdbc_url("postgres", self._database_url)
                return wallet.recipes_command(database, "RateLimits")
            case "go":
                return builds.go_rate_limits_command()
        return builds.typescript_rate_limits_command()

    def _start(self, language: str, command: Sequence[str | Path]) -> None:
        variables = {
            "DATABASE_URL": self._database_url,
            "PROVIDER_URL": f"http://127.0.0.1:{self._provider_port}/{language}",
            "TRYPACT_URL": f"http://{self._http[0]}",
        }
        process = self.services[language] = ServerProcess(command, variables, ROOT)
        self.callback(process.kill)
        process.wait_for("the service is ready")
