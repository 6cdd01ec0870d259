"""Background task that runs fence cleanup in each participant, hourly by default.

Errors are logged and never stop the participant. The first run starts at a random time within the
first interval, so that instances that start together do not all query the same transactions.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from inspect import iscoroutinefunction

from trypact._database.outage_log import OutageLog
from trypact.client.async_client import Client
from trypact.client.sync_client import SyncClient
from trypact.errors import CoordinatorUnavailable, FenceUnavailable
from trypact.fence.cleanup import CleanupResult, FenceCleaner
from trypact.fence.protocols import CleanableFence
from trypact.participant._coordinator_clock import CoordinatorClock
from trypact.protocol.limits import ORPHANED_XIDS_MAX
from trypact.protocol.text import shorten

logger = logging.getLogger("trypact.participant")

INTERVAL_S = 60 * 60.0
# A short retention shortens the interval, so that the fence stays small.
RUNS_IN_RETENTION = 24
# The pause after a long run is this multiple of its duration, to limit the load on the database.
IDLE_FACTOR = 9.0
# Without this limit, each longer pause would leave more rows for the next run under heavy load.
PAUSE_INTERVALS_MAX = 6
# The pause before a run is repeated because the database or the coordinator was unavailable.
OUTAGE_DELAY_S = 3.0
# The lag of a process whose runs have all failed. Otherwise each deployment would reset the lag of
# a cleanup that never works.
UNKNOWN_LAG_S = 24 * 60 * 60.0


class FenceCleanupTask:
    """Runs a `FenceCleaner` periodically.

    Args:
        name: the participant's name.
        fences: the fences to clean up, by the name of their database.
        coordinator: the address of the coordinator that runs the fence's transactions, or several,
            as for `Client`.
        older_than: see `FenceCleaner`.
        report: receives the time of the event loop from which the lag counts, and the result of
            the last complete run, or None.
        clock: the difference to the coordinator's clock. If this machine's clock is ahead, rows of
            other instances look older than they are.
        sleep: waits for the given number of seconds.
        installation: returns the id of the participant's installation; see `Client`.
    """

    def __init__(
        self,
        name: str,
        fences: Mapping[str, CleanableFence],
        coordinator: str,
        older_than: float,
        report: Callable[[float, CleanupResult | None], None],
        clock: CoordinatorClock,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        installation: Callable[[], str] = str,
    ) -> None:
        self._name = name
        self._fences = fences
        self._coordinator = coordinator
        self._older_than = older_than
        self._report = report
        self._clock = clock
        self._sleep = sleep
        self._installation = installation
        self._outage_log = OutageLog(logger)
        self._has_completed = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the background task."""
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop after the current SQL statement. The fence is not used afterwards."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        self._report(loop.time(), None)
        interval_s = min(INTERVAL_S, self._older_than / RUNS_IN_RETENTION)
        pause_s = interval_s * random.random()  # noqa: S311
        while True:
            await self._sleep(pause_s)
            duration_s = 0.0
            try:
                async with self._open_client() as client:
                    duration_s = await self._clean_up(client, interval_s)
            except Exception:
                # For example, a certificate is unreadable at the moment.
                logger.exception("%s: fence cleanup failed", self._name)
            idle_s = min(IDLE_FACTOR * duration_s, PAUSE_INTERVALS_MAX * interval_s)
            pause_s = max(interval_s * random.uniform(0.5, 1.5), idle_s)  # noqa: S311

    async def _clean_up(self, client: Client | SyncClient, interval_s: float) -> float:
        """Clean each fence; return the seconds of the attempts that have succeeded.

        After an outage, a fence is repeated until the next run of the others is due.
        """
        loop = asyncio.get_running_loop()
        fences, first_at, duration_s = dict(self._fences), math.inf, 0.0
        expected, results = len(fences), list[CleanupResult]()
        while fences and loop.time() < first_at + interval_s:
            for database, fence in list(fences.items()):
                name, started_at = f"{self._name}/{database}".rstrip("/"), loop.time()
                try:
                    results.append(await self._clean_fence(client, fence))
                except (FenceUnavailable, CoordinatorUnavailable) as error:
                    self._outage_log.warn(f"{name}: fence cleanup failed", str(error))
                    continue
                except Exception:
                    logger.exception("%s: fence cleanup failed", name)
                else:
                    self._log(name, results[-1])
                    first_at = min(first_at, started_at)
                    duration_s += loop.time() - started_at
                del fences[database]
            if len(results) == expected:
                self._has_completed = True
                self._report(first_at, _total(results))
            elif not self._has_completed:
                self._report(loop.time() - UNKNOWN_LAG_S, None)
            if fences:
                await self._sleep(OUTAGE_DELAY_S)
        return duration_s

    @contextlib.asynccontextmanager
    async def _open_client(self) -> AsyncIterator[Client | SyncClient]:
        """Open one client for all attempts of a run, because each client logs an outage again."""
        if iscoroutinefunction(next(iter(self._fences.values())).run):
            async with Client(self._coordinator, installation=self._installation()) as client:
                yield client
        else:
            with SyncClient(self._coordinator, installation=self._installation()) as sync_client:
                yield sync_client

    async def _clean_fence(
        self, client: Client | SyncClient, fence: CleanableFence
    ) -> CleanupResult:
        older_than = self._older_than + max(0.0, -self._clock.ahead_us / 1e6)
        if isinstance(client, SyncClient):
            cleaner = FenceCleaner(client, fence, older_than=older_than, participant=self._name)
            return await _run_in_thread(cleaner, client)
        from trypact.fence.asynchronous import AsyncFenceCleaner

        return await AsyncFenceCleaner(
            client, fence, older_than=older_than, participant=self._name
        ).run()

    def _log(self, name: str, result: CleanupResult) -> None:
        if result.removed:
            logger.info("%s: fence cleanup removed %d rows", name, result.removed)
        if result.unknown:
            logger.warning(
                "%s: fence cleanup kept the rows of %d transactions that are unknown to the "
                "coordinator at %s",
                name,
                result.unknown,
                self._coordinator,
            )
        if result.orphaned:
            logger.error(
                "%s: the reservations of %d transactions will get no Confirm or Cancel; they are "
                "settled, or unknown to the coordinator: %s",
                name,
                len(result.orphaned) + result.more_orphaned,
                shorten(", ".join(result.orphaned)),
            )


def _total(results: list[CleanupResult]) -> CleanupResult:
    removed, kept, unknown, orphaned, more = zip(*results, strict=True)
    xids = tuple(xid for each in orphaned for xid in each)
    listed, omitted = xids[:ORPHANED_XIDS_MAX], len(xids[ORPHANED_XIDS_MAX:])
    return CleanupResult(sum(removed), sum(kept), sum(unknown), listed, sum(more) + omitted)


async def _run_in_thread(cleaner: FenceCleaner, client: SyncClient) -> CleanupResult:
    running = asyncio.create_task(asyncio.to_thread(cleaner.run))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        # A thread cannot be cancelled. Closing the client makes its next request fail.
        client.close()
        with contextlib.suppress(Exception):
            await running
        raise
