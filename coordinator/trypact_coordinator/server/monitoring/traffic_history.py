"""Keeps the traffic of all coordinators in the journal, for up to 24 hours.

Each range has a ring of intervals that are aligned with the journal's clock. Every coordinator adds
its counts to the current interval of each ring with a compare-and-set. A new interval replaces the
oldest one, so nothing has to be pruned.

The history is in the journal because the console needs it after a restart, and not every
installation has Prometheus. A row records the last addition of each epoch, so that a write with an
unknown result can be retried. Latencies are histograms, because percentiles cannot be added. A
crash loses the counts since the last save.
"""

import asyncio
import contextlib
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace
from trypact._shared.protocol.limits import TRAFFIC_ACTIONS_MAX, TRAFFIC_NAMES_MAX

from trypact_coordinator.core.errors import JournalError, JournalUnavailable
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import TrafficCounts, TrafficInterval
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.jobs import Stage
from trypact_coordinator.runtime.stats import (
    OTHER,
    SERIES_DURATIONS,
    SERIES_FAILED_CALLS,
    SERIES_LENGTH,
)

_MINUTE_MS = 60_000
# Range -> the length of its intervals.
INTERVALS_MS = {
    15 * _MINUTE_MS: 15_000,
    60 * _MINUTE_MS: _MINUTE_MS,
    6 * 60 * _MINUTE_MS: 5 * _MINUTE_MS,
    24 * 60 * _MINUTE_MS: 20 * _MINUTE_MS,
}
SHORTEST_RANGE_MS = min(INTERVALS_MS)

# It divides the length of each interval.
_SAVE_EVERY_US = 5 * SECOND
# Coordinators save this far apart, so that a compare-and-set is seldom retried.
_STAGGER_S = 0.1
_ATTEMPTS_MAX = 10
# The counts of 15 minutes wait for an unavailable journal.
_UNSAVED_MAX = SHORTEST_RANGE_MS * MILLISECOND // _SAVE_EVERY_US
_LAST_SAVE_TIMEOUT_S = 1.0
_NO_TRAFFIC = TrafficCounts()

log = Logger(__name__)


class TrafficHistory:
    """Saves the counts of one coordinator, and reads those of all.

    Args:
        coordinator: has the counts, the journal's objects and its clock.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        # Counts with their time, oldest first. The times are unique.
        self._unsaved: deque[tuple[int, TrafficCounts]] = deque()
        # A read that overlaps a save may lack the counts of this save.
        self._saved: deque[tuple[int, TrafficCounts]] = deque(maxlen=2)
        self._taken_at = 0
        self._saving = asyncio.Lock()

    def start(self) -> None:
        """Save the counts every 5 seconds until the server stops."""
        self._coordinator.jobs.every(0, self._save_at_end_of_period, Stage.SERVER)

    async def _save_at_end_of_period(self) -> None:
        coordinator = self._coordinator
        await asyncio.sleep((_SAVE_EVERY_US - coordinator.clock.now() % _SAVE_EVERY_US) / SECOND)
        await self.save(delay_s=coordinator.membership.position()[0] * _STAGGER_S)

    async def save_last(self) -> None:
        """Save the last counts of a term, unless that would delay a handover."""
        if not (self._coordinator.fatal.done() or self._coordinator.readiness.problem):
            with contextlib.suppress(JournalError, TimeoutError):
                async with asyncio.timeout(_LAST_SAVE_TIMEOUT_S):
                    await self.save()

    async def save(self, delay_s: float = 0.0) -> None:
        """Take the counts now, and add them to the journal after a delay. Raises JournalError."""
        self._take()
        await asyncio.sleep(delay_s)
        async with self._saving:
            while self._unsaved:
                at, counts = oldest = self._unsaved[0]
                for range_ms in INTERVALS_MS:
                    await self._add(range_ms, at, counts)
                if self._unsaved[0] is oldest:
                    self._saved.append(self._unsaved.popleft())

    def _take(self) -> None:
        counts = self._coordinator.stats.take_traffic()
        if counts == _NO_TRAFFIC:
            return
        # The middle of the period, because the timer may fire on either side of an interval's end.
        middle = self._coordinator.clock.now() - _SAVE_EVERY_US // 2
        self._taken_at = max(middle, self._taken_at + 1)
        self._unsaved.append((self._taken_at, counts))
        if len(self._unsaved) > _UNSAVED_MAX:
            self._unsaved.popleft()
            log.warning("the history of the traffic will have a gap, because it cannot be saved")

    async def _add(self, range_ms: int, at: int, counts: TrafficCounts) -> None:
        """Add counts to their interval, unless a write with an unknown result has added them."""
        objects, starts, epoch = self._coordinator.objects, self.starts(range_ms), self._epoch()
        began_at = at - at % starts.step
        if began_at not in starts:
            # The key belongs to a later interval now.
            return
        key = f"{range_ms} {began_at // starts.step % len(starts):03}"
        for _ in range(_ATTEMPTS_MAX):
            stored = next(iter(await objects.all(TrafficInterval, key)), None)
            old = (
                stored if stored and stored.began_at == began_at else TrafficInterval(key, began_at)
            )
            if old.added_at.get(epoch, 0) >= at:
                return
            added_at = {**old.added_at, epoch: at}
            new = replace(old, counts=merge([old.counts, counts]), added_at=added_at)
            if await objects.compare_and_set(stored, new):
                return
        raise JournalUnavailable("other coordinators keep changing the history of the traffic")

    def _epoch(self) -> int:
        term = self._coordinator.term
        return term.epoch if term else 0

    def starts(self, range_ms: int) -> range:
        """Return when each interval of a range began. The last interval is the current one."""
        length = INTERVALS_MS[range_ms] * MILLISECOND
        end = (self._coordinator.clock.now() // length + 1) * length
        return range(end - range_ms * MILLISECOND, end, length)

    async def read(self, range_ms: int) -> dict[int, TrafficCounts]:
        """Return each interval of a range by its start, oldest first. Raises JournalError.

        The unsaved counts of this coordinator are included.
        """
        rows = await self._coordinator.objects.all(TrafficInterval, f"{range_ms} ")
        stored, starts = {each.began_at: each for each in rows}, self.starts(range_ms)
        counts = {at: stored[at].counts if at in stored else _NO_TRAFFIC for at in starts}
        own = [(starts[-1], self._coordinator.stats.traffic)]
        for at, taken in (*self._saved, *self._unsaved):
            start = at - at % starts.step
            if start not in stored or stored[start].added_at.get(self._epoch(), 0) < at:
                own.append((start, taken))
        for start in {start for start, _ in own if start in counts}:
            counts[start] = merge([counts[start], *(each for at, each in own if at == start)])
        return counts

    async def recent(self, duration_ms: int) -> TrafficCounts:
        """Return the sum of the last minutes, at most 15. Raises JournalError."""
        intervals = list((await self.read(SHORTEST_RANGE_MS)).values())
        return merge(intervals[-duration_ms // INTERVALS_MS[SHORTEST_RANGE_MS] :])


def merge(parts: Sequence[TrafficCounts]) -> TrafficCounts:
    """Return the sum of counts. Beyond their limit, the rarest names and actions become OTHER."""
    rejections: Counter[str] = Counter()
    for part in parts:
        rejections.update(part.rejections)
    return TrafficCounts(
        _merge_series((part.by_name for part in parts), TRAFFIC_NAMES_MAX),
        _merge_series((part.by_action for part in parts), TRAFFIC_ACTIONS_MAX),
        dict(rejections),
    )


def sum_of(series: Iterable[list[int]]) -> list[int]:
    """Return the sum of series, position by position."""
    return [sum(column) for column in zip([0] * SERIES_LENGTH, *series, strict=True)]


def count_of(series: list[int]) -> int:
    """Return the number of transactions or calls in a series."""
    return sum(series[:SERIES_FAILED_CALLS])


def _merge_series(parts: Iterable[Mapping[str, list[int]]], limit: int) -> dict[str, list[int]]:
    grouped: defaultdict[str, list[list[int]]] = defaultdict(list)
    for part in parts:
        for key, series in part.items():
            grouped[key].append(series)
    other = grouped.pop(OTHER, [])
    merged = {key: each[0][:] if len(each) == 1 else sum_of(each) for key, each in grouped.items()}
    if len(merged) > limit:
        ranked = sorted(merged, key=lambda key: -sum(merged[key][:SERIES_DURATIONS]))
        other += [merged.pop(key) for key in ranked[limit:]]
    if other:
        merged[OTHER] = sum_of(other)
    return merged
