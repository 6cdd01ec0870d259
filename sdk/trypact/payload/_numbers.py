"""The rules for numbers in payloads and results, which all codecs share."""

import math
import re
from decimal import Decimal, InvalidOperation
from typing import Any

from trypact._base_errors import PayloadError
from trypact._shared.protocol.limits import DECIMAL_EXPONENT_MAX

# Decimal rejects such an exponent, but float returns infinity or zero.
_HUGE_EXPONENT = re.compile(r"[eE][+-]?[\d_]{18}")
_OUT_OF_RANGE = "is too large or too small for a number"


class Number(float):
    """A JSON number with a fraction or an exponent. `str` returns it as it was written."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


def untyped(text: str) -> float | Decimal:
    """Return a JSON number as a float, or as a Decimal if a float would lose digits."""
    rounded, exact = float(text), Decimal(text)
    return rounded if Decimal(repr(rounded)) == exact else exact


def check_number(value: Any, path: str, *, is_integer: bool = False) -> None:
    """Raise PayloadError if a numeric field would get a wrong or infinite number from a value.

    The codec of the field rejects the values that are no numbers at all.
    """
    if isinstance(value, bool):
        raise PayloadError(path, "is a boolean, not a number")
    try:
        exact = Decimal(text := str(value))
    except InvalidOperation:
        if _HUGE_EXPONENT.search(text):
            raise PayloadError(path, _OUT_OF_RANGE) from None
        return
    if not exact.is_finite():
        raise PayloadError(path, "is not a finite number")
    if is_integer:
        # pydantic and protobuf convert through a float, unless the text has only digits.
        if not text.lstrip("+-").isdigit() and exact != float(exact):
            raise PayloadError(path, "is not an integer in plain digits")
    elif abs(exact.adjusted()) > DECIMAL_EXPONENT_MAX or math.isinf(exact):
        raise PayloadError(path, _OUT_OF_RANGE)


def check_fits_float(number: Number, path: str) -> None:
    """Raise PayloadError if the float that a validator gets would lose digits of a number."""
    if isinstance(untyped(str(number)), Decimal):
        raise PayloadError(path, "has more digits than a validator's float; send it as a string")
