"""Prints the tables of all commands. It needs the extra `server`, as the commands do.

The tables of rich fit a terminal by cutting or folding cells, after which an id cannot be copied.
These tables keep every word whole, and move the columns that do not fit below their row.
"""

import os
import shutil
import sys
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate

import click
from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

_GAP = "  "
_INDENT = "    "
# In a narrower column, wrapped text is harder to read than below its row.
_WRAPPED_WIDTH_MIN = 30


def print_table(
    titles: Sequence[str], rows: Iterable[Sequence[object]], *, right: Collection[str] = ()
) -> None:
    """Print rows within the terminal's width, which only a single long word can exceed.

    A cell of the type `Text` keeps its style. The columns named in `right` are aligned right.
    """
    table = [[Text(title, "bold") for title in titles], *([*map(_cell, row)] for row in rows)]
    width = _terminal_width()
    widths = _column_widths(table, width)
    lines = []
    for row in table:
        line, below = Text(), []
        for index, (title, cell) in enumerate(zip(titles, row, strict=True)):
            if index in widths:
                for number, part in enumerate(_fill(cell.plain.split(" "), widths[index])):
                    if number:
                        lines.append(line)
                        line = Text(" " * (width - widths[index]))
                    padding = " " * (widths[index] - cell_len(part))
                    before, after = (padding, "") if title in right else ("", padding)
                    line.append(before).append(part, cell.style).append(after + _GAP)
            elif row is not table[0] and cell.plain not in ("", "-"):
                below += _fill(f"{title}: {cell}".split(" "), width - len(_INDENT))
        lines += [line, *(Text(_INDENT + x) for x in _fill(below, width - len(_INDENT), _GAP))]
    _print(lines)


def print_line(text: str | Text) -> None:
    """Print a line that accompanies a table, wrapped between words with a hanging indent."""
    line = Text.assemble(text)
    parts = _fill(line.plain.split(" "), _terminal_width() - len(_INDENT))
    first, *rest = line.divide(accumulate(len(part) + 1 for part in parts[:-1]))
    _print([first, *(Text.assemble(_INDENT, part) for part in rest)])


def _terminal_width() -> int:
    """Return the width; a pipe has no limit without COLUMNS, so that grep finds whole rows."""
    is_limited = sys.stdout.isatty() or "COLUMNS" in os.environ
    return shutil.get_terminal_size().columns if is_limited else sys.maxsize


def _cell(value: object) -> Text:
    """Return a value on one line, without characters that could control the terminal."""
    text = "".join(c if c.isprintable() else " " if c.isspace() else "\ufffd" for c in str(value))
    return Text(text, value.style if isinstance(value, Text) else "")


def _column_widths(table: Sequence[Sequence[Text]], room: int) -> dict[int, int]:
    """Return the widths of the columns that fit, by index. Only the last column is wrapped."""
    widths = {}
    for index, column in enumerate(zip(*table, strict=True)):
        needed = max(cell.cell_len for cell in column)
        if index == len(table[0]) - 1:
            words = (word for cell in column for word in cell.plain.split(" "))
            needed = min(needed, max(room, _WRAPPED_WIDTH_MIN, *map(cell_len, words)))
        if needed <= room or index == 0:
            widths[index] = needed
            room -= needed + len(_GAP)
    return widths


def _fill(parts: Iterable[str], width: int, separator: str = " ") -> list[str]:
    """Join parts to lines. Unlike `textwrap`, it counts two columns for a Chinese character."""
    lines: list[str] = []
    room = 0
    for part in parts:
        room -= len(separator) + cell_len(part)
        if room >= 0:
            lines[-1] += separator + part
        else:
            lines.append(part)
            room = width - cell_len(part)
    return lines


def _print(lines: Iterable[Text]) -> None:
    console = Console(soft_wrap=True)
    # Rich would exit on a broken pipe, for which the commands have an exit code of their own.
    with console.capture() as capture:
        for line in lines:
            line.rstrip()
            console.print(line)
    click.echo(capture.get(), nl=False, color=True)
