"""Compares the result of a replayed operation with that of its first run."""

import json
from contextlib import suppress
from decimal import Decimal

_SHOWN_BYTES_MAX = 400


def result_difference(first: bytes, replayed: bytes) -> str:
    """Describe two different results; return "" if they have the same bytes or JSON value."""
    first, replayed = first or b"null", replayed or b"null"
    if first == replayed:
        return ""
    with suppress(ValueError, ArithmeticError, RecursionError):
        if json.loads(first, parse_float=Decimal) == json.loads(replayed, parse_float=Decimal):
            return ""
    return f"the first run returned {_shown(first)}, but the replay {_shown(replayed)}"


def _shown(result: bytes) -> str:
    text = result[:_SHOWN_BYTES_MAX].decode(errors="backslashreplace")
    ellipsis = "…" if len(result) > _SHOWN_BYTES_MAX else ""
    return (text if text.isprintable() else ascii(text)) + ellipsis
