"""Output of commands: the option `-o`, tables, JSON and wrapped text."""

import re
import shutil
import textwrap
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any

import click
from rich.text import Text
from trypact._shared.command_line import tables

from trypact_coordinator.durations import briefly
from trypact_coordinator.message_fields import as_json, remaining_text
from trypact_coordinator.text import csv_text, json_text

PROSE_WIDTH_MAX = 88
# Replaces a space at which a line must not be wrapped.
_NO_BREAK = "\x1f"


class Format(Enum):
    """The values of `-o`."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    JSONL = "jsonl"
    CSV = "csv"
    IDS = "ids"


def _format(text: str) -> Format:
    try:
        return Format(text.lower())
    except ValueError:
        raise click.BadParameter(f"{text!r} is not one of {_names()}") from None


def _names() -> str:
    return ", ".join(one.value for one in Format)


def output_option[CommandT: Callable[..., Any]](
    command: CommandT,
) -> CommandT:
    """Add the option `-o` to a command."""
    return click.option(
        "-o",
        "--output",
        type=_format,
        default=Format.TABLE.value,
        metavar="FORMAT",
        help=f"Output format: {_names()}. [default table]",
    )(command)


# A column's title, and the function that returns its cell for a row.
Column = tuple[str, Callable[[Any], str]]


def print_rows(
    output: Format,
    rows: Sequence[Any],
    columns: Sequence[Column],
    wide: Sequence[Column] = (),
    id_of: Callable[[Any], str] = lambda row: str(row.xid),
    empty: str = "Nothing found.",
    view: Callable[[Any], dict[str, Any]] = as_json,
) -> None:
    """Print rows in the format of `-o`.

    Args:
        output: the format.
        rows: protobuf messages, or other objects with a `view`.
        columns: of a table.
        wide: further columns of a wide table.
        id_of: returns the id of a row, for `-o ids`.
        empty: printed to stderr instead of an empty table.
        view: returns the JSON of a row.
    """
    if output is Format.JSON:
        print_json([view(row) for row in rows])
    elif output is Format.JSONL:
        for row in rows:
            click.echo(json_text(view(row)))
    elif output is Format.CSV:
        click.echo(csv_text(map(view, rows)), nl=False)
    elif output is Format.IDS:
        for row in rows:
            click.echo(id_of(row))
    elif not rows:
        click.echo(empty, err=True)
    else:
        shown = [*columns, *wide] if output is Format.WIDE else columns
        titles = [title for title, _ in shown]
        print_table(titles, [[read(row) for _, read in shown] for row in rows])


def print_table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table whose states are coloured."""
    tables.print_table(titles, ([Text(cell, style_of(cell)) for cell in row] for row in rows))


def print_json(value: Any) -> None:
    """Print indented JSON."""
    click.echo(json_text(value, indent=2))


def print_prose(text: str) -> None:
    """Print paragraphs, wrapped to the terminal and at most 88 columns."""
    width = min(shutil.get_terminal_size().columns, PROSE_WIDTH_MAX)
    paragraphs = text.split("\n\n")
    click.echo("\n\n".join(fold(each, width) for each in paragraphs))


def print_fields(groups: Sequence[Sequence[tuple[str, str]]]) -> None:
    """Print labels and their texts in two columns, with an empty line before each group."""
    width = min(shutil.get_terminal_size().columns, PROSE_WIDTH_MAX)
    indent = max((len(f"{label}: ") for group in groups for label, _ in group), default=0)
    for group in groups:
        click.echo()
        for label, text in group:
            lines = fold(text, max(width - indent, 1)).replace("\n", "\n" + " " * indent)
            click.echo(f"{label}:".ljust(indent) + lines)


def fold(paragraph: str, width: int) -> str:
    """Wrap a paragraph. Words and `commands` stay on one line, so that they can be copied."""
    text = re.sub(r"`[^`]*`", lambda match: match[0].replace(" ", _NO_BREAK), paragraph)
    wrapped = textwrap.fill(text, width, break_long_words=False, break_on_hyphens=False)
    return wrapped.replace(_NO_BREAK, " ")


_STYLES = {
    "TRYING": "cyan", "CONFIRMING": "cyan", "CANCELLING": "yellow", "DELIVERING": "cyan",
    "CONFIRMED": "green", "DELIVERED": "green", "TRIED": "green", "CANCELLED": "yellow",
    "REFUSED": "yellow", "SKIPPED": "magenta", "UNDELIVERED": "yellow", "STUCK": "bold red",
    "FROZEN": "bold red", "PAUSED": "magenta", "LIVE": "green", "LAPSED": "red", "OPEN": "red",
    "SERVING": "green", "NOT_SERVING": "red", "investigate": "bold red", "resume": "magenta",
}  # fmt: skip


def style_of(cell: str) -> str:
    """Return the colour of a cell that starts with a state."""
    return _STYLES.get(cell.partition(" ")[0], "")


def ago(at: int, now: int) -> str:
    """Return the age of an instant: "5m ago"."""
    return f"{briefly(now - at)} ago" if at else "-"


def ahead(at: int, now: int) -> str:
    """Return the time until an instant: "in 5s", or "now"."""
    if not at:
        return "-"
    return f"in {briefly(at - now)}" if at > now else "now"


def print_remaining(remaining: int, limit: int) -> None:
    """Report on stderr how many matches a list omits because of its --limit, if any."""
    if remaining:
        advice = f"Use --limit {limit + remaining} to list them."
        click.echo(f"Not listed: {remaining_text(remaining)}. {advice}", err=True)
