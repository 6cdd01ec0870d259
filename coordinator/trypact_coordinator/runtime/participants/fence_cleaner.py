"""Deletes the old fence rows of participants with a URL, through their route; see decision 0039.

The rules are those of `trypact.fence.cleanup`, which a participant over gRPC runs itself. The
progress is stored after each page, so that a restart neither repeats nor postpones a run.
"""

from collections.abc import Callable

import structlog
from msgspec.structs import replace
from trypact.protocol.limits import INSPECTED_BRANCHES_MAX, ORPHANED_XIDS_MAX

from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.core.transaction import Decision, Failure, FenceStatus, Kind
from trypact_coordinator.ports import (
    Cleanup,
    CleanupProgress,
    Clock,
    DecisionStatus,
    FencePage,
    FenceQuery,
    FenceRow,
    Journal,
    Transport,
)
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.settings import RuntimeSettings

log = structlog.get_logger(__name__)

_INTERVAL_US = 3600 * SECOND
# A short retention shortens the interval, so that the fence stays small.
_RUNS_IN_RETENTION = 24
# The pause after a failure, and after a registration, when the service lacks its secret.
_RETRY_US = 300 * SECOND
_WARNING_INTERVAL_US = 24 * 3600 * SECOND
_TIMEOUT_MS = 15_000
_ENDED = (FenceStatus.REFUSED, FenceStatus.CONFIRMED, FenceStatus.CANCELLED)
_RESERVED = (FenceStatus.TRY_PENDING, FenceStatus.TRIED)


class _RequestFailed(Exception):
    """The participant has not answered with a page of expired rows."""


class FenceCleaner:
    """Cleans the fences on the first coordinator, and reports the progress on all.

    Args:
        journal: has the transactions and the progress.
        transport: sends the requests. They bypass the dispatcher and its circuit breakers.
        registry: has the URLs.
        clock: the journal's time.
        settings: the retention, and the length of a round.
        position: see `Membership.position`. Two coordinators that clean at once only repeat work.
    """

    def __init__(
        self,
        journal: Journal,
        transport: Transport,
        registry: Registry,
        clock: Clock,
        settings: RuntimeSettings,
        position: Callable[[], tuple[int, int]],
    ) -> None:
        self._journal = journal
        self._transport = transport
        self._registry = registry
        self._clock = clock
        self._settings = settings
        self._position = position

    async def clean(self) -> None:
        """Run one round, in which the fences that are due take turns. Raises JournalError."""
        objects, urls, now = self._journal.objects, self._registry.urls(), self._clock.now
        if not urls:
            return
        fences = {each.participant: each for each in await objects.all(CleanupProgress)}
        if self._position()[0] == 0:
            for name in sorted(fences.keys() - urls.keys()):
                await objects.delete(fences.pop(name))
            for name in sorted(urls.keys() - fences.keys()):
                fences[name] = CleanupProgress(name, now() + _RETRY_US, completed_at=now())
                await objects.save(fences[name])
            stop_at = now() + self._settings.clean_fences_every_ms * MILLISECOND
            while (due := min(fences.values(), key=lambda f: f.due_at)).due_at <= now() < stop_at:
                try:
                    fences[due.participant] = await self._clean_page(due)
                except _RequestFailed as error:
                    fences[due.participant] = self._postpone(due, str(error))
                await objects.save(fences[due.participant])
        for progress in fences.values():
            self._registry.on_cleanup(progress)

    def _postpone(self, progress: CleanupProgress, why: str) -> CleanupProgress:
        now = self._clock.now()
        if now >= progress.warned_at + _WARNING_INTERVAL_US:
            log.warning("fence cleanup failed", participant=progress.participant, error=why)
            progress = replace(progress, warned_at=now)
        return replace(progress, due_at=now + _RETRY_US)

    async def _clean_page(self, progress: CleanupProgress) -> CleanupProgress:
        name, cleanup = progress.participant, Cleanup(self._settings.fence_retention_ms)
        listing = FenceQuery(name, cursor=progress.cursor, cleanup=cleanup)
        page = await self._request(listing)
        retention_us = page.now - page.expired_until
        # A participant's clock that is ahead must not shorten the retention.
        before = min(page.now, self._clock.now()) - retention_us
        removable, suspects = await self._classify(name, page.rows, before)
        if suspects:
            # A Confirm or Cancel may have arrived between reading the row and reading the status.
            suspects.intersection_update((await self._request(listing)).rows)
        for first in range(0, len(removable), INSPECTED_BRANCHES_MAX):
            part = tuple(removable[first : first + INSPECTED_BRANCHES_MAX])
            deletion = replace(cleanup, before=before, rows=part)
            await self._request(FenceQuery(name, cleanup=deletion))
        xids = sorted({*progress.found[0], *(row.xid for row in suspects)})
        found = tuple(xids[:ORPHANED_XIDS_MAX]), progress.found[1] + len(xids[ORPHANED_XIDS_MAX:])
        now = self._clock.now()
        if page.next_cursor:
            return replace(progress, due_at=now, cursor=page.next_cursor, found=found)
        pause_us = min(_INTERVAL_US, max(retention_us // _RUNS_IN_RETENTION, SECOND))
        return CleanupProgress(name, now + pause_us, completed_at=now, orphaned=found)

    async def _classify(
        self, name: str, rows: tuple[FenceRow, ...], before: int
    ) -> tuple[list[FenceRow], set[FenceRow]]:
        """Return the removable rows, and the reservations that get no further call."""
        xids = sorted({row.xid for row in rows})
        decisions = await self._journal.decisions(xids) if xids else {}
        removable: list[FenceRow] = []
        abandoned: list[FenceRow] = []
        for row in rows:
            stored = decisions.get(row.xid)
            if stored is None or name not in stored.participants:
                abandoned.append(row)
            # Reconciliation relies on the rows of every transaction that began after the cutoff.
            elif stored.status.settled and stored.created_at <= before:
                (removable if _is_removable(row, stored.status) else abandoned).append(row)
        return removable, {row for row in abandoned if row.status in _RESERVED}

    async def _request(self, query: FenceQuery) -> FencePage:
        endpoint = self._registry.url_endpoint(query.participant)
        if endpoint is None:
            raise _RequestFailed("the URL is not reachable")
        page = await self._transport.inspect(query, endpoint, _TIMEOUT_MS)
        if not isinstance(page, Unknown):
            return page
        if page.failure is not Failure.NO_HANDLER:
            raise _RequestFailed(page.error)
        # A service without Inspect has no fence of trypact.
        return FencePage((), self._clock.now())


def _is_removable(row: FenceRow, settled: DecisionStatus) -> bool:
    if row.status is FenceStatus.DELIVERED:
        return settled.closed
    if row.status is FenceStatus.TRIED:
        # Saga steps receive no Confirm.
        return row.kind is Kind.SAGA and settled.decision is Decision.CONFIRM
    return row.status in _ENDED
