"""Copies and compares the values that an ORM loads, whatever their classes are."""

import pickle
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

# Returns what an ORM would write for a value of the attribute with the given name.
ToColumn = Callable[[str, object], object]

_IMMUTABLE = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta}
)


def copy_values(values: Iterable[tuple[str, object]], to_column: ToColumn) -> dict[str, object]:
    """Return copies, because the handler may change a value such as a JSON document in place."""
    return {
        name: value if type(value) in _IMMUTABLE else _copy(name, value, to_column)
        for name, value in values
    }


def _copy(name: str, value: object, to_column: ToColumn) -> object:
    """Return a copy that can be compared, or else the value that the column would store."""
    with suppress(Exception):
        copy = deepcopy(value)
        if type(copy).__eq__ is object.__eq__ and copy is not value:
            pickle.dumps(copy)
        return copy
    with suppress(Exception):
        return deepcopy(to_column(name, value))
    return value


def find_changes(
    copies: dict[str, object], current: Iterable[object], to_column: ToColumn
) -> set[str]:
    """Return the names of the copies that differ from the current values, in the same order."""
    return {
        name
        for (name, copy), value in zip(copies.items(), current, strict=True)
        if not (is_equal(copy, value) or is_equal(copy, _copy(name, value, to_column)))
    }


def is_equal(first: Any, second: Any) -> bool:
    """Whether two values are equal, or have the same contents."""
    # The comparison can raise, for example because an array of numpy has no truth value.
    with suppress(Exception):
        if first == second:
            return True
    # The pickles are compared, because NaN and the copies of an object without `__eq__` are
    # unequal.
    with suppress(Exception):
        return pickle.dumps(first) == pickle.dumps(second)
    return False
