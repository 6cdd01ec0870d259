"""Deletes the fence rows for which no further call can arrive.

A transaction can be stuck for a month, so the age of a row alone proves nothing. The participant
lists its expired rows, and the durable state of each transaction decides which of them it deletes.
The progress is stored after each page, so that a restart neither repeats nor postpones a run.

A cleaner in each participant would need the coordinator's address, a token and a copy of these
rules in each language:

* Only flushed records count. If a crash of the database lost a visible record, the coordinator
  would send Confirm again, which a fence without the row refuses.
* A row stays if the journal lacks its transaction, because the journal may have lost history.
* A row expires only after the `not_after` of its Try, and after the five minutes in which a signed
  call can be replayed. That covers calls which are delayed in the network.

The pages follow the primary key, because an index on the age would slow down each call to speed up
a background task. The coordinators need no lock, because a repeated deletion has no effect.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Protocol

from msgspec.structs import replace
from trypact._shared.protocol.limits import (
    INSPECTED_BRANCHES_MAX,
    INSPECTED_ROWS_MAX,
    ORPHANED_XIDS_MAX,
)

from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.core.transaction import Decision, Failure, FenceStatus, Kind, fence_of
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import (
    CleanupProgress,
    Clock,
    Deletion,
    ExpiredPage,
    ExpiredQuery,
    ExpiredRow,
    FenceRequest,
    Journal,
    StoredDecision,
)
from trypact_coordinator.runtime.participants.fence_scan import Scanned, scan
from trypact_coordinator.runtime.participants.registered_participant import CleanupReport
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.settings import RuntimeSettings

log = Logger(__name__)

_INTERVAL_US = 3600 * SECOND
# A short retention shortens the interval, so that the fence stays small.
_RUNS_IN_RETENTION = 24
# The pause after a failure, and after a registration, when a service with a URL lacks its secret.
_RETRY_US = 300 * SECOND
_WARNING_INTERVAL_US = 24 * 3600 * SECOND
_TIMEOUT_MS = 15_000
# Most of the time of a page passes at its participant.
_FENCES_AT_ONCE = 4
_ENDED = (FenceStatus.REFUSED, FenceStatus.CONFIRMED, FenceStatus.CANCELLED)
_RESERVED = (FenceStatus.TRY_PENDING, FenceStatus.TRIED)


class SendRequest(Protocol):
    """Sends a request to an instance of its participant."""

    async def __call__[AnswerT](
        self, request: FenceRequest[AnswerT], timeout_ms: int, /
    ) -> AnswerT | Unknown:
        """Return the answer."""


class _RequestFailed(Exception):
    """The participant has not listed or deleted its expired rows."""


class FenceCleaner:
    """Cleans this coordinator's part of the fences, and reports the progress of all.

    Args:
        journal: has the transactions and the progress.
        send: reaches the fences.
        registry: has the participants.
        clock: the journal's time.
        settings: the retention, and the length of a round.
        position: see `Membership.position`. Two coordinators that clean a fence only repeat work.
    """

    def __init__(
        self,
        journal: Journal,
        send: SendRequest,
        registry: Registry,
        clock: Clock,
        settings: RuntimeSettings,
        position: Callable[[], tuple[int, int]],
    ) -> None:
        self._journal = journal
        self._send = send
        self._registry = registry
        self._clock = clock
        self._settings = settings
        self._position = position
        self._retry_us = min(_RETRY_US, _interval_us(settings.fence_retention_ms * MILLISECOND))

    async def clean(self) -> None:
        """Run one round, in which the fences that are due take turns. Raises JournalError."""
        objects, now = self._journal.objects, self._clock.now
        if not (participants := dict(self._registry.participants())):
            return
        fences = {each.participant: each for each in await objects.all(CleanupProgress)}
        for name in sorted(fences.keys() - participants.keys()):
            await objects.delete(fences.pop(name))
        index, count = self._position()
        # The run of a participant without instances continues when it is back.
        own = [
            name for name in sorted(participants) if participants[name].instances.expected(now())
        ]
        own = own[index::count]
        for name in own:
            if name not in fences:
                fences[name] = CleanupProgress(name, now() + self._retry_us, completed_at=now())
                await objects.save(fences[name])
        stop_at = now() + self._settings.clean_fences_every_ms * MILLISECOND

        async def take_turns() -> None:
            while own:
                name = min(own, key=lambda each: fences[each].due_at)
                if not fences[name].due_at <= now() < stop_at:
                    break
                own.remove(name)
                has_url = participants[name].catalog.has_url
                fences[name] = await self._advance(fences[name], has_url=has_url)
                await objects.save(fences[name])
                own.append(name)

        turns = (take_turns() for _ in range(_FENCES_AT_ONCE))
        for error in filter(None, await asyncio.gather(*turns, return_exceptions=True)):
            raise error
        for name, progress in fences.items():
            report = _report(progress, now())
            if report.orphaned and not participants[name].cleanup_report.orphaned:
                log.warning(
                    "a participant has orphaned reservations",
                    participant=name,
                    remedy=f"see `trypact participant orphans {name}`",
                )
            participants[name].on_cleanup(report)

    async def _advance(self, progress: CleanupProgress, *, has_url: bool) -> CleanupProgress:
        """Clean the next page. A database that fails is left out until the next run."""
        name = progress.participant
        listing = ExpiredQuery(name, self._settings.fence_retention_ms, progress.cursor)
        scanned: Scanned[ExpiredQuery, ExpiredPage] = await scan(self._list, listing)
        listing, page, next_cursor = scanned
        pause_us = self._retry_us
        try:
            page = _required(page)
            rows_max = INSPECTED_BRANCHES_MAX if has_url else INSPECTED_ROWS_MAX
            suspects = await clean_page(
                self._send, self._journal.decisions, listing, page, self._clock.now(), rows_max
            )
        except _RequestFailed as error:
            progress = self._warn(progress, fence_of(name, listing.database), str(error))
            if not listing.database:
                return replace(progress, due_at=self._clock.now() + pause_us)
            progress = replace(progress, is_incomplete=True)
        else:
            xids = sorted({*progress.found[0], *(row.xid for row in suspects)})
            more = progress.found[1] + len(xids[ORPHANED_XIDS_MAX:])
            progress = replace(progress, found=(tuple(xids[:ORPHANED_XIDS_MAX]), more))
            pause_us = _interval_us(page.now - page.expired_until)
        now = self._clock.now()
        if next_cursor:
            return replace(progress, due_at=now, cursor=next_cursor)
        ended = CleanupProgress(name, now + pause_us, completed_at=now, orphaned=progress.found)
        ended = replace(ended, unknown_fields=progress.unknown_fields)
        if progress.is_incomplete:
            return replace(ended, completed_at=progress.completed_at, warned_at=progress.warned_at)
        return ended

    def _warn(self, progress: CleanupProgress, fence: str, why: str) -> CleanupProgress:
        now = self._clock.now()
        if now < progress.warned_at + _WARNING_INTERVAL_US:
            return progress
        log.warning("fence cleanup failed", participant=fence, error=why)
        return replace(progress, warned_at=now)

    async def _list(self, query: ExpiredQuery) -> ExpiredPage | Unknown:
        page = await self._send(query, _TIMEOUT_MS)
        declines_cleanup = isinstance(page, Unknown) and page.failure is Failure.NO_HANDLER
        return ExpiredPage((), self._clock.now()) if declines_cleanup else page


async def clean_page(
    send: SendRequest,
    decisions: Callable[[Sequence[str]], Awaitable[Mapping[str, StoredDecision]]],
    listing: ExpiredQuery,
    page: ExpiredPage,
    now: int,
    rows_max: int,
) -> set[ExpiredRow]:
    """Delete the removable rows of a page, `rows_max` at a time; return its orphaned reservations.

    A reservation is orphaned if its transaction is unknown or settled, because no Confirm or Cancel
    will arrive. This follows the restore of a backup, or the skip of a branch by an operator.
    """
    if not page.rows:
        return set()
    # A participant's clock that is ahead must not shorten the retention.
    before = page.expired_until - max(page.now - now, 0)
    transactions = await decisions(sorted({row.xid for row in page.rows}))
    removable: list[ExpiredRow] = []
    abandoned: list[ExpiredRow] = []
    for row in page.rows:
        stored = transactions.get(row.xid)
        if stored is None or listing.participant not in stored.participants:
            abandoned.append(row)
        # Reconciliation relies on the rows of every transaction that began after the cutoff.
        elif stored.status.settled and stored.created_at <= before:
            (removable if _is_removable(row, stored, before) else abandoned).append(row)
    if suspects := {row for row in abandoned if row.status in _RESERVED}:
        # A Confirm or Cancel may have arrived between reading the row and reading the status.
        again = await send(listing, _TIMEOUT_MS)
        suspects.intersection_update(_required(again).rows)
    for first in range(0, len(removable), rows_max):
        part = tuple(removable[first : first + rows_max])
        deletion = Deletion(
            listing.participant, listing.retention_ms, part, before, database=listing.database
        )
        _required(await send(deletion, _TIMEOUT_MS))
    return suspects


def _interval_us(retention_us: int) -> int:
    return min(_INTERVAL_US, max(retention_us // _RUNS_IN_RETENTION, SECOND))


def _report(progress: CleanupProgress, now: int) -> CleanupReport:
    xids, more = progress.orphaned
    lag_ms = max(0, now - progress.completed_at) // MILLISECOND
    return CleanupReport(xids, len(xids) + more, lag_ms)


def _required[AnswerT](answer: AnswerT | Unknown) -> AnswerT:
    if isinstance(answer, Unknown):
        raise _RequestFailed(answer.error)
    return answer


def _is_removable(row: ExpiredRow, settled: StoredDecision, before: int) -> bool:
    if row.status is FenceStatus.DELIVERED:
        # A delivery may have waited for days, and the journal cannot tell which call has committed.
        # Reconciliation therefore relies on this row if the transaction closed after the cutoff.
        return settled.status.closed and settled.last_event_at <= before
    if row.status is FenceStatus.TRIED:
        # Saga steps receive no Confirm.
        return row.kind is Kind.SAGA and settled.status.decision is Decision.CONFIRM
    return row.status in _ENDED
