"""Writes, limits, prunes and verifies the audit log.

One caller must not be able to fill the log, and must not be able to act without an entry either.
So the calls that change or disclose nothing are only counted above a limit, and the other calls are
rejected above a higher limit. Each caller has its own limits.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from msgspec.structs import replace
from trypact._shared.protocol.limits import (
    AUDIT_ADDRESSES_MAX,
    AUDIT_TARGETS_MAX,
    AUDITED_CALLS_MAX,
    AUDITED_CALLS_WITHOUT_EFFECT_MAX,
    REMAINING_COUNT_MAX,
)
from trypact._shared.protocol.text import shorten

from trypact_coordinator.audit import (
    NO_EFFECT,
    PRUNE,
    REFUSED,
    SOCKET,
    AuditEntry,
    AuditHash,
    AuditQuery,
    AuditRow,
    AuditVerifier,
    is_intact,
    previous_in_chain,
    pruned_until,
)
from trypact_coordinator.core.errors import (
    CallerError,
    CoordinatorError,
    JournalError,
    NothingToChange,
    Overloaded,
)
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import AuditStorage, Clock, Pruned

log = Logger(__name__)

# The limits apply to the calls within this time.
INTERVAL_SECONDS = 60.0
# The rows that are verified at a time, which takes the event loop a few milliseconds.
_PAGE_SIZE = 200
_END = ((1 << 63) - 1, 0, 0)
# Another coordinator's clock may be ahead by this time when it prunes.
_CLOCK_SKEW_US = SECOND
# The database's clock can make a row expire at most this much earlier than the machine's clock.
_DATABASE_AHEAD_US_MAX = 3_600 * SECOND

# A token's id and name, or "" and the address of a caller without a token.
_Caller = tuple[str, str]


class _CallsWithoutEffect:
    """The calls of one caller with one result in an interval."""

    def __init__(self) -> None:
        # The calls with an entry, without their time and port.
        self.written: set[AuditEntry] = set()
        self.count = 0
        self.last: AuditEntry | None = None


class _Interval:
    """The calls of all callers in one interval."""

    def __init__(self, timer: asyncio.TimerHandle) -> None:
        self.timer = timer
        self.without_effect: dict[tuple[_Caller, str], _CallsWithoutEffect] = {}
        # By caller and command.
        self.admitted: Counter[tuple[_Caller, str]] = Counter()
        # By caller, command and target.
        self.commands: Counter[tuple[_Caller, str, str]] = Counter()
        self._addresses: set[str] = set()

    def caller_of(self, entry: AuditEntry) -> _Caller:
        """Return the key for the limits. A caller cannot change it, except by its address."""
        if entry.token_id:
            return entry.token_id, entry.actor
        if entry.client == SOCKET:
            return "", SOCKET
        host = entry.peer.rpartition(":")[0]
        if len(self._addresses) < AUDIT_ADDRESSES_MAX:
            self._addresses.add(host)
        return "", host if host in self._addresses else "further addresses"


class AuditLog:
    """The audit log of one coordinator.

    Args:
        storage: the journal's audit log.
        clock: the journal's time.
        retention_ms: how long a row is kept.
        machine_time: the machine's clock, which an administrator of the database cannot set.
    """

    def __init__(
        self,
        storage: AuditStorage,
        clock: Clock,
        retention_ms: int,
        machine_time: Callable[[], int] | None = None,
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._retention_us = retention_ms * MILLISECOND
        self._machine_time = machine_time or clock.now
        self._interval: _Interval | None = None
        self._writing: set[asyncio.Task[None]] = set()

    async def find(
        self, query: AuditQuery, before: tuple[int, int, int], limit: int
    ) -> Sequence[AuditRow]:
        """Return a page of a search, newest first, after a cursor: (at, chain, number)."""
        return await self._storage.find(query, before, limit)

    async def count(self, query: AuditQuery, before: tuple[int, int, int]) -> int:
        """Count the matches of a search after a cursor, up to REMAINING_COUNT_MAX."""
        return await self._storage.count(query, before, REMAINING_COUNT_MAX)

    # ------------------------------------------------------------ writing

    async def write(self, entry: AuditEntry) -> None:
        """Write the entry of a call that must not proceed without it.

        Raises Overloaded if the caller has made too many calls with this command, or JournalError.
        """
        interval = self._current_interval()
        key = interval.caller_of(entry), entry.command
        self._require_below_limit(interval.admitted[key], entry, "each caller")
        interval.admitted[key] += 1
        await self._storage.write(entry)

    async def write_or_count(self, entry: AuditEntry) -> None:
        """Write the entry of a call without an effect, or count it. Raises JournalError."""
        if self._needs_entry(entry):
            await self._storage.write(entry)

    def on_denied(self, entry: AuditEntry) -> None:
        """Do the same as `write_or_count` in the background."""
        if self._needs_entry(entry):
            self._write_soon(entry)

    @asynccontextmanager
    async def command(self, entry: AuditEntry | None) -> AsyncIterator[None]:
        """Limit a command whose change is written with its entry; record it if it changes nothing.

        Each target has its own limit, so that an operator can change any number of transactions.

        Args:
            entry: describes the command; None for those of the coordinator itself.

        Raises Overloaded, and the errors of the block.
        """
        if entry is None:
            yield
            return
        interval = self._current_interval()
        counts, key = interval.commands, (interval.caller_of(entry), entry.command, entry.target)
        self._require_below_limit(counts[key], entry, "each caller and target")
        changed = True
        try:
            yield
        except NothingToChange:
            changed = False
            await self.write_or_count(replace(entry, result=NO_EFFECT))
            raise
        except CoordinatorError as error:
            changed = False
            if isinstance(error, CallerError) and self._needs_entry(new := _refused(entry, error)):
                await self._write_or_log(new)
            raise
        finally:
            # A command takes effect even if its caller cancels the call.
            if changed and (key in counts or len(counts) < AUDIT_TARGETS_MAX):
                counts[key] += 1

    async def close(self) -> None:
        """Write the counts of the calls that have no entry."""
        self._end_interval()
        await asyncio.gather(*self._writing)

    def _require_below_limit(self, count: int, entry: AuditEntry, counted_for: str) -> None:
        if count < AUDITED_CALLS_MAX:
            return
        why = (
            f"`{entry.command}` is limited to {AUDITED_CALLS_MAX} calls a minute for "
            f"{counted_for}, because each call has a row in the audit log"
        )
        self.on_denied(replace(entry, result=REFUSED, detail=why))
        wait_s = self._current_interval().timer.when() - asyncio.get_running_loop().time()
        seconds = max(1, math.ceil(wait_s))
        raise Overloaded(f"{why}; retry after {seconds} s", retry_after_ms=seconds * 1000)

    def _needs_entry(self, entry: AuditEntry) -> bool:
        """Return whether a call without an effect gets its own entry; otherwise count it."""
        interval = self._current_interval()
        key = interval.caller_of(entry), entry.result
        calls = interval.without_effect.setdefault(key, _CallsWithoutEffect())
        call = replace(entry, at=0, peer=entry.peer.rpartition(":")[0])
        if call not in calls.written and len(calls.written) < AUDITED_CALLS_WITHOUT_EFFECT_MAX:
            calls.written.add(call)
            return True
        calls.count += 1
        calls.last = entry
        return False

    def _current_interval(self) -> _Interval:
        if self._interval is None:
            timer = asyncio.get_running_loop().call_later(INTERVAL_SECONDS, self._end_interval)
            self._interval = _Interval(timer)
        return self._interval

    def _end_interval(self) -> None:
        interval, self._interval = self._interval, None
        if interval is None:
            return
        interval.timer.cancel()
        for calls in interval.without_effect.values():
            if calls.last is not None:
                detail = f"the last of {calls.count} calls without a row; {calls.last.detail}"
                now = self._clock.now()
                self._write_soon(replace(calls.last, at=now, detail=detail.removesuffix("; ")))

    def _write_soon(self, entry: AuditEntry) -> None:
        task = asyncio.get_running_loop().create_task(self._write_or_log(entry))
        self._writing.add(task)
        task.add_done_callback(self._writing.discard)

    async def _write_or_log(self, entry: AuditEntry) -> None:
        try:
            await self._storage.write(entry)
        except JournalError as error:
            log.warning("audit entry not written", entry=repr(entry), error=str(error))

    # ------------------------------------------------------------ pruning and verification

    async def prune(self, limit: int) -> Pruned:
        """Delete a page of the rows whose retention has ended. Raises JournalError."""
        return await self._storage.prune(self._expired_before(), limit, self._clock.now())

    async def verify(self, heads: Sequence[AuditHash] = ()) -> AuditVerifier:
        """Check all rows, while others are written and pruned; return the result.

        A missing row needs an entry of a pruning that includes its time. An administrator of the
        database can forge that entry. So with heads, the row must also have expired, or else a head
        must prove that a coordinator wrote the entry, which then had a shorter retention.

        Args:
            heads: the hashes of rows that must exist, from the coordinators' logs.
        """
        verifier, cursor = AuditVerifier(heads), _END
        while rows := await self._storage.find(AuditQuery(), cursor, _PAGE_SIZE):
            for row in rows:
                verifier.add(row)
            cursor = (rows[-1].entry.at, rows[-1].chain, rows[-1].number)
        replaced = set()
        # These rows were written meanwhile, are newer than a row that refers to them, or are gone.
        for each in sorted(verifier.unresolved):
            for row in await self._storage.rows_before((each.chain, each.number + 1), 1):
                if (row.chain, row.number) == (each.chain, each.number):
                    verifier.resolve(row)
                    replaced.add(each)
        if verifier.unresolved:
            await self._judge_unresolved(verifier, heads, replaced)
        return verifier

    async def _judge_unresolved(
        self, verifier: AuditVerifier, heads: Sequence[AuditHash], replaced: set[AuditHash]
    ) -> None:
        """Report the hashes without a row, unless their rows were pruned."""
        prunings = await self._storage.find(AuditQuery(command=PRUNE), _END, _PAGE_SIZE)
        recorded = proven = max(map(pruned_until, prunings), default=-1)
        if heads:
            proven = self._expired_before() + _CLOCK_SKEW_US
            if any(proven < each.time <= recorded for each in verifier.unresolved):
                proven = max([proven, *[await self._pruned_before(head) for head in heads]])
        for each in verifier.unresolved:
            if each.time <= min(recorded, proven):
                if each in heads:
                    verifier.pruned_heads.append(each.text)
                continue
            why = "was replaced: it had another hash" if each in replaced else "is missing"
            if each.time <= recorded:
                why += (
                    f" within its retention. Row {max(prunings, key=pruned_until).name} records "
                    "its deletion, but no head proves that a coordinator wrote that row"
                )
            verifier.report(each.chain, each.number, why)

    async def _pruned_before(self, head: AuditHash) -> int:
        """Return the time up to which the coordinator of a head has pruned; -1 if it has not.

        Other chains do not count, because a coordinator also refers to forged rows in them.
        """
        until, expected, position = -1, head.text, (head.chain, head.number + 1)
        while rows := await self._storage.rows_before(position, _PAGE_SIZE):
            for row in rows:
                if row.hash != expected or not is_intact(row):
                    return until
                until, expected = max(until, pruned_until(row)), previous_in_chain(row)
            position = (rows[-1].chain, rows[-1].number)
        return until

    def _expired_before(self) -> int:
        now = min(self._clock.now(), self._machine_time() + _DATABASE_AHEAD_US_MAX)
        return now - self._retention_us


def _refused(entry: AuditEntry, error: Exception) -> AuditEntry:
    detail = shorten("; ".join(filter(None, (entry.detail, str(error)))))
    return replace(entry, result=REFUSED, detail=detail)
