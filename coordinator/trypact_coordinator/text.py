"""Formats text for a terminal, a page or a spreadsheet.

The command line uses it before it imports anything large.
"""

import csv
import io
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

# A spreadsheet evaluates cells that start with one of these.
_FORMULA_STARTS = ("=", "+", "-", "@", "\t", "\r")
# Control characters except for tabs and line feeds, and those that change the direction of text.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def one_line(text: str) -> str:
    """Return the text on one line, with control characters replaced."""
    line = " ".join(text.split())
    if line.isprintable():
        return line
    return "".join(c if c.isprintable() else "\ufffd" for c in line)


def plural(number: int, one: str, many: str = "") -> str:
    """Return a number with the singular or the plural of a noun, which by default adds an s."""
    return f"{number} {one if number == 1 else many or one + 's'}"


def listed(names: Iterable[str]) -> str:
    """Return names in alphabetical order, or "none"."""
    return ", ".join(sorted(names)) or "none"


def abridged(names: Iterable[str], most: int = 5) -> str:
    """Return the first names, and the number of the others."""
    names = list(names)
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if names[most:] else "")


def as_example(error: str, transactions: int) -> str:
    """Mark the error of one transaction when it describes several with the same cause.

    The errors of a cause can differ in numbers, UUIDs and hashes.
    """
    may_differ = transactions > 1 and any(map(str.isdecimal, error))
    return f"{error} (one example; numbers may differ)" if may_differ else error


def quoted(text: str) -> str:
    """Return a value for a filter."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def json_text(value: Any, indent: int | None = None) -> str:
    """Return JSON in which no character controls a terminal."""
    return _escaped(json.dumps(value, indent=indent, ensure_ascii=False))


def _escaped(text: str) -> str:
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def csv_text(rows: Iterable[Mapping[str, Any]]) -> str:
    """Return rows as CSV, with the keys of the first one as titles; "" without rows."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    for index, row in enumerate(rows):
        if not index:
            writer.writerow(row)
        writer.writerow([_cell(value) for value in row.values()])
    return text.getvalue()


def _cell(value: Any) -> str:
    if value is None:
        return ""
    if not isinstance(value, str):
        return json_text(value)
    return _escaped(f"'{value}" if value.startswith(_FORMULA_STARTS) else value)
