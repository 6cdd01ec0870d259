"""Caches the number of open transactions, which is counted in the journal."""

import asyncio
import time

from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Backlog
from trypact_coordinator.runtime.coordinator import Coordinator

# Minimum time between two counts of the backlog.
_BACKLOG_INTERVAL_MIN_S = 2.0
# Counting takes at most this share of the time, so a slow count increases the interval.
_BACKLOG_TIME_SHARE_MAX = 0.05
# A reader waits this long for the journal, then continues without the backlog.
BACKLOG_TIMEOUT_S = 3.0

_log = Logger(__name__)


class BacklogCache:
    """Caches the number of open transactions, which is counted in the journal.

    Args:
        coordinator: owner of the journal.
        timeout_s: how long `latest` waits for the journal.
    """

    def __init__(self, coordinator: Coordinator, timeout_s: float = BACKLOG_TIMEOUT_S) -> None:
        self._coordinator = coordinator
        self._timeout_s = timeout_s
        self._counting: asyncio.Task[Backlog | None] | None = None
        self._count_again_at = 0.0
        # Whether the last count failed. Only the first of several failures is logged.
        self._failing = False

    async def latest(self) -> Backlog | None:
        """Return the backlog, or None if the journal fails or does not respond in time."""
        counting = self._counting
        if counting is None or (counting.done() and time.monotonic() >= self._count_again_at):
            counting = self._counting = asyncio.create_task(self._count(), name="backlog")
        done, _ = await asyncio.wait({counting}, timeout=self._timeout_s)
        return counting.result() if done else None

    async def close(self) -> None:
        """Cancel a count in progress."""
        if self._counting is not None:
            self._counting.cancel()
            await asyncio.gather(self._counting, return_exceptions=True)

    async def _count(self) -> Backlog | None:
        started = time.monotonic()
        try:
            backlog = await self._coordinator.operators.backlog()
        except JournalError as error:
            if not self._failing:
                _log.warning("cannot count open transactions", error=str(error))
            self._failing = True
            return None
        else:
            self._failing = False
            return backlog
        finally:
            duration = time.monotonic() - started
            interval = max(_BACKLOG_INTERVAL_MIN_S, duration / _BACKLOG_TIME_SHARE_MAX)
            self._count_again_at = time.monotonic() + interval
