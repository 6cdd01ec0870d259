"""The format of durations in options and settings: `250ms`, `5s`, `1h30m`, `6mo`."""

import re

_DAY_MS = 86_400_000
UNITS_MS = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "h": 3_600_000,
    "d": _DAY_MS,
    "w": 7 * _DAY_MS,
    "mo": 30 * _DAY_MS,
    "y": 365 * _DAY_MS,
}
# The spellings of each unit, in any letter case. `M` is left out, because it may mean months.
_SPELLINGS = {
    "ms": "ms|milliseconds?",
    "s": "s|secs?|seconds?",
    "m": "(?-i:m)|mins?|minutes?",
    "h": "h|hrs?|hours?",
    "d": "d|days?",
    "w": "w|weeks?",
    "mo": "mo|months?",
    "y": "y|yrs?|years?",
}
_UNIT = "|".join(f"(?P<{unit}>{spellings})" for unit, spellings in _SPELLINGS.items())
_PART = re.compile(rf"(?P<number>\d{{1,18}}(?:\.\d{{1,18}})?)\s?(?i:{_UNIT})(?![^\W\d])\s*")


def parse_ms(text: str) -> int:
    """Parse a duration and return its milliseconds. Raises ValueError with the allowed format."""
    parts = _parts(text)
    if any(part["y"] or part["mo"] for part in parts):
        _require_clear_minutes(text, parts)
    return round(sum(float(part["number"]) * UNITS_MS[str(part.lastgroup)] for part in parts))


def parse_retention_ms(text: str) -> int:
    """Parse the age at which data is deleted, where `6m` may be meant as six months.

    Raises ValueError like `parse_ms`, and for an `m` that no neighbouring unit shows to be minutes.
    """
    _require_clear_minutes(text, _parts(text, examples="12h, 30d, 2w, 6mo or 1y"))
    return parse_ms(text)


def _parts(text: str, examples: str = "250ms, 5s, 10min, 1h30m, 2d or 6mo") -> list[re.Match[str]]:
    parts = list(_PART.finditer(text))
    if not parts or "".join(part[0] for part in parts) != text.lstrip():
        raise ValueError(f"{text!r} is not a duration such as {examples}")
    return parts


def _require_clear_minutes(text: str, parts: list[re.Match[str]]) -> None:
    units = [None, *(part.lastgroup for part in parts), None]
    for before, part, after in zip(units, parts, units[2:], strict=False):
        if part["m"] == "m" and before not in ("d", "h") and after not in ("s", "ms"):
            number = part["number"]
            raise ValueError(
                f"{text!r} is ambiguous; write {number}min for minutes, or {number}mo for months"
            )


def write_ms(duration_ms: int) -> str:
    """Format a duration for `parse_ms`: `1h30m`, `5s`, `250ms`, `0ms`."""
    parts = []
    for unit in ("d", "h", "m", "s", "ms"):
        count, duration_ms = divmod(duration_ms, UNITS_MS[unit])
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts) or "0ms"
