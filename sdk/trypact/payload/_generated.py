"""Finds the values that a class generates while a payload is decoded, and restores them later.

Each operation of a branch decodes the payload again, so a generated id or time would differ between
a Try and its Cancel. A value counts as generated in these cases:

* It comes from a default factory.
* A hook such as a validator has set it, and a second decoding gives another value.
* A hook has set it, the payload lacks it, and it looks like a time. Two decodings can read the same
  second or day from a clock.

The other values that a hook sets are not kept, because they may be copies of secrets.

The stored form is a JSON object that mirrors the request, and has only the generated values:
`{"lines":{"0":{"id":"5f1c"}}}`. A value regains its type from the new value that it replaces.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from typing import Any, NamedTuple, get_args, get_origin

from trypact._base_errors import PayloadError
from trypact.payload._fields import ABSENT, Field, fields_of, has_hooks, with_attributes
from trypact.payload._places import alternatives, field_types

_CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool, Decimal)
_PLAIN = (str, int, float, bool, type(None))
_COLLECTIONS = (list, tuple, set, frozenset)
# A date, a time of day, or the seconds or milliseconds since 1970.
_TIME = re.compile(
    r"(?<!\d)(20[2-9]\d-?[01]\d-?[0-3]\d|\d\d:\d\d:\d\d|(1[7-9]|2[01])\d{8}(\d{3})?(?!\d))"
)
_UNDECLARED = Field()

_Path = tuple[str, ...]


class _Candidate(NamedTuple):
    """A value that comes neither from the payload nor from a constant default."""

    stored: object
    is_from_factory: bool
    is_missing: bool


def may_generate(type_: Any) -> bool:
    """Whether a type has a default factory or a hook, at any depth."""
    return _has_factories(type_) or _has_hooks(type_)


def generated_values(
    request: object, type_: Any, payload: bytes, decode_again: Callable[[], object]
) -> str:
    """Return the stored form of the generated values in a decoded payload; "" if it has none."""
    sent = json.loads(payload.decode("utf-8", "surrogatepass") or "null")
    found = dict(_candidates(request, sent, _UNDECLARED, False, (), ()))
    generated = {path for path, candidate in found.items() if candidate.is_from_factory}
    if len(generated) < len(found) and _has_hooks(type_):
        again = dict(_candidates(decode_again(), sent, _UNDECLARED, False, (), ()))
        for path, candidate in found.items():
            if candidate != again.get(path) or (
                candidate.is_missing and _TIME.search(str(candidate.stored))
            ):
                generated.add(path)
    tree: dict[str, Any] = {}
    for path in filter(generated.__contains__, found):
        node = tree
        for step in path[:-1]:
            node = node.setdefault(step, {})
        node[path[-1]] = found[path].stored
    return json.dumps(tree, separators=(",", ":")) if tree else ""


def with_generated(request: object, stored: str) -> object:
    """Return a decoded payload with the values of `generated_values`. Raises PayloadError."""
    try:
        return _restored(request, json.loads(stored))
    except (ArithmeticError, TypeError, ValueError) as error:
        raise PayloadError("", "has a generated value that no longer fits its field") from error


def without_generated(request: object, stored: str) -> object:
    """Return a decoded payload with None in place of the values of `generated_values`."""

    def blank(tree: object) -> object:
        return (
            {step: blank(part) for step, part in tree.items()} if isinstance(tree, dict) else None
        )

    return _restored(request, blank(json.loads(stored)))


# ---------------------------------------------------------------- types


@cache
def _models_in(type_: Any) -> list[Any]:
    types, models = [type_], []
    # The list grows during the loop, and ends the recursion of a model that contains itself.
    for outer in types:
        for each, _ in alternatives(outer):
            inner = [*get_args(each), *field_types(each).values()]
            model = get_origin(each) or each
            if isinstance(model, type) and (fields := fields_of(model)) is not None:
                models.append(model)
                inner += [field.annotation for field in fields.values()]
            types += [one for one in inner if one not in types]
    return models


@cache
def _has_factories(type_: Any) -> bool:
    fields = [field for model in _models_in(type_) for field in (fields_of(model) or {}).values()]
    return any(map(_generates, fields))


@cache
def _has_hooks(type_: Any) -> bool:
    return any(map(has_hooks, _models_in(type_)))


def _generates(field: Field) -> bool:
    """Whether a field has a factory that can vary. The fields of a model answer for themselves."""
    is_model = isinstance(field.factory, type) and fields_of(field.factory) is not None
    return not (field.factory is None or field.factory in _CONSTANT_FACTORIES or is_model)


# ---------------------------------------------------------------- values


def _candidates(
    value: Any, sent: Any, field: Field, is_from_factory: bool, path: _Path, outer: tuple[int, ...]
) -> Iterator[tuple[_Path, _Candidate]]:
    """Yield the candidates in a value. `outer` has the ids of the values that contain it."""
    if value is field.default or id(value) in outer:
        return
    is_from_factory = is_from_factory or (sent is ABSENT and _generates(field))
    if _has_parts(value):
        for step, part, sent_part, declared in _parts(value, sent):
            if type(part) not in _PLAIN or part != sent_part:
                inside = (*path, step), (*outer, id(value))
                yield from _candidates(part, sent_part, declared, is_from_factory, *inside)
    elif path and (stored := _stored(value)) is not ABSENT and stored not in (sent, []):
        yield path, _Candidate(stored, is_from_factory, sent is ABSENT or not sent)


def _has_parts(value: object) -> bool:
    """Whether a value is stored in parts. A collection of simple values is stored whole."""
    if isinstance(value, list | tuple):
        return any(map(_has_parts, value))
    model: Any = type(value)
    return isinstance(value, dict) or fields_of(model) is not None


def _parts(value: Any, sent: Any) -> Iterator[tuple[str, Any, Any, Field]]:
    """Yield the name of each part, its value, its value in the payload, and its declaration."""
    # A list can also stand for a model, such as a struct with `array_like`.
    given = dict(enumerate(sent)) if isinstance(sent, list) else sent
    given = given if isinstance(given, dict) else {}
    if isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield str(key), item, given.get(key, given.get(str(key), ABSENT)), _UNDECLARED
        return
    model: Any = type(value)
    fields = dict(fields_of(model) or {})
    for name in getattr(value, "__dict__", ()):
        fields.setdefault(name, _UNDECLARED)
    for place, (name, field) in enumerate(fields.items()):
        missing = None if name in getattr(value, "model_fields_set", ()) else ABSENT
        sent_part = next((given[key] for key in (*field.keys, place) if key in given), missing)
        yield name, getattr(value, name, field.default), sent_part, field


def _stored(value: Any) -> object:
    """Return a value without parts as plain JSON; ABSENT for an object such as a lock."""
    if type(value) in _PLAIN:
        return value
    if isinstance(value, _COLLECTIONS):
        items = list(map(_stored, value))
        return ABSENT if ABSENT in items else items
    if isinstance(value, Enum):
        return _stored(value.value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, bytes):
        return value.hex()
    model: Any = type(value)
    if model.__eq__ is not object.__eq__:
        # A UUID, a Decimal and most other classes of ids can be created from their text.
        with suppress(Exception):
            text = str(value.get_secret_value() if hasattr(value, "get_secret_value") else value)
            if model(text) == value:
                return text
    return ABSENT


def _restored(new: Any, stored: Any) -> Any:
    """Return a stored value, with the types and the other parts of a newly decoded value."""
    if isinstance(stored, dict):
        if not _has_parts(new):
            return new
        parts = {step: part for step, part, _, _ in _parts(new, ABSENT)}
        changed = {step: _restored(parts[step], stored[step]) for step in stored if step in parts}
        if isinstance(new, dict):
            return {key: changed.get(str(key), item) for key, item in new.items()}
        if isinstance(new, list | tuple):
            return _collection(new, list((parts | changed).values()))
        return with_attributes(new, changed)
    if isinstance(stored, list):
        samples = list(new) if isinstance(new, _COLLECTIONS) and new else [None]
        items = [_restored(samples[n % len(samples)], item) for n, item in enumerate(stored)]
        return _collection(new, items) if isinstance(new, _COLLECTIONS) else items
    return stored if stored is None or type(new) in _PLAIN else _converted(new, stored)


def _collection(new: Any, items: list[Any]) -> Any:
    return type(new)(*items) if hasattr(new, "_fields") else type(new)(items)


def _converted(new: Any, stored: Any) -> Any:
    if isinstance(new, datetime) and new.tzinfo:
        return new.fromisoformat(stored).astimezone(new.tzinfo)
    if isinstance(new, date | time):
        return new.fromisoformat(stored)
    if isinstance(new, timedelta):
        return timedelta(seconds=stored)
    return bytes.fromhex(stored) if isinstance(new, bytes) else type(new)(stored)
