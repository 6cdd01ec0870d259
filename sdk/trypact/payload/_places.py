"""The decimal places that the type of an amount declares.

Databases round without an error: a Try and a Cancel of 1.005 turn a balance of 10.00 into 10.01.
The check follows the decoded value and its annotations, so it is the same for all kinds of models.
"""

import dataclasses
import math
from contextlib import suppress
from decimal import MAX_PREC, Context, Decimal
from functools import cache
from types import GenericAlias, NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from trypact._base_errors import PayloadError

Annotation = type | GenericAlias | UnionType
# An annotation, and the decimal places that it declares.
Alternative = tuple[Annotation, int | None]
# In `Annotated`, marks an optional field whose model replaces a null by the field's default.
NULL_IS_DEFAULT: Final = "null is the default"
_EXACT = Context(prec=MAX_PREC, traps=[])


@dataclasses.dataclass(frozen=True)
class Places:
    """Declares the decimal places of an amount, which must match its database column.

    A Try or a message with more places is refused, because the database would round the amount.
    Trailing zeros do not count.

    Raises:
        ValueError: the number of places is not an integer of at least 0.

    >>> from dataclasses import dataclass
    >>> from decimal import Decimal
    >>> from typing import Annotated
    >>> @dataclass
    ... class Payment:
    ...     amount: Annotated[Decimal, Places(2)]
    """

    # The name of pydantic's constraint, so that both are read alike.
    decimal_places: int

    def __post_init__(self) -> None:
        if type(self.decimal_places) is not int or self.decimal_places < 0:
            raise ValueError(
                f"places must be an integer of at least 0, got {self.decimal_places!r}"
            )


def decimal_places(number: Decimal | float | str) -> float:
    """Return the places of a number without trailing zeros; infinitely many if it is not finite."""
    exponent = _EXACT.create_decimal(str(number)).normalize(_EXACT).as_tuple().exponent
    return max(-exponent, 0) if isinstance(exponent, int) else math.inf


def check_places(value: object, type_: Annotation) -> None:
    """Raise PayloadError if a number in a value has more places than its type declares."""
    if _declares_places(type_):
        _check(value, alternatives(type_), "")


def _check(value: object, types: list[Alternative], path: str) -> None:
    if isinstance(value, Decimal | float | str):
        allowed = max((places for _, places in types if places is not None), default=None)
        # In a decoded value, a string belongs to another member of the union.
        is_word = isinstance(value, str) and any(places is None for _, places in types)
        if allowed is not None and not is_word and decimal_places(value) > allowed:
            raise PayloadError(path, f"would be rounded; use at most {allowed} decimal places")
    elif isinstance(value, dict):
        for key, item in value.items():
            _check(item, _types_at(types, key), f"{path}.{key}".lstrip("."))
    elif field_types(type(value)):
        declared = next((each for each, _ in types if get_origin(each) is type(value)), type(value))
        for name, type_ in field_types(declared).items():
            _check(getattr(value, name, None), alternatives(type_), f"{path}.{name}".lstrip("."))
    elif isinstance(value, list | tuple | set | frozenset):
        for index, item in enumerate(value):
            _check(item, _types_at(types, index), f"{path}[{index}]")


def _types_at(types: list[Alternative], key: str | int) -> list[Alternative]:
    """Return the alternatives for an item of a collection, which inherits its places."""
    found = []
    for type_, places in types:
        items = [each for each in get_args(type_) if each is not ...] or [object]
        is_positional = get_origin(type_) is tuple and isinstance(key, int) and key < len(items)
        item = field_types(type_).get(str(key), items[int(key) if is_positional else -1])
        found += alternatives(item, places)
    return found


@cache
def _declares_places(type_: Annotation) -> bool:
    types = [type_]
    # The list grows during the loop, and ends the recursion of a model that contains itself.
    for outer in types:
        for each, places in alternatives(outer):
            if places is not None:
                return True
            types += [
                one for one in (*get_args(each), *field_types(each).values()) if one not in types
            ]
    return False


def alternatives(type_: Annotation, places: int | None = None) -> list[Alternative]:
    """Return the members of a union except None, or the type itself, each with its places."""
    origin, arguments = get_origin(type_), get_args(type_)
    if origin is Annotated:
        # pydantic's `Field` keeps its constraints in a list.
        marks = [mark for each in arguments[1:] for mark in getattr(each, "metadata", [each])]
        declared = [getattr(mark, "decimal_places", None) for mark in marks]
        return alternatives(
            arguments[0], min((n for n in declared if n is not None), default=places)
        )
    if origin in (Union, UnionType, Required, NotRequired, Final):
        return [one for each in arguments for one in alternatives(each, places)]
    if aliased := getattr(type_, "__supertype__", None) or getattr(type_, "__value__", None):
        return alternatives(_substituted(aliased, type_), places)
    return [] if type_ is NoneType else [(type_, places)]


def allows_null(type_: Annotation) -> bool:
    """Whether a decoded value of a type can be None."""
    origin, arguments = get_origin(type_), get_args(type_)
    if origin is Annotated:
        return NULL_IS_DEFAULT not in arguments[1:] and allows_null(arguments[0])
    if origin in (Union, UnionType, Required, NotRequired, Final):
        return any(map(allows_null, arguments))
    aliased = getattr(type_, "__supertype__", None) or getattr(type_, "__value__", None)
    return allows_null(_substituted(aliased, type_)) if aliased else type_ is NoneType


def field_types(type_: Annotation) -> dict[str, Annotation]:
    """Return the annotations of a model's fields; nothing for another type."""
    model = get_origin(type_) or type_
    fields = _field_types(model) if isinstance(model, type) else {}
    return (
        fields if model is type_ else {name: _substituted(fields[name], type_) for name in fields}
    )


def _substituted(inner: Annotation, generic: Annotation) -> Annotation:
    """Return an annotation within a generic class or alias, with that one's type arguments."""
    parameters = getattr(get_origin(generic), "__parameters__", ())
    given = dict(zip(parameters, get_args(generic), strict=False))
    if given and get_origin(inner) and (free := getattr(inner, "__parameters__", ())):
        alias: Any = inner
        inner = alias[tuple(given.get(each, each) for each in free)]
    return given.get(inner, inner) if isinstance(inner, TypeVar) else inner


@cache
def _field_types(model: type) -> dict[str, Annotation]:
    if hasattr(model, "model_fields") and hasattr(model, "model_rebuild"):
        model.model_rebuild(raise_errors=False)
        return {name: field.rebuild_annotation() for name, field in model.model_fields.items()}
    if (
        dataclasses.is_dataclass(model)
        or hasattr(model, "__struct_fields__")
        or issubclass(model, dict | tuple)
    ):
        # The class of a result is only encoded, so its annotations may name undefined types.
        with suppress(NameError):
            hints = get_type_hints(model, include_extras=True)
            # The default of a dataclass's field may be pydantic's `Field`.
            for name, field in getattr(model, "__dataclass_fields__", {}).items():
                if hasattr(field.default, "metadata"):
                    hints[name] = Annotated[hints[name], field.default]
            return hints
    return {}
