"""Lays out the charts of the traffic. Positions are percentages, so that text keeps its size."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from itertools import accumulate, count
from typing import NamedTuple

from trypact.v1 import admin_pb2

from trypact_coordinator.console.model.times import duration, quantile
from trypact_coordinator.message_fields import micros


class Range(NamedTuple):
    """A period that the charts can show. At most four labels of times fit on a narrow page."""

    title: str
    minutes: int
    minutes_between_labels: int


RANGES = {
    "15m": Range("15 min", 15, 5),
    "1h": Range("1 h", 60, 15),
    "6h": Range("6 h", 360, 120),
    "24h": Range("24 h", 1440, 360),
}


class Bar(NamedTuple):
    """One value of one interval."""

    tone: str
    x: float
    y: float
    height: float
    title: str


class Chart(NamedTuple):
    """Bars, and the positions and labels of both axes."""

    title: str
    # CSS class -> label.
    key: Mapping[str, str]
    bars: list[Bar]
    values: list[tuple[int, str]]
    times: list[tuple[float, str]]


def charts(traffic: admin_pb2.GetTrafficResponse, range_: Range, *, are_calls: bool) -> list[Chart]:
    """Return the charts of throughput, latency and errors."""
    rows, began_at = traffic.intervals, micros(traffic, "began_at")
    step, between = traffic.interval_ms * 1000, range_.minutes_between_labels * 60_000_000
    length = step * len(rows)
    labelled = range(began_at + -began_at % between, began_at + length, between)
    times = [(round(100 * (at - began_at) / length, 2), _clock(at)) for at in labelled]

    def chart(title: str, key: dict[str, str], tops: list[tuple[int, ...]], unit: str) -> Chart:
        """`tops` has the upper ends of the stacked bars of each interval."""
        label: Callable[[int], str] = duration if unit == "time" else _number
        half = _round_up(max(ends[-1] for ends in tops) / 2, 1000 if unit == "time" else 1)
        bars = [
            Bar(
                tone,
                round(100 * index / len(rows), 2),
                round(100 - 50 * high / half, 2),
                round(max(50 * (high - low) / half, 1), 2),
                f"{_clock(began_at + index * step)} {name}: "
                + (quantile(high) if unit == "time" else str(high - low)),
            )
            for index, ends in enumerate(tops)
            for (tone, name), low, high in zip(key.items(), (0, *ends), ends, strict=False)
            if high > low
        ]
        return Chart(title, key, bars, [(0, label(2 * half)), (50, label(half)), (100, "0")], times)

    per = f"per {step // 60_000_000} min" if step >= 60_000_000 else f"per {duration(step)}"
    if are_calls:
        results, errors = {"ok": "OK", "no": "refused Tries"}, {"failed": "failed calls"}
        failures: list[tuple[int, ...]] = [(r.failed,) for r in rows]
    else:
        results = {"ok": "confirmed", "no": "cancelled"}
        errors = {"failed": "failed calls", "fault": "cancelled by fault", "rejected": "rejected"}
        failures = [tuple(accumulate((r.failed_calls, r.failed, r.rejected))) for r in rows]
    quantiles = {"median": "median", "slowest": "99 %"}
    return [
        chart(f"Throughput {per}", results, [(r.ok, r.ok + r.refused) for r in rows], "count"),
        chart("Duration, at most", quantiles, [(r.median_us, r.p99_us) for r in rows], "time"),
        chart(f"Errors {per}", errors, failures, "count"),
    ]


def _round_up(value: float, unit: int) -> int:
    """Return the next of 1, 2, 5, 10, 20 ... units."""
    steps = (unit * factor * 10**power for power in count() for factor in (1, 2, 5))
    return int(next(step for step in steps if step >= value))


def _number(value: int) -> str:
    if value >= 1_000_000:
        return f"{value // 1_000_000} M"
    return f"{value // 1_000} k" if value >= 1_000 else str(value)


def _clock(at: int) -> str:
    return datetime.fromtimestamp(at / 1_000_000, UTC).strftime("%H:%M")
