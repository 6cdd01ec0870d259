"""Converts answers to words and to JSON."""

import json
from typing import Any

import click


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
