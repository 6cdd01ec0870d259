"""The traffic of the last 15 minutes, in intervals of 15 seconds.

The counters of `RuntimeStats` only grow. This module copies them once per interval, and returns the
differences between the copies.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, pairwise

import msgspec
from trypact.v1 import admin_pb2

from trypact_coordinator.core.events import Retry, Unknown
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import State
from trypact_coordinator.runtime.stats import RuntimeStats

INTERVAL_S = 15
INTERVALS = 60
# The results of calls that had no effect and are repeated; None is a call that was not sent.
_FAILED_CALLS = frozenset({Retry, Unknown, None})


class _Counters(msgspec.Struct, frozen=True):
    """A copy of the counters at one instant."""

    confirmed: int
    cancelled: int
    # Settled transactions in each bucket of the histogram of durations.
    durations: tuple[int, ...]
    # Participant -> (calls, failed calls).
    calls: dict[str, tuple[int, int]]


def _copy(stats: RuntimeStats) -> _Counters:
    return _Counters(
        confirmed=stats.settled[State.CONFIRMED],
        cancelled=stats.settled[State.CANCELLED],
        durations=tuple(stats.transaction_seconds.counts),
        calls={
            participant: (
                sum(attempts.values()),
                sum(n for (_, result), n in attempts.items() if result in _FAILED_CALLS),
            )
            for participant, attempts in stats.attempts.items()
        },
    )


class ActivityHistory:
    """Copies the counters of a coordinator every 15 seconds.

    Args:
        stats: the counters.
    """

    def __init__(self, stats: RuntimeStats) -> None:
        self._stats = stats
        self._copies = deque([_copy(stats)], maxlen=INTERVALS)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Copy the counters at the end of each interval, until `stop`."""
        self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._on_interval)

    def stop(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _on_interval(self) -> None:
        self.end_interval()
        self.start()

    def end_interval(self) -> None:
        """Start a new interval with the current counters."""
        self._copies.append(_copy(self._stats))

    def response(self) -> admin_pb2.GetActivityResponse:
        """Return the traffic in each interval. The last interval is not complete."""
        copies = [*self._copies, _copy(self._stats)]
        first, last = copies[0], copies[-1]
        durations = [b - a for a, b in zip(first.durations, last.durations, strict=True)]
        bounds = self._stats.transaction_seconds.bounds
        return admin_pb2.GetActivityResponse(
            traffic=[
                admin_pb2.Traffic(
                    confirmed=after.confirmed - before.confirmed,
                    cancelled=after.cancelled - before.cancelled,
                )
                for before, after in pairwise(copies)
            ],
            interval_ms=INTERVAL_S * 1_000,
            median_duration_us=_quantile_us(0.5, durations, bounds),
            p99_duration_us=_quantile_us(0.99, durations, bounds),
            participants=[_participant(name, copies) for name in sorted(last.calls)],
        )


def _participant(name: str, copies: Sequence[_Counters]) -> admin_pb2.ParticipantActivity:
    counts = [copy.calls.get(name, (0, 0)) for copy in copies]
    return admin_pb2.ParticipantActivity(
        participant=name,
        calls=[after[0] - before[0] for before, after in pairwise(counts)],
        failed_calls=[after[1] - before[1] for before, after in pairwise(counts)],
    )


def _quantile_us(share: float, counts: Sequence[int], bounds: Sequence[float]) -> int:
    """Estimate a quantile of a histogram: linear within a bucket, 0 without values.

    Args:
        share: 0.5 for the median.
        counts: the values in each bucket.
        bounds: the upper bounds of the buckets, without that of the last one.
    """
    rank = share * sum(counts)
    if not rank:
        return 0
    upper_bounds = [*bounds, bounds[-1]]
    lower, below = 0.0, 0
    for upper, up_to in zip(upper_bounds, accumulate(counts), strict=True):
        if up_to >= rank:
            return round((lower + (upper - lower) * (rank - below) / (up_to - below)) * SECOND)
        lower, below = upper, up_to
    return round(upper_bounds[-1] * SECOND)
