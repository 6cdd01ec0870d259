"""Parses the start of a period: a duration before now, a date, or a time of day."""

import re
from datetime import date, datetime, time, timedelta, tzinfo

from trypact_coordinator.duration_syntax import UNITS_MS, parse_ms

_DATE = r"(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)"
_TIME = r"(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:\.\d+)?)?)"
_INSTANT = re.compile(
    rf"(?:{_DATE}(?!\d)|(?P<word>today|yesterday))?(?:(?:T|,? *){_TIME})?"
    r" ?(?P<zone>Z|UTC|[+-]\d\d:?\d\d)?",
    re.ASCII | re.IGNORECASE,
)
# Longer durations would overflow, and reach no further transaction.
_LONGEST_MS = 1_000 * UNITS_MS["y"]


def parse_start(text: str, now: datetime, zone: tzinfo | None) -> timedelta | datetime:
    """Return the length of a period that ends now, or the instant at which it starts.

    Args:
        text: such as `2h`, `2027-01-09`, `14:30`, `yesterday 9:00` or `2027-01-09T14:30Z`. A time
            without a date is the latest one that has passed.
        now: with any time zone.
        zone: of a text that names none; None for that of this machine.

    Raises ValueError with the allowed formats.
    """
    found = _INSTANT.fullmatch(text.strip())
    try:
        if found and (found["year"] or found["word"] or found["hour"]):
            return _instant(found, now, zone)
        return timedelta(milliseconds=min(parse_ms(text), _LONGEST_MS))
    except (ValueError, OverflowError) as error:
        cause = f"{text!r} is not a valid time: {error}" if found and text.strip() else error
        raise ValueError(
            f"{cause}; write a date as 2027-01-09, and a time of day as 14:30"
        ) from None


def _instant(found: re.Match[str], now: datetime, zone: tzinfo | None) -> datetime:
    offset = (found["zone"] or "").upper().replace("UTC", "Z")
    clock = time.fromisoformat(f"{found['hour'] or 0:0>2}{found['rest'] or ':00'}{offset}")
    zone = clock.tzinfo or zone
    day = now.astimezone(zone).date()
    if found["year"]:
        day = date(int(found["year"]), int(found["month"]), int(found["day"]))
    elif (found["word"] or "").lower() == "yesterday" or (
        not found["word"] and datetime.combine(day, clock, zone).astimezone(zone) > now
    ):
        day -= timedelta(days=1)
    return datetime.combine(day, clock, zone).astimezone(zone)
