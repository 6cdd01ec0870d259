"""Several coordinators on one journal, each with its own proxy to the database."""

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import AsyncIterator, Mapping, Sequence

import psycopg

from tests.cluster.database import ReplicatedDatabase
from tests.servers.process import (
    OutputNotFound,
    ServerProcess,
    free_address,
    start_coordinator,
)
from tests.servers.proxy import Proxy

ARGUMENTS = ("--lease", "2s")
# A start fails while the database is not available.
_START_SECONDS_MAX = 60.0
_TAKEOVER_SECONDS_MAX = 30.0
_POLL_SECONDS = 0.02
# The shards of one coordinator, and all shards without one.
_NOT_TAKEN_OVER = """
SELECT count(*) FROM shards LEFT JOIN coordinators ON epoch = holder
WHERE epoch IS NULL OR address = %s
"""


class Coordinator:
    """One coordinator, which is always started at the same address.

    Args:
        database: contains the journal.
        proxy: the coordinator's connection to the database.
        environment: variables of the process.
    """

    def __init__(
        self, database: ReplicatedDatabase, proxy: Proxy, environment: Mapping[str, str]
    ) -> None:
        self._database = database
        self.proxy = proxy
        self._environment = environment
        self.address = free_address()
        self.process: ServerProcess | None = None

    async def start(self) -> None:
        """Start the coordinator, and repeat that while the database is not available."""
        deadline = time.monotonic() + _START_SECONDS_MAX
        while self.process is None:
            self.proxy.target = self._database.primary.port
            journal = self.proxy.url(self._database.url)
            try:
                self.process, _ = await asyncio.to_thread(
                    start_coordinator, journal, self.address, self._environment, ARGUMENTS
                )
            except OutputNotFound:
                if time.monotonic() > deadline:
                    raise

    async def restart_with(self, environment: Mapping[str, str]) -> None:
        """Stop the process, and start it with other variables."""
        await self.stop()
        self._environment = environment
        await self.start()

    async def restart_after_end(self) -> None:
        """Wait until the process stops, and start it again."""
        assert self.process is not None
        await asyncio.to_thread(self.process.wait)
        self.process = None
        await self.start()

    def require_running(self) -> None:
        """Raise AssertionError if the process has stopped."""
        process = self.process
        assert process is not None
        assert not process.has_ended, f"{self.address} has stopped:\n{process.output[-2000:]}"

    async def kill(self) -> None:
        """Kill the process with SIGKILL."""
        process, self.process = self.process, None
        if process is not None:
            await asyncio.to_thread(process.kill)

    async def stop(self) -> None:
        """Stop the process with SIGTERM."""
        process, self.process = self.process, None
        if process is not None:
            await asyncio.to_thread(process.stop)

    def signal(self, sent: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self.process is not None
        self.process.signal(sent)

    async def taken_over(self) -> float:
        """Wait until other coordinators have taken over all shards; return the seconds."""
        return await asyncio.to_thread(self._wait_until_taken_over)

    def _wait_until_taken_over(self) -> float:
        started, rest = time.monotonic(), threading.Event()
        with psycopg.connect(self._database.url, autocommit=True) as connection:
            while True:
                row = connection.execute(_NOT_TAKEN_OVER, [self.address]).fetchone()
                waited = time.monotonic() - started
                if row == (0,):
                    return waited
                assert waited < _TAKEOVER_SECONDS_MAX, f"{self.address} still holds {row} shards"
                rest.wait(_POLL_SECONDS)


@contextlib.asynccontextmanager
async def coordinators_of(
    database: ReplicatedDatabase, count: int, environment: Mapping[str, str]
) -> AsyncIterator[Sequence[Coordinator]]:
    """Yield coordinators of one journal, not started yet, and kill them at the end."""
    async with contextlib.AsyncExitStack() as stack:
        coordinators = []
        for _ in range(count):
            proxy = await stack.enter_async_context(Proxy(database.primary.port))
            coordinators.append(Coordinator(database, proxy, environment))
            stack.push_async_callback(coordinators[-1].kill)
        yield coordinators
