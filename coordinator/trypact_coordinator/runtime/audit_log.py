"""Writes the entries of the audit log that belong to no other write of the journal."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import structlog
from msgspec.structs import replace
from trypact.protocol.text import shorten

from trypact_coordinator.audit import (
    REFUSED,
    AuditEntry,
    AuditProblem,
    AuditQuery,
    AuditRow,
    AuditVerifier,
)
from trypact_coordinator.core.errors import CallerError, JournalError
from trypact_coordinator.ports import AuditStorage

log = structlog.get_logger(__name__)

# The denied calls of a token in this time share an entry.
DENIED_INTERVAL_SECONDS = 60.0
# The rows that are verified at a time, which takes the event loop a few milliseconds.
_PAGE_SIZE = 500
_LAST_CHAIN = (1 << 63) - 1


class _DeniedCalls:
    """The denied calls of one token since its last entry."""

    def __init__(self, timer: asyncio.TimerHandle) -> None:
        self.timer = timer
        self.count = 0
        self.last: AuditEntry | None = None


class AuditLog:
    """Writes single entries, and combines those of denied calls.

    Args:
        storage: the journal's audit log.
    """

    def __init__(self, storage: AuditStorage) -> None:
        self._storage = storage
        # Token id -> its denied calls; "" for callers without a valid token.
        self._denied: dict[str, _DeniedCalls] = {}
        self._writing: set[asyncio.Task[None]] = set()

    async def write(self, entry: AuditEntry) -> None:
        """Write an entry durably. Raises JournalError."""
        await self._storage.write(entry)

    async def verify(self, head: str) -> tuple[AuditVerifier, AuditProblem | None]:
        """Check the hashes of all rows; return the verifier and the first problem.

        Args:
            head: the hash of a row that must exist, or "".
        """
        verifier = AuditVerifier(head)
        position = (_LAST_CHAIN, 0)
        while rows := await self._storage.rows_before(position, _PAGE_SIZE):
            for row in rows:
                verifier.add(row)
            position = (rows[-1].chain, rows[-1].number)
        return verifier, verifier.finish(await self._storage.last_deleted())

    async def find(
        self, query: AuditQuery, before: tuple[int, int, int], limit: int
    ) -> Sequence[AuditRow]:
        """Return a page of a search, newest first, after a cursor: (at, chain, number)."""
        return await self._storage.find(query, before, limit)

    @asynccontextmanager
    async def refusals(self, entry: AuditEntry | None) -> AsyncIterator[None]:
        """Write an entry if the block raises CallerError.

        Args:
            entry: describes the command; None for those of the coordinator itself.
        """
        try:
            yield
        except CallerError as error:
            if entry is not None:
                detail = shorten("; ".join(filter(None, (entry.detail, str(error)))))
                await self._write_or_log(replace(entry, result=REFUSED, detail=detail))
            raise

    def on_denied(self, entry: AuditEntry) -> None:
        """Write an entry for a denied call, at most once a minute for each token."""
        denied = self._denied.get(entry.token_id)
        if denied is None:
            self._start_interval(entry.token_id)
            self._write_soon(entry)
        else:
            denied.count += 1
            denied.last = entry

    async def close(self) -> None:
        """Write the denied calls that have no entry yet."""
        for denied in self._denied.values():
            denied.timer.cancel()
            self._write_count(denied)
        self._denied.clear()
        await asyncio.gather(*self._writing)

    def _start_interval(self, token_id: str) -> None:
        loop = asyncio.get_running_loop()
        timer = loop.call_later(DENIED_INTERVAL_SECONDS, self._end_interval, token_id)
        self._denied[token_id] = _DeniedCalls(timer)

    def _end_interval(self, token_id: str) -> None:
        denied = self._denied.pop(token_id)
        if denied.count:
            self._start_interval(token_id)
            self._write_count(denied)

    def _write_count(self, denied: _DeniedCalls) -> None:
        if denied.last is not None:
            detail = f"{denied.last.detail} (calls since the last entry: {denied.count})"
            self._write_soon(replace(denied.last, detail=detail))

    def _write_soon(self, entry: AuditEntry) -> None:
        task = asyncio.get_running_loop().create_task(self._write_or_log(entry))
        self._writing.add(task)
        task.add_done_callback(self._writing.discard)

    async def _write_or_log(self, entry: AuditEntry) -> None:
        try:
            await self.write(entry)
        except JournalError as error:
            log.warning("audit entry not written", target=entry.target, error=str(error))
