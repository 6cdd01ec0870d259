"""Several coordinators on one journal, each with its own proxies to the database."""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Mapping, Sequence

from tests.support.servers.process import (
    OutputNotFound,
    ServerProcess,
    free_address,
    start_coordinator,
)
from tests.support.servers.proxy import Proxy
from tests.system.cluster.database import Database, wait_for_no_rows

ARGUMENTS = ("--lease", "2s")
# A start fails while the database is not available.
_START_SECONDS_MAX = 60.0
_TAKEOVER_SECONDS_MAX = 30.0
_OUTPUT_MAX = 6_000
# The shards of one coordinator, and all shards without one.
_NOT_TAKEN_OVER = """
SELECT shards.id FROM shards LEFT JOIN coordinators ON epoch = holder
WHERE epoch IS NULL OR address = '{address}'
"""


class Coordinator:
    """One coordinator, which is always started at the same address.

    Args:
        database: contains the journal.
        proxies: the coordinator's connection to each of the database's `ports`.
        node: the index of the server that is first in its URL.
        environment: variables of the process.
    """

    def __init__(
        self,
        database: Database,
        proxies: Sequence[Proxy],
        node: int,
        environment: Mapping[str, str],
    ) -> None:
        self._database = database
        self.proxies = proxies
        self.node = node
        self._environment = environment
        self.address = free_address()
        self.process: ServerProcess | None = None
        self._processes: list[ServerProcess] = []

    @property
    def output(self) -> str:
        """The output of all its processes so far."""
        return "".join(process.output for process in self._processes)

    def follow_database(self) -> None:
        """Lead new connections to the servers that accept writes now."""
        for proxy, port in zip(self.proxies, self._database.ports, strict=True):
            proxy.target = port

    async def start(self) -> None:
        """Start the coordinator, and retry while the database is not available."""
        deadline = time.monotonic() + _START_SECONDS_MAX
        ports = [proxy.port for proxy in self.proxies]
        journal = self._database.url_with(ports[self.node :] + ports[: self.node])
        while self.process is None:
            self.follow_database()
            try:
                self.process, _ = await asyncio.to_thread(
                    start_coordinator, journal, self.address, self._environment, ARGUMENTS
                )
            except OutputNotFound:
                if time.monotonic() > deadline:
                    raise
        self._processes.append(self.process)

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
        """Raise AssertionError if the process has stopped, or has reported lost history."""
        process = self.process
        assert process is not None
        assert not process.has_ended, f"{self.address} has stopped"
        assert "lost history" not in self.output, f"{self.address} has reported lost history"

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
        query = _NOT_TAKEN_OVER.format(address=self.address)
        journal = self._database.url
        return await asyncio.to_thread(wait_for_no_rows, journal, query, _TAKEOVER_SECONDS_MAX)


@contextlib.asynccontextmanager
async def coordinators_of(
    database: Database, count: int, environment: Mapping[str, str]
) -> AsyncIterator[Sequence[Coordinator]]:
    """Yield coordinators of one journal, not started yet, and kill them at the end.

    An exception of the block gets notes with the last output of each coordinator.
    """
    async with contextlib.AsyncExitStack() as stack:
        coordinators = []
        for index in range(count):
            proxies = [await stack.enter_async_context(Proxy(port)) for port in database.ports]
            coordinators.append(Coordinator(database, proxies, index % len(proxies), environment))
            stack.push_async_callback(coordinators[-1].kill)
        try:
            yield coordinators
        except Exception as error:
            for coordinator in coordinators:
                error.add_note(f"{coordinator.address}:\n{coordinator.output[-_OUTPUT_MAX:]}")
            raise
