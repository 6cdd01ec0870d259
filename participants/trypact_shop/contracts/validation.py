"""Validates requests; an error names the field, the reason and the allowed values."""

import re
import unicodedata
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import cache, partial
from typing import Annotated, Any, get_type_hints

from trypact_shop.contracts.amounts import yuan
from trypact_shop.contracts.errors import Invalid, label, pieces_text

# Limits of requests to the shop; business rules (such as how many pieces one
# order may have) are settings of the participant that owns them.
ID_MAX = 2**53 - 1
CENTS_MAX = 10**12
# The goods of an order before coupons, with shipping. It bounds all payments and settlements.
ORDER_CENTS_MAX = 10**10
# In basis points: the whole price.
COMMISSION_BP_MAX = 10_000
QUANTITY_MAX = 10_000
# Pieces added to a warehouse at once.
STOCK_MAX = 10**7
LINES_MAX = 50
PARCEL_NUMBER_CHARACTERS_MAX = 32
RATING_CHARACTERS_MAX = 1_000
REQUEST_ID_CHARACTERS_MAX = 64
TEXT_CHARACTERS_MAX = 255
# An international number has at most 15 digits. People group them with spaces, dashes and the like.
_PHONE_NUMBER = re.compile(r"\+?([0-9]{7,15})")
_PHONE_SEPARATORS = re.compile(r"[\s()./\u2010-\u2015-]")


def whole(field: str, value: Any, least: int, most: int) -> None:
    """Raise Invalid unless the value is a whole number between `least` and `most`."""
    is_whole = isinstance(value, int) and not isinstance(value, bool)
    if is_whole and least <= value <= most:
        return
    if is_whole:
        raise _out_of_range(field, value, least, most, str)
    raise Invalid(field, f"must be a whole number from {least} to {most}, got {value!r}")


def _out_of_range(
    field: str, value: int, least: int, most: int, text_of: Callable[[int], str], unit: str = ""
) -> Invalid:
    got = f"{text_of(value)}{unit}"
    if value < least:
        for_user = f"{got} is too little. Enter at least {text_of(least)}{unit}"
    else:
        for_user = f"{got} is too much. Enter at most {text_of(most)}{unit}"
    bounds = f"{text_of(least)} and {text_of(most)}{unit}"
    return Invalid(field, f"must be between {bounds}, got {got}", for_user=for_user)


def pieces_left(field: str, count: int, left: int) -> None:
    """Raise Invalid unless a refund or a return has from 1 to the `left` pieces of its item."""
    if count > left:
        for_user = (
            f"You have chosen {pieces_text(count)}, but the order has only {left} left"
            if left
            else "All pieces of these goods have been refunded already"
        )
        raise Invalid(field, f"must be between 1 and {left}, got {count}", for_user=for_user)
    whole(field, count, 1, left)


def identity(field: str, value: object) -> None:
    """Raise Invalid unless the value can be an id."""
    whole(field, value, 1, ID_MAX)


def cents(field: str, value: int, least: int = 1, most: int = CENTS_MAX) -> None:
    """Raise Invalid unless the value is an amount of money in cents. The reason is in yuan."""
    if not least <= value <= most:
        raise _out_of_range(field, value, least, most, yuan, " yuan")


def order_total(goods_cents: int, shipping_cents: int) -> None:
    """Raise Invalid if the goods before coupons and the shipping fees exceed the limit."""
    cents("total_cents", goods_cents + shipping_cents, 0, ORDER_CENTS_MAX)


def quantity(field: str, value: object) -> None:
    """Raise Invalid unless the value is a number of pieces."""
    whole(field, value, 1, QUANTITY_MAX)


def text(field: str, value: object, least: int = 1, most: int = TEXT_CHARACTERS_MAX) -> None:
    """Raise Invalid unless the value is a text of `least` to `most` characters."""
    if not isinstance(value, str):
        raise Invalid(field, f"must be a string of {least} to {most} characters, got {value!r}")
    if not least <= len(value) <= most:
        problem = f"must be {least} to {most} characters long, got {len(value)}"
        for_user = "" if value else f"Enter the {label(field)}"
        raise Invalid(field, problem, for_user=for_user)
    if "\0" in value:
        raise Invalid(field, "must not contain a NUL character")


def phone_number(field: str, value: str) -> str:
    """Return the digits of a phone number as people type it. Raises Invalid."""
    found = _PHONE_NUMBER.fullmatch(_PHONE_SEPARATORS.sub("", unicodedata.normalize("NFKC", value)))
    if found is None:
        raise Invalid(
            field,
            f"must be a phone number of 7 to 15 digits, got {value!r}",
            for_user=f"“{value}” is not a phone number. Enter 7 to 15 digits",
        )
    return found[1]


def one_of[EnumT: IntEnum](kind: type[EnumT], field: str, number: int) -> EnumT:
    """Return the enum's member with this number. Raises Invalid."""
    try:
        return kind(number)
    except ValueError:
        names = ", ".join(each.name for each in kind)
        raise Invalid(field, f"must be one of {names}, got {number}") from None


def distinct(field: str, values: Sequence[int]) -> None:
    """Raise Invalid if the same id is named twice."""
    seen: set[int] = set()
    for value in values:
        if value in seen:
            raise Invalid(field, f"must not contain duplicates, got {value} twice")
        seen.add(value)


def request_id(value: str) -> None:
    """Raise Invalid unless the value can be the idempotency key of a request."""
    text("request_id", value, most=REQUEST_ID_CHARACTERS_MAX)
    if not (value.isascii() and value.isprintable()) or value.isspace():
        raise Invalid("request_id", f"must consist of visible ASCII characters, got {value!r}")


# Types for the fields of a `Checked` dataclass.
Id = Annotated[int, identity]
Version = Annotated[int, partial(whole, least=0, most=ID_MAX)]
Quantity = Annotated[int, quantity]
Cents = Annotated[int, partial(cents, least=0)]
PositiveCents = Annotated[int, cents]
# Coins or points, and an amount that may be either cents or coins.
Count = Annotated[int, partial(whole, least=0, most=CENTS_MAX)]
Amount = Annotated[int, partial(whole, least=1, most=CENTS_MAX)]
Text = Annotated[str, text]
OptionalText = Annotated[str, partial(text, least=0)]


class Checked:
    """The base of dataclasses that raise Invalid unless each field passes the check of its type."""

    __slots__ = ()

    def __post_init__(self) -> None:
        kind: type = type(self)
        for field, check in _checks_of(kind):
            check(field, getattr(self, field))
        self._check()

    def _check(self) -> None:
        """Raise Invalid if a further rule of the subclass is violated."""


@cache
def _checks_of(kind: type) -> list[tuple[str, Callable[[str, Any], None]]]:
    hints = get_type_hints(kind, include_extras=True)
    return [(name, check) for name in hints for check in getattr(hints[name], "__metadata__", ())]
