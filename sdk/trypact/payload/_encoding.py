"""Encodes values as JSON, and decodes JSON to the type that the caller declares."""

import dataclasses
import json
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal, InvalidOperation
from enum import Enum
from functools import cache, partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    overload,
)
from uuid import UUID

from trypact._base_errors import PayloadError
from trypact._shared.protocol.limits import PAYLOAD_DEPTH_MAX
from trypact.payload._models import codec_of, join_path
from trypact.payload._numbers import Number, check_number, untyped
from trypact.payload._places import check_places

_Reader = Callable[[Any, str], Any]


def encode(value: Any) -> bytes:
    """Encode a dataclass, model, dict, list, scalar, bytes or None.

    A model is a msgspec struct, a pydantic model or a protobuf message. Dates become ISO 8601,
    Decimals and UUIDs strings, enums their values.

    Raises:
        PayloadError: the value contains another type, NaN, infinity, or a key that is not a string.
    """
    if value is None:
        return b""
    if isinstance(value, bytes):
        return value
    return _JSON.encode(_to_json(value, "", 0)).encode("utf-8", "surrogatepass")


_JSON = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)


def _to_json(value: Any, path: str, depth: int) -> Any:
    if isinstance(value, Enum):
        return _to_json(value.value, path, depth)
    if value is None or isinstance(value, str | bool | int):
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise PayloadError(path, f"is {value}, which JSON does not support")
        return value
    if isinstance(value, datetime | date):
        return value.isoformat()
    if isinstance(value, Decimal):
        check_number(value, path)
    if isinstance(value, Decimal | UUID):
        return str(value)
    if depth > PAYLOAD_DEPTH_MAX:
        raise PayloadError(path, f"is nested deeper than {PAYLOAD_DEPTH_MAX} levels")
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        items = [(field.name, getattr(value, field.name)) for field in dataclasses.fields(value)]
        return {
            name: item
            if type(item) in _JSON_SCALARS
            else _to_json(item, join_path(path, name), depth + 1)
            for name, item in items
        }
    if isinstance(value, dict):
        return {
            _key(key, path): (
                item
                if type(item) in _JSON_SCALARS
                else _to_json(item, join_path(path, str(key)), depth + 1)
            )
            for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [
            item if type(item) in _JSON_SCALARS else _to_json(item, f"{path}[{i}]", depth + 1)
            for i, item in enumerate(value)
        ]
    model: Any = type(value)
    if (codec := codec_of(model)) is not None:
        return _to_json(codec.to_json(value, path), path, depth + 1)
    raise PayloadError(path, f"is of type {model.__name__}, which is not supported")


# These need no conversion. Skipping the call and its path saves time.
_JSON_SCALARS = frozenset((str, bool, int, NoneType))


def _key(key: Any, path: str) -> str:
    if not isinstance(key, str):
        raise PayloadError(path, f"must have only string keys, got {key!r}")
    return key


@overload
def decode[ValueT](
    data: bytes, as_type: type[ValueT], *, strict: bool = False, places: bool = True
) -> ValueT: ...
@overload
def decode(data: bytes, as_type: Any, *, strict: bool = False, places: bool = True) -> Any: ...
def decode(data: bytes, as_type: Any = dict, *, strict: bool = False, places: bool = True) -> Any:
    """Decode a payload or result.

    Args:
        data: JSON in UTF-8, or any bytes for the type `bytes`.
        as_type: `bytes` for the undecoded data; or a dataclass, a msgspec struct, a pydantic model,
            a protobuf message, a scalar, or lists, dicts, tuples, unions and Literals of them.
            `dict` and `Any` accept plain JSON values, in which a number with more digits than a
            float has is a Decimal.
        strict: reject the unknown fields of dataclasses and protobuf messages instead of ignoring
            them. For structs and pydantic models, their own configuration applies.
        places: reject a number with more decimal places than its `Places` declares.

    Raises:
        PayloadError: a field is invalid or missing. The error has the path of the first such field.
    """
    if as_type is bytes:
        return data
    value = _parsed(data) if data else None
    if value is None and as_type is dict:
        return {}
    try:
        decoded = _reader(as_type, strict)(value, "")
        if places:
            check_places(decoded, as_type)
        return decoded
    except RecursionError:
        raise PayloadError("", "is nested too deeply") from None
    except InvalidOperation:
        # From an exponent that no Decimal has, or from a model's validator that compares a NaN.
        raise PayloadError("", "has a number that is not finite, or out of range") from None


def require_decodable(as_type: Any) -> None:
    """Raise TypeError for a type that `decode` does not support."""
    if as_type is not bytes:
        _reader(as_type, False)


def _parsed(data: bytes) -> Any:
    try:
        return _DECODER.decode(data.decode("utf-8", "surrogatepass"))
    except (ValueError, RecursionError) as error:
        raise PayloadError(
            "", f"is not JSON ({error}); use the type bytes, or Call[bytes], for other data"
        ) from None


def _no_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")


# `json.loads` with an argument would create a decoder for each payload.
_DECODER = json.JSONDecoder(parse_constant=_no_constant, parse_float=Number)
# Checks the syntax only. It leaves numbers as text, because Python limits the digits of integers.
JSON_SYNTAX = json.JSONDecoder(parse_constant=_no_constant, parse_int=str, parse_float=str)


# ---------------------------------------------------------------- readers, one for each type


@cache
def _reader(wanted: Any, strict: bool) -> _Reader:
    """Return the function that converts a plain JSON value to that type."""
    if wanted is Any:
        return _plain
    if dataclasses.is_dataclass(wanted) and isinstance(wanted, type):
        return _dataclass_reader(wanted, strict)
    if wanted in _SCALARS:
        return _SCALARS[wanted]
    origin, arguments = get_origin(wanted) or wanted, get_args(wanted)
    if origin is Annotated:
        return _reader(arguments[0], strict)
    if origin in (Union, UnionType):
        return _union_reader(arguments, strict)
    if origin is Literal:
        return _literal_reader(arguments)
    if origin is list:
        return _list_reader(list, arguments[0] if arguments else Any, strict)
    if origin is tuple:
        return _tuple_reader(arguments, strict)
    if origin is dict:
        return _dict_reader(arguments[1] if arguments else Any, strict)
    if isinstance(origin, type) and issubclass(origin, Enum):
        return _enum_reader(origin)
    if isinstance(origin, type) and (codec := codec_of(origin)) is not None:
        return partial(codec.from_json, wanted, strict=strict)
    raise TypeError(
        f"{wanted!r} is not a supported payload type; use dataclasses, msgspec structs, "
        "pydantic models, protobuf messages, or lists, dicts, tuples and unions of them and of "
        "scalars"
    )


def _wrong(value: Any, path: str, wanted: str) -> PayloadError:
    given = "null" if value is None else _JSON_NAMES.get(type(value), "a value")
    error = PayloadError(path, f"is {given}, not {wanted}")
    error._expected = wanted  # noqa: SLF001 (own class)
    return error


_JSON_NAMES: dict[type, str] = {
    str: "a string",
    int: "an integer",
    Number: "a number",
    bool: "a boolean",
    list: "an array",
    dict: "an object",
}


def _exactly(wanted: type, name: str) -> _Reader:
    def read(value: Any, path: str) -> Any:
        # isinstance would accept a bool as an int.
        if type(value) is not wanted:
            raise _wrong(value, path, name)
        return value

    return read


def _plain(value: Any, path: str) -> Any:
    if type(value) is Number:
        check_number(value, path)
        return untyped(str(value))
    if type(value) is dict or type(value) is list:
        value = value.copy()
        for key, item in value.items() if type(value) is dict else enumerate(value):
            if type(item) not in _JSON_SCALARS:
                value[key] = _plain(item, join_path(path, key))
    return value


def _decimal(value: Any, path: str) -> Decimal:
    if type(value) not in (str, int, Number):
        raise _wrong(value, path, "a decimal number")
    check_number(value, path)
    try:
        return Decimal(str(value))
    except InvalidOperation:
        raise PayloadError(path, "is not a decimal number") from None


def _float(value: Any, path: str) -> float:
    if type(value) not in (int, Number):
        raise _wrong(value, path, "a number")
    check_number(value, path)
    return float(value)


def _from_text(parse: Callable[[str], Any], name: str) -> _Reader:
    def read(value: Any, path: str) -> Any:
        if type(value) is not str:
            raise _wrong(value, path, f"{name} in a string")
        try:
            return parse(value)
        except ValueError:
            raise PayloadError(path, f"is not {name}") from None

    return read


_SCALARS: dict[Any, _Reader] = {
    str: _exactly(str, "a string"),
    int: _exactly(int, "an integer"),
    bool: _exactly(bool, "a boolean"),
    NoneType: _exactly(NoneType, "null"),
    None: _exactly(NoneType, "null"),
    float: _float,
    Decimal: _decimal,
    UUID: _from_text(UUID, "a UUID"),
    datetime: _from_text(datetime.fromisoformat, "a date and time"),
    date: _from_text(date.fromisoformat, "a date"),
}


def _dataclass_reader(wanted: type[Any], strict: bool) -> _Reader:
    # The fields' readers are built on use, because a dataclass may contain itself.
    hints = get_type_hints(wanted)
    fields = [field for field in dataclasses.fields(wanted) if field.init]
    names = {field.name for field in fields}
    known = ", ".join(field.name for field in fields) or "no fields"
    required = [
        field.name
        for field in fields
        if field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
    ]

    def read(value: Any, path: str) -> Any:
        if type(value) is not dict:
            raise _wrong(value, path, f"an object of {', '.join(sorted(names))}")
        for name in required:
            if name not in value:
                raise PayloadError(join_path(path, name), "is missing")
        arguments = {}
        for name, item in value.items():
            if name in names:
                arguments[name] = _reader(hints[name], strict)(item, join_path(path, name))
            elif strict:
                why = f"is not a field of {wanted.__name__}, which has {known}"
                raise PayloadError(join_path(path, name), why)
        try:
            return wanted(**arguments)
        except (ValueError, TypeError) as error:
            # Raised by the dataclass's __post_init__.
            why = str(error) or "is not valid"
            raise PayloadError(path, why, is_sentence=bool(str(error))) from error

    return read


def _union_reader(options: tuple[Any, ...], strict: bool) -> _Reader:
    accepts_null = NoneType in options

    def read(value: Any, path: str) -> Any:
        if value is None and accepts_null:
            return None
        candidates = options
        if not strict:
            # An option with all fields of the value fits better than an earlier one without some.
            with suppress(PayloadError):
                return read_strictly(value, path)
            candidates = tuple(sorted(options, key=partial(_count_unknown_fields, value)))
        failures = []
        for option in candidates:
            try:
                return _reader(option, strict)(value, path)
            except PayloadError as error:
                if option is not NoneType:
                    failures.append(error)
        if len(failures) == 1:
            raise failures[0]
        why = "; or ".join(error.why for error in failures)
        raise PayloadError(path, why, is_sentence=failures[0].is_sentence)

    read_strictly = read if strict else _union_reader(options, strict=True)
    return read


def _count_unknown_fields(value: Any, wanted: Any) -> int:
    if not dataclasses.is_dataclass(wanted) or not isinstance(value, dict):
        return 0
    return len(value.keys() - {field.name for field in dataclasses.fields(wanted)})


def _literal_reader(options: tuple[Any, ...]) -> _Reader:
    def read(value: Any, path: str) -> Any:
        value = _plain(value, path)
        for option in options:
            if type(option) is type(value) and option == value:
                return option
        raise PayloadError(path, f"must be one of {', '.join(map(repr, options))}")

    return read


def _enum_reader(wanted: type[Enum]) -> _Reader:
    read_value = _literal_reader(tuple(member.value for member in wanted))
    return lambda value, path: wanted(read_value(value, path))


def _list_reader(make: Callable[[list[Any]], Any], item_type: Any, strict: bool) -> _Reader:
    def read(value: Any, path: str) -> Any:
        if type(value) is not list:
            raise _wrong(value, path, "an array")
        read_item = _reader(item_type, strict)
        return make([read_item(item, f"{path}[{i}]") for i, item in enumerate(value)])

    return read


def _tuple_reader(item_types: tuple[Any, ...], strict: bool) -> _Reader:
    if not item_types:
        return _list_reader(tuple, Any, strict)
    if len(item_types) == 2 and item_types[1] is Ellipsis:
        return _list_reader(tuple, item_types[0], strict)

    def read(value: Any, path: str) -> Any:
        if type(value) is not list or len(value) != len(item_types):
            raise _wrong(value, path, f"an array of {len(item_types)}")
        return tuple(
            _reader(item_type, strict)(item, f"{path}[{i}]")
            for i, (item_type, item) in enumerate(zip(item_types, value, strict=True))
        )

    return read


def _dict_reader(item_type: Any, strict: bool) -> _Reader:
    def read(value: Any, path: str) -> Any:
        if type(value) is not dict:
            raise _wrong(value, path, "an object")
        read_item = _reader(item_type, strict)
        return {name: read_item(item, join_path(path, name)) for name, item in value.items()}

    return read
