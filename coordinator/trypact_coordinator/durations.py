"""Formats durations for people: `3 minutes`, `250ms`."""

from trypact_coordinator.duration_syntax import UNITS_MS
from trypact_coordinator.text import plural


def in_words(duration_us: int) -> str:
    """Format a duration with its one or two largest units: `3 minutes`, `1 hour 5 minutes`."""
    seconds = max(duration_us, 0) / 1_000_000
    if seconds < 1:
        return f"{max(duration_us, 0) // 1_000} ms"
    if seconds < 60:
        return plural(int(seconds), "second")
    if seconds < 3_600:
        return plural(int(seconds // 60), "minute")
    hours, minutes = divmod(int(seconds // 60), 60)
    if hours < 24:
        return plural(hours, "hour") + (f" {plural(minutes, 'minute')}" if minutes else "")
    days, hours = divmod(hours, 24)
    return plural(days, "day") + (f" {plural(hours, 'hour')}" if hours else "")


def briefly(duration_us: int) -> str:
    """Format a duration with its largest unit, for tables: `250ms`, `3s`, `5m`, `2d`."""
    milliseconds = abs(duration_us) // 1_000
    for unit in ("d", "h", "m", "s"):
        if milliseconds >= UNITS_MS[unit]:
            return f"{milliseconds // UNITS_MS[unit]}{unit}"
    return f"{milliseconds}ms"
