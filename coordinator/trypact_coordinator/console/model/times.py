"""Formats instants and durations for pages. All values are microseconds."""

from datetime import UTC, datetime

_MINUTE = 60
_HOUR = 3_600
_DAY = 86_400


def duration(micros: int) -> str:
    """Format a duration: `<1 ms`, `84 ms`, `2.4 s`, `3 min`, `2 h 5 min`, `3 days`."""
    milliseconds = abs(micros) / 1_000
    if milliseconds < 1:
        return "<1 ms"
    if milliseconds < 999.5:
        return f"{milliseconds:.0f} ms"
    seconds = milliseconds / 1_000
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    if seconds < 2 * _MINUTE:
        return f"{seconds:.0f} s"
    if seconds < _HOUR:
        return f"{seconds // _MINUTE:.0f} min"
    if seconds < 2 * _DAY:
        hours, rest = divmod(int(seconds), _HOUR)
        minutes = rest // _MINUTE
        return f"{hours} h {minutes} min" if minutes and hours < 6 else f"{hours} h"
    return f"{seconds // _DAY:.0f} days"


def quantile(micros: int) -> str:
    """Format the upper bound of a histogram's bucket: `≤ 2.5 ms`, `≤ 1 s`; `–` for 0."""
    if micros > _DAY * 1_000_000:
        return "> 24 h"
    if micros >= 1_000_000:
        return f"≤ {duration(micros).replace('.0', '')}"
    return f"≤ {micros / 1_000:g} ms" if micros else "–"


def ago(at: int, now: int) -> str:
    """Format the time since an instant: `now`, `3 min ago`."""
    return "now" if now - at < 1_000_000 else f"{duration(now - at)} ago"


def date(at: int) -> str:
    """Format the day of an instant: `Tue 22 Dec 2026`."""
    return datetime.fromtimestamp(at / 1_000_000, UTC).strftime("%a %d %b %Y")


def time_of_day(at: int) -> str:
    """Format the time of an instant: `05:40:31`."""
    return datetime.fromtimestamp(at / 1_000_000, UTC).strftime("%H:%M:%S")


def date_and_time(at: int) -> str:
    """Format an instant: `Tue 22 Dec 2026, 05:40:31 UTC`."""
    return f"{date(at)}, {time_of_day(at)} UTC"
