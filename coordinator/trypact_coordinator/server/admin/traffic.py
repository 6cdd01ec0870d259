"""Converts the history of the traffic for GetTraffic."""

import asyncio
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from trypact.v1 import admin_pb2

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.transaction import participant_of
from trypact_coordinator.ports import TrafficCounts
from trypact_coordinator.runtime.stats import (
    OTHER,
    SERIES_BOUNDS_US,
    SERIES_DURATIONS,
    SERIES_ERRORS,
    SERIES_FAILED_CALLS,
    SERIES_OK,
    SERIES_REFUSED,
)
from trypact_coordinator.server import wire
from trypact_coordinator.server.monitoring.traffic_history import (
    INTERVALS_MS,
    SHORTEST_RANGE_MS,
    TrafficHistory,
    count_of,
    merge,
    sum_of,
)


async def traffic_response(
    history: TrafficHistory, request: admin_pb2.GetTrafficRequest
) -> admin_pb2.GetTrafficResponse:
    """Return the intervals of one series, and the sums of all series."""
    range_ms = request.range_ms or SHORTEST_RANGE_MS
    if range_ms not in INTERVALS_MS:
        raise InvalidArgument(
            "range_ms", f"must be one of {', '.join(map(str, INTERVALS_MS))}, got {range_ms}"
        )
    by_start = await history.read(range_ms)
    intervals = list(by_start.values())
    sums = merge(intervals)
    response = admin_pb2.GetTrafficResponse(
        began_at=wire.timestamp(min(by_start)),
        interval_ms=INTERVALS_MS[range_ms],
        total=_traffic(*_selected(sums, sums, request)),
        names={name: _traffic(series) for name, series in sums.by_name.items()},
        actions={action: _traffic(series) for action, series in sums.by_action.items()},
        rejections=sums.rejections,
    )
    calls: dict[str, tuple[list[int], list[int]]] = {}
    for index, counts in enumerate(intervals):
        response.intervals.append(_traffic(*_selected(counts, sums, request)))
        for action, series in counts.by_action.items():
            if action != OTHER:
                if (name := participant_of(action)) not in calls:
                    calls[name] = [0] * len(intervals), [0] * len(intervals)
                calls[name][0][index] += count_of(series)
                calls[name][1][index] += series[SERIES_ERRORS]
        await asyncio.sleep(0)
    for name, (total, failed) in calls.items():
        response.participants[name].calls[:] = total
        response.participants[name].failed_calls[:] = failed
    return response


def _selected(
    counts: TrafficCounts, sums: TrafficCounts, request: admin_pb2.GetTrafficRequest
) -> tuple[list[int], int]:
    """Return the requested series and its rejections. OTHER has all keys that `sums` lacks."""
    wanted = request.name or request.action
    if not wanted:
        return sum_of(counts.by_name.values()), sum(counts.rejections.values())
    series = counts.by_name if request.name else counts.by_action
    shown = sums.by_name if request.name else sums.by_action
    keys = (key for key in series if wanted == (key if key in shown else OTHER))
    return sum_of(series[key] for key in keys), 0


def _traffic(series: list[int], rejected: int = 0) -> admin_pb2.Traffic:
    return admin_pb2.Traffic(
        ok=series[SERIES_OK],
        refused=series[SERIES_REFUSED],
        failed=series[SERIES_ERRORS],
        failed_calls=series[SERIES_FAILED_CALLS],
        rejected=rejected,
        median_us=_quantile_us(0.5, series[SERIES_DURATIONS:]),
        p99_us=_quantile_us(0.99, series[SERIES_DURATIONS:]),
    )


def _quantile_us(share: float, histogram: Sequence[int]) -> int:
    """Return the upper bound of the bucket that contains a quantile, or 0 without values."""
    rank = share * sum(histogram)
    bounds = (*SERIES_BOUNDS_US, SERIES_BOUNDS_US[-1] + 1)
    return bounds[bisect_left(list(accumulate(histogram)), rank)] if rank else 0
