"""Prints answers as a table or as JSON, to stdout."""

import json
from collections.abc import Sequence
from typing import Any

import click

# Wider than any row, so that none is cut or folded.
_NEVER_CUT = 10_000


def word(enum: Any, value: int) -> str:
    """Return an enum's value without its prefix: ORDER_STATUS_PAID is "paid"."""
    prefix = enum.Name(0).removesuffix("UNSPECIFIED")
    return str(enum.Name(value)).removeprefix(prefix).lower()


def show_json(message: Any) -> None:
    """Print a message as JSON: snake_case names, numbers as numbers."""
    click.echo(json.dumps(plain(message), indent=2, ensure_ascii=False))


def plain(message: Any) -> dict[str, Any]:
    """Return a message as JSON's own values.

    Protobuf's own JSON makes strings of 64-bit integers, and programs then add them as strings.
    """
    return {
        field.name: _value(field, getattr(message, field.name))
        for field in message.DESCRIPTOR.fields
        if not field.has_presence or message.HasField(field.name)
    }


def _value(field: Any, value: Any) -> Any:
    if field.is_repeated:
        return [_single(field, item) for item in value]
    return _single(field, value)


def _single(field: Any, value: Any) -> Any:
    if field.message_type is not None:
        return plain(value)
    if field.enum_type is not None:
        return field.enum_type.values_by_number[value].name
    return value


def show_table(
    columns: Sequence[str], rows: Sequence[Sequence[object]], *, right: Sequence[str] = ()
) -> None:
    """Print rows under their columns, those in `right` flush right."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    for name in columns:
        table.add_column(name.upper(), justify="right" if name in right else "left", no_wrap=True)
    for row in rows:
        table.add_row(*(Text(str(cell)) for cell in row))
    # Rows may be wider than the terminal, because a truncated id is useless.
    console = Console(width=_NEVER_CUT, highlight=False)
    with console.capture() as capture:
        console.print(table)
    for line in capture.get().splitlines():
        click.echo(line.rstrip(), color=True)
