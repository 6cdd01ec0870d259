"""Looks up which xids exist in the journal.

Retries of existing transactions must never be rejected, so each rejection needs a lookup. Lookups
are batched, because under overload there are thousands per second. One query runs at a time.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from trypact_coordinator.core.errors import CoordinatorError, JournalError, ShuttingDown
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Journal

log = Logger(__name__)

# A rejection can wait this long for others, so that overload causes few queries.
BATCH_DELAY = 0.02
# No lookup is added to a batch of this size. A single larger lookup is not split.
XIDS_IN_QUERY_MAX = 1024

# The existing xids, or the error of the query.
LookupResult = frozenset[str] | CoordinatorError
LookupCallback = Callable[[LookupResult], None]


class XidLookup:
    """Batches lookups into queries.

    Args:
        journal: must be open before the first lookup.
        delay_s: how long the first lookup of a batch waits for others.
    """

    def __init__(self, journal: Journal, delay_s: float = BATCH_DELAY) -> None:
        self._delay_s = delay_s
        self._journal = journal
        self._loop = asyncio.get_running_loop()
        self._queue: deque[tuple[Sequence[str], LookupCallback]] = deque()
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    def submit(self, xids: Sequence[str], callback: LookupCallback) -> None:
        """Call `callback` in a later turn of the event loop with the existing xids or an error.

        The set may contain xids of other lookups.
        """
        if self._closed:
            self._loop.call_soon(callback, ShuttingDown())
            return
        self._queue.append((xids, callback))
        if self._task is None:
            self._task = self._loop.create_task(self._query_batches())

    async def exists(self, xid: str) -> bool:
        """Return whether the journal has an xid. Raises JournalError or ShuttingDown."""
        result: asyncio.Future[LookupResult] = self._loop.create_future()
        self.submit((xid,), lambda found: None if result.done() else result.set_result(found))
        if isinstance(found := await result, CoordinatorError):
            raise found
        return xid in found

    async def close(self) -> None:
        """Fail queued and later lookups with ShuttingDown."""
        self._closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        while self._queue:
            _notify(self._queue.popleft()[1], ShuttingDown())

    async def _query_batches(self) -> None:
        try:
            while self._queue:
                await asyncio.sleep(self._delay_s)
                lookups, xids = self._next_batch()
                try:
                    result = await self._query(xids)
                except asyncio.CancelledError:
                    self._queue.extendleft(reversed(lookups))
                    raise
                for _, callback in lookups:
                    _notify(callback, result)
        finally:
            # The next lookup starts another task.
            self._task = None

    async def _query(self, xids: list[str]) -> LookupResult:
        try:
            return await self._journal.existing_xids(xids)
        except JournalError as error:
            return error
        except Exception as error:  # a bug, which must not leave the callers without a result
            log.exception("xid lookup failed", xids=len(xids))
            return JournalError(f"{type(error).__name__}: {error}")

    def _next_batch(self) -> tuple[list[tuple[Sequence[str], LookupCallback]], list[str]]:
        lookups: list[tuple[Sequence[str], LookupCallback]] = []
        xids: list[str] = []
        while self._queue and len(xids) < XIDS_IN_QUERY_MAX:
            lookups.append(self._queue.popleft())
            # Databases reject a NUL character, and no valid xid contains one.
            xids += [xid for xid in lookups[-1][0] if "\0" not in xid]
        return lookups, xids


def _notify(callback: LookupCallback, result: LookupResult) -> None:
    try:
        callback(result)
    except Exception:  # a bug in one callback must not affect the others
        log.exception("callback of an xid lookup failed")
