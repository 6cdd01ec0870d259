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
from trypact_coordinator.core.transaction import Decision, Failure, FenceStatus, Kind, fence_of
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
from trypact_coordinator.runtime.participants.fence_scan import scan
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
        transport: sends the requests. They bypass the dispatcher.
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
                fences[due.participant] = await self._advance(due)
                await objects.save(fences[due.participant])
        for progress in fences.values():
            self._registry.on_cleanup(progress)

    async def _advance(self, progress: CleanupProgress) -> CleanupProgress:
        """Clean the next page. A database that fails is left out until the next run."""
        name, cleanup = progress.participant, Cleanup(self._settings.fence_retention_ms)
        listing = FenceQuery(name, cursor=progress.cursor, cleanup=cleanup)
        listing, page, next_cursor = await scan(self._request, listing)
        pause_us = _RETRY_US
        try:
            page = _required(page)
            suspects = await self._clean_page(listing, cleanup, page)
        except _RequestFailed as error:
            progress = self._warn(progress, fence_of(name, listing.database), str(error))
            if not listing.database:
                return replace(progress, due_at=self._clock.now() + _RETRY_US)
            progress = replace(progress, is_incomplete=True)
        else:
            xids = sorted({*progress.found[0], *(row.xid for row in suspects)})
            more = progress.found[1] + len(xids[ORPHANED_XIDS_MAX:])
            progress = replace(progress, found=(tuple(xids[:ORPHANED_XIDS_MAX]), more))
            if retention_us := page.now - page.expired_until:
                pause_us = min(_INTERVAL_US, max(retention_us // _RUNS_IN_RETENTION, SECOND))
        now = self._clock.now()
        if next_cursor:
            return replace(progress, due_at=now, cursor=next_cursor)
        ended = CleanupProgress(name, now + pause_us, completed_at=now, orphaned=progress.found)
        if progress.is_incomplete:
            return replace(ended, completed_at=progress.completed_at, warned_at=progress.warned_at)
        return ended

    def _warn(self, progress: CleanupProgress, fence: str, why: str) -> CleanupProgress:
        now = self._clock.now()
        if now < progress.warned_at + _WARNING_INTERVAL_US:
            return progress
        log.warning("fence cleanup failed", participant=fence, error=why)
        return replace(progress, warned_at=now)

    async def _clean_page(
        self, listing: FenceQuery, cleanup: Cleanup, page: FencePage
    ) -> set[FenceRow]:
        """Delete the removable rows of a page, and return its orphaned reservations."""
        # A participant's clock that is ahead must not shorten the retention.
        before = page.expired_until - max(page.now - self._clock.now(), 0)
        removable, suspects = await self._classify(listing.participant, page.rows, before)
        if suspects:
            # A Confirm or Cancel may have arrived between reading the row and reading the status.
            suspects.intersection_update(_required(await self._request(listing)).rows)
        for first in range(0, len(removable), INSPECTED_BRANCHES_MAX):
            part = tuple(removable[first : first + INSPECTED_BRANCHES_MAX])
            deletion = replace(cleanup, before=before, rows=part)
            _required(await self._request(replace(listing, cursor="", cleanup=deletion)))
        return suspects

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

    async def _request(self, query: FenceQuery) -> FencePage | Unknown:
        endpoint = self._registry.url_endpoint(query.participant)
        if endpoint is None:
            return Unknown("the URL is not reachable", Failure.UNREACHABLE)
        page = await self._transport.inspect(query, endpoint, _TIMEOUT_MS)
        # A service without Inspect has no fence of trypact.
        has_no_fence = isinstance(page, Unknown) and page.failure is Failure.NO_HANDLER
        return FencePage((), self._clock.now()) if has_no_fence else page


def _required(page: FencePage | Unknown) -> FencePage:
    if isinstance(page, Unknown):
        raise _RequestFailed(page.error)
    return page


def _is_removable(row: FenceRow, settled: DecisionStatus) -> bool:
    if row.status is FenceStatus.DELIVERED:
        return settled.closed
    if row.status is FenceStatus.TRIED:
        # Saga steps receive no Confirm.
        return row.kind is Kind.SAGA and settled.decision is Decision.CONFIRM
    return row.status in _ENDED
