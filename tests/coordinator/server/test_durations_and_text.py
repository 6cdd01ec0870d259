"""Parsing and formatting of durations; shortening and sanitizing of text."""

import pytest
from trypact._shared.protocol.text import shorten
from trypact_coordinator.duration_syntax import parse_ms, parse_retention_ms, write_ms
from trypact_coordinator.durations import briefly, in_words
from trypact_coordinator.text import one_line

DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [
        ("250ms", 250), ("5s", 5_000), ("1.5s", 1_500), ("10m", 600_000), ("1h30m", 5_400_000),
        ("2d", 172_800_000), (" 5s ", 5_000), ("1 m 5 s", 65_000), ("0s", 0),
        ("6m", 360_000), ("6min", 360_000), ("2 h 5 min", 7_500_000), ("5S", 5_000),
        ("2w", 14 * DAY_MS), ("6mo", 180 * DAY_MS), ("1y", 365 * DAY_MS), ("1y6mo", 545 * DAY_MS),
        ("90 Days", 90 * DAY_MS), ("1\xa0year\r\n", 365 * DAY_MS), ("6 months", 180 * DAY_MS),
    ],
)  # fmt: skip
def test_parse_ms_reads_durations(text: str, milliseconds: int) -> None:
    assert parse_ms(text) == milliseconds


@pytest.mark.parametrize(
    "text", ["", "5", "s", "1 5s", "-5s", "5x", "5s!", "1e3s", "٥s5", "6M", "1,5h", "5mos s", "5mx"]
)
def test_parse_ms_rejects_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration such as"):
        parse_ms(text)


@pytest.mark.parametrize("text", ["6m", " 6 m", "1y6m", "6m15d", "2w6m", "6m12h"])
def test_retention_rejects_an_m_that_may_mean_months(text: str) -> None:
    with pytest.raises(ValueError, match="write 6min for minutes, or 6mo for months"):
        parse_retention_ms(text)


@pytest.mark.parametrize("text", ["6min", "6mo", "1h30m", "1d30m", "5m30s", "600ms"])
def test_retention_is_a_duration_when_its_units_are_clear(text: str) -> None:
    assert parse_retention_ms(text) == parse_ms(text)


def test_parse_ms_rejects_an_m_after_years() -> None:
    with pytest.raises(ValueError, match="'1y6m' is ambiguous"):
        parse_ms("1y6m")


@pytest.mark.parametrize("milliseconds", [0, 1, 999, 5_000, 60_000, 90_061_001])
def test_write_ms_is_the_inverse_of_parse_ms(milliseconds: int) -> None:
    assert parse_ms(write_ms(milliseconds)) == milliseconds


@pytest.mark.parametrize(
    ("microseconds", "words", "brief"),
    [
        (0, "0 ms", "0ms"),
        (999_999, "999 ms", "999ms"),
        (1_000_000, "1 second", "1s"),
        (59_900_000, "59 seconds", "59s"),
        (60_000_000, "1 minute", "1m"),
        (3_900_000_000, "1 hour 5 minutes", "1h"),
        (90_000_000_000, "1 day 1 hour", "1d"),
    ],
)
def test_durations_are_formatted_with_their_largest_units(
    microseconds: int, words: str, brief: str
) -> None:
    assert (in_words(microseconds), briefly(microseconds)) == (words, brief)


@pytest.mark.parametrize(
    ("text", "most", "short"),
    [
        ("abc", 3, "abc"),
        ("abcdef", 5, "ab…"),
        ("äöü", 6, "äöü"),
        ("äöüä", 6, "ä…"),
        ("a\ud800b", 10, "a?b"),
    ],
)
def test_shorten_cuts_text_with_an_ellipsis(text: str, most: int, short: str) -> None:
    assert shorten(text, most) == short
    assert len(shorten(text, most).encode()) <= most


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("plain", "plain"),
        ("two\nlines\tand\r\n more", "two lines and more"),
        ("\x1b[2Jgone\x07", "\ufffd[2Jgone\ufffd"),
        ("漢字 ok", "漢字 ok"),
    ],
)
def test_one_line_replaces_control_characters(text: str, line: str) -> None:
    assert one_line(text) == line
