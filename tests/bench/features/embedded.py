"""A shop with a payment and an event, whose web workers each have an embedded coordinator."""

import asyncio
import contextlib
import json
import os
import time
from pathlib import Path
from unittest.mock import patch

from sqlalchemy import make_url

from tests.bench.features.site import server_ms
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import Cost
from tests.sdk.embedded.deployment import DJANGO, FASTAPI, FLASK, START_S_MAX, Deployment
from tests.sdk.embedded.shop import Books
from tests.support.django_stock import database_settings
from tests.support.routines import Session
from tests.support.waiting import until

SETUPS = (("Flask", 1), ("Flask", 4), ("Flask", 16), ("Django", 4), ("FastAPI", 4))
_COMMANDS = {
    "Flask": f"{FLASK} --preload --threads 8",
    "Django": f"{DJANGO} --preload --threads 8",
    "FastAPI": FASTAPI,
}
_CLIENTS = 8


class Shop:
    """Starts a web server on PostgreSQL, and warms its workers up."""

    def __init__(
        self, processes: Processes, stack: contextlib.ExitStack, framework: str, workers: int
    ) -> None:
        folder = stack.enter_context(temporary_folder())
        stack.enter_context(patch.dict(os.environ, XDG_RUNTIME_DIR=folder))
        journal, *urls = (stack.enter_context(processes.journal("postgresql")) for _ in range(3))
        books = stack.enter_context(contextlib.closing(Books(*urls)))
        self._database = stack.enter_context(contextlib.closing(Session(urls[0], autocommit=True)))
        self._shop = shop = Deployment(books, journal, Path(folder))
        stack.callback(lambda: list(map(shop.kill, shop.processes)))
        self._orders = 0

        async def has_all_workers() -> bool:
            return await shop.coordinators() == workers

        async def start() -> int:
            # By default, Django would open a connection for each local transaction.
            django = database_settings(make_url(books.url)) | {"CONN_MAX_AGE": 600}
            command = f"{_COMMANDS[framework]} --workers {workers}"
            server = await shop.start(command, DATABASE=json.dumps(django))
            await until(has_all_workers, seconds_max=START_S_MAX, period_s=0.5)
            await self._buy(10 + 4 * workers)
            return server.pid

        self._pids = asyncio.run(start()), processes.postgres.pid

    def turn(self, size: int) -> Cost:
        """Measure the web server and the database, without the buyers."""
        before, began = self._cpu_ms(), time.perf_counter()
        asyncio.run(self._buy(size))
        return Cost((self._cpu_ms() - before) / size, size / (time.perf_counter() - began))

    def _cpu_ms(self) -> float:
        return sum(map(server_ms, self._pids))

    async def _buy(self, count: int) -> None:
        """Place orders, and wait until the event of each has sent its mail."""
        numbers = iter(range(self._orders, self._orders + count))
        self._orders += count

        async def buyer() -> None:
            for number in numbers:
                assert await self._shop.click("buy", f"order-{number}") == "paid"

        await asyncio.gather(*(buyer() for _ in range(_CLIENTS)))
        mails = "SELECT count(*) FROM log WHERE account = 'mail'"
        await until(lambda: self._database.execute(mails)[0][0] == self._orders, period_s=0.05)
