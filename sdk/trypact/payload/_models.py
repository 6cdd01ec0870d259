"""Converts the models of msgspec, pydantic and protobuf to and from plain JSON values.

Each library validates its own models. No library is imported here before the service uses one of
its models. All payloads are JSON on the wire, also those of protobuf: equal messages are then equal
bytes, which protobuf's binary form does not guarantee, and operators can read them.
"""

import json
import re
from collections import deque
from collections.abc import Iterable, Iterator
from decimal import Decimal
from functools import cache
from itertools import chain
from typing import (
    Any,
    Protocol,
)

from google.protobuf.message import Message
lazy import msgspec
lazy from google.protobuf import json_format
lazy from google.protobuf.message_factory import GetMessageClass

from trypact._base_errors import PayloadError
from trypact.payload._numbers import Number, check_fits_float, check_number, untyped

# Among the core schemas of a value, it stands for code that gets the value before pydantic does.
_VALIDATOR = {"type": "validator"}
_SEQUENCES = (list, tuple, deque)


class Codec(Protocol):
    """Converts the models of one library."""

    def handles(self, model: type[Any]) -> bool:
        """Return whether the type is a model of this library."""
        ...

    def to_json(self, value: Any, path: str) -> Any:
        """Convert a model to plain JSON values. Raises PayloadError."""
        ...

    def from_json(self, model: Any, value: Any, path: str, *, strict: bool) -> Any:
        """Convert plain JSON values to a model. Raises PayloadError.

        `strict` rejects unknown fields, if the model's own configuration does not decide that.
        """
        ...


@cache
def codec_of(model: Any) -> Codec | None:
    """Return the codec for a type; None if it is not a model of a supported library."""
    return next((codec for codec in _CODECS if codec.handles(model)), None)


def join_path(path: str, name: str | int) -> str:
    """Return the path of a field of an object, or of an item of an array."""
    if isinstance(name, int):
        return f"{path}[{name}]"
    return f"{path}.{name}" if path else name


def _check_numbers(value: Any, path: str, types: Any = Decimal) -> None:
    """Check the numbers of these types in a model, and in its collections."""
    if isinstance(value, types):
        check_number(value, path)
    elif isinstance(value, dict):
        for name, item in value.items():
            _check_numbers(item, join_path(path, str(name)), types)
    elif isinstance(value, list | tuple | set | frozenset):
        for index, item in enumerate(value):
            _check_numbers(item, join_path(path, index), types)
    elif names := getattr(value, "__struct_fields__", getattr(value, "__dataclass_fields__", ())):
        _check_numbers({name: getattr(value, name, None) for name in names}, path, types)


class _Msgspec:
    """msgspec structs, converted in strict mode."""

    def handles(self, model: type[Any]) -> bool:
        return hasattr(model, "__struct_fields__") and hasattr(model, "__struct_config__")

    def to_json(self, value: Any, path: str) -> Any:
        _check_numbers(value, path)
        try:
            return msgspec.to_builtins(value, str_keys=True, order="deterministic")
        except (TypeError, ValueError) as error:
            raise PayloadError(path, str(error), is_sentence=True) from error

    def from_json(self, model: Any, value: Any, path: str, *, strict: bool) -> Any:
        try:
            # Only from JSON does msgspec read a number as exactly as the type of its field allows.
            data = msgspec.json.encode(value, enc_hook=lambda number: msgspec.Raw(str(number)))
            struct = msgspec.json.Decoder(model, float_hook=untyped).decode(data)
        except (msgspec.DecodeError, UnicodeError) as error:
            reason, _, place = str(error).partition(" - at `$")
            inside = place.rstrip("`").removeprefix(".")
            raise PayloadError(_join_inner_path(path, inside), reason, is_sentence=True) from error
        _check_numbers(struct, path)
        return struct


class _Pydantic:
    """pydantic models, by alias, validated as JSON input."""

    def handles(self, model: type[Any]) -> bool:
        return hasattr(model, "model_validate_json") and hasattr(model, "model_fields")

    def to_json(self, value: Any, path: str) -> Any:
        try:
            plain = value.model_dump(mode="json", by_alias=True, round_trip=True)
            fields = value.model_dump(by_alias=True, round_trip=True)
            # In a field without a type, pydantic has replaced a NaN by null.
            _check_numbers(fields, path, Decimal | float)
            return _in_order(plain, fields)
        except ValueError as error:
            raise PayloadError(path, str(error), is_sentence=True) from error

    def from_json(self, model: Any, value: Any, path: str, *, strict: bool) -> Any:
        model.model_rebuild()
        value = _for_pydantic(value, [model.__pydantic_core_schema__], {}, path)
        try:
            return model.model_validate_json(json.dumps(value))
        except ValueError as error:
            first = error.errors()[0]  # type: ignore[attr-defined]
            for name in first["loc"]:
                path = join_path(path, name)
            raise PayloadError(path, first["msg"], is_sentence=True) from error


def _for_pydantic(value: Any, schemas: list[Any], named: dict[str, Any], path: str) -> Any:
    """Check the numbers in plain JSON values, and replace those of Decimals by their text.

    pydantic reads each JSON number as a float first, which loses the scale and further digits.
    A validator still gets that float, because it may treat a string differently.
    `schemas` are the core schemas that may apply to the value, and `named` collects definitions.
    """
    schemas = [option for schema in schemas for option in _options(schema, named)]
    if isinstance(value, dict | list):
        copy: Any = value.copy()
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            inside = [each for schema in schemas for each in _schemas_at(schema, key)]
            copy[key] = _for_pydantic(item, inside, named, join_path(path, key))
        return copy
    has_validator = _VALIDATOR in schemas
    types = {schema["type"] for schema in schemas if schema is not _VALIDATOR}
    is_numeric = bool(types) and types <= {"int", "float", "decimal"}
    if is_numeric or (types and isinstance(value, Number)):
        # A validator may convert a fraction to an integer, such as dollars to cents.
        may_convert = has_validator and not (isinstance(value, Number) and value.is_integer())
        check_number(value, path, is_integer=types == {"int"} and not may_convert)
    if not isinstance(value, Number) or types == {"float"}:
        return value
    if has_validator:
        check_fits_float(value, path)
    if has_validator or types == {"int"}:
        return value
    is_decimal = is_numeric and "float" not in types
    return str(value) if is_decimal or isinstance(untyped(str(value)), Decimal) else value


def _options(schema: Any, named: dict[str, Any]) -> list[Any]:
    """Return the alternatives of a core schema without wrappers, and `_VALIDATOR` if it has one."""
    if isinstance(schema, tuple):  # a choice with its label
        schema = schema[0]
    named.update((each["ref"], each) for each in schema.get("definitions", ()))
    inner = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
    inner = inner or named.get(schema.get("schema_ref"))
    choices = [inner] if inner else schema.get("choices") or schema.get("steps", ())
    choices = choices.values() if isinstance(choices, dict) else choices
    options = [option for choice in choices for option in _options(choice, named)] or [schema]
    if (
        schema.get("type") in ("function-before", "function-wrap", "function-plain")
        or schema.get("custom_init")
        or callable(schema.get("discriminator"))
    ):
        options.append(_VALIDATOR)
    return options


def _schemas_at(schema: Any, key: str | int) -> list[Any]:
    """Return the core schemas for a field, an item, or (before 2.14) a NamedTuple's argument."""
    if schema is _VALIDATOR:
        return [schema]
    if items := schema.get("items_schema" if isinstance(key, int) else "values_schema"):
        return [items[min(int(key), len(items) - 1)] if isinstance(items, list) else items]
    fields = schema.get("fields") or schema.get("arguments_schema", {}).get("arguments_schema", {})
    found = []
    for place, field in enumerate(fields) if isinstance(fields, list) else fields.items():
        alias = field.get("validation_alias")
        route = alias if isinstance(alias, list) else [alias]
        routes = route if isinstance(route[0], list) else [route]
        if key in (place, field.get("name")) or [key] in routes:
            found.append(field)
        for first, *rest in routes:
            if first == key and rest:
                # The rest of an AliasPath is the alias of a field without a name, one level down.
                below = {None: {**field, "name": None, "validation_alias": rest}}
                found.append({"type": "any", "fields": below})
    return found


def _in_order(plain: Any, value: Any) -> Any:
    """Return `plain` with sorted sets, because their order differs between processes."""
    if isinstance(value, set | frozenset) and isinstance(plain, list):
        # The two forms of a set have different orders, so their items cannot be paired.
        shape = _common_shape(value)
        return sorted((_in_order(item, shape) for item in plain), key=json.dumps)
    if isinstance(value, dict) and isinstance(plain, dict) and len(value) == len(plain):
        items = zip(plain.items(), value.values(), strict=True)
        return {name: _in_order(item, inside) for (name, item), inside in items}
    if isinstance(value, _SEQUENCES) and isinstance(plain, list) and len(value) == len(plain):
        return [_in_order(item, inside) for item, inside in zip(plain, value, strict=True)]
    return plain


def _common_shape(values: Iterable[Any]) -> Any:
    """Return a value that has a set in each place in which all these items of a set have one."""
    items = [item for item in values if item is not None]
    if items and all(isinstance(item, frozenset) for item in items):
        return frozenset([_common_shape(chain(*items))])
    if items and all(isinstance(item, tuple) and len(item) == len(items[0]) for item in items):
        return tuple(map(_common_shape, zip(*items, strict=True)))
    return None


class _Protobuf:
    """protobuf messages, as protobuf JSON with the field names of the .proto file."""

    def handles(self, model: type[Any]) -> bool:
        return issubclass(model, Message)

    def to_json(self, value: Any, path: str) -> Any:
        try:
            plain = json_format.MessageToDict(value, preserving_proto_field_name=True)
        except (json_format.Error, TypeError, ValueError) as error:
            raise PayloadError(path, str(error), is_sentence=True) from error
        return _known_fields(value.DESCRIPTOR, plain, path, strict=True)

    def from_json(self, model: Any, value: Any, path: str, *, strict: bool) -> Any:
        # protobuf's own error for other values depends on the message type.
        if not isinstance(value, dict) and not _is_special(model.DESCRIPTOR):
            raise PayloadError(path, f"is not an object with the fields of {model.DESCRIPTOR.name}")
        value = _known_fields(model.DESCRIPTOR, value, path, strict)
        try:
            return _parsed_message(model, value)
        except json_format.ParseError as error:
            raise _located_error(model, value, path, str(error)) from error


def _known_fields(descriptor: Any, value: Any, path: str, strict: bool) -> Any:
    """Check the numbers in plain JSON values, and remove unknown fields unless `strict` is set.

    protobuf's own `ignore_unknown_fields` would also ignore unknown enum values.
    """
    if descriptor.file.name == "google/protobuf/wrappers.proto":
        return _field_value(descriptor.fields[0], value, path, strict)
    if not isinstance(value, dict) or _is_special(descriptor):
        return value
    known = dict(value) if strict else {}
    for name, item in value.items():
        if (field := _field(descriptor, name)) is not None:
            known[name] = _field_value(field, item, join_path(path, name), strict)
    return known


def _field_value(field: Any, value: Any, path: str, strict: bool) -> Any:
    inner = field.message_type
    if inner is not None and inner.GetOptions().map_entry and isinstance(value, dict):
        entry = inner.fields_by_name["value"]
        return {key: _field_value(entry, value[key], join_path(path, key), strict) for key in value}
    if field.is_repeated and isinstance(value, list):
        return [_field_value(field, one, join_path(path, i), strict) for i, one in enumerate(value)]
    if inner is not None:
        return _known_fields(inner, value, path, strict)
    if field.cpp_type not in (field.CPPTYPE_STRING, field.CPPTYPE_BOOL, field.CPPTYPE_ENUM):
        is_float = field.cpp_type in (field.CPPTYPE_DOUBLE, field.CPPTYPE_FLOAT)
        check_number(value, path, is_integer=not is_float)
    return value


def _parsed_message(model: Any, value: Any) -> Any:
    """Return the message for plain JSON values. Raises protobuf's ParseError."""
    try:
        return json_format.ParseDict(value, model())
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        # protobuf does not convert these errors for wrapper types and Any.
        raise json_format.ParseError(f"is not a valid {model.DESCRIPTOR.name}") from error


def _located_error(model: Any, value: Any, path: str, reason: str) -> PayloadError:
    """Return the error of the innermost invalid field."""
    if isinstance(value, dict) and not _is_special(model.DESCRIPTOR):
        for name, item in value.items():
            field = _field(model.DESCRIPTOR, name)
            if field is None:
                why = f"is not a field of {model.DESCRIPTOR.name}"
                return PayloadError(join_path(path, name), why)
            for place, single in _items(field, item, join_path(path, name)):
                try:
                    _parsed_message(model, {name: single})
                except json_format.ParseError as error:
                    message = re.sub(r"^Failed to parse \S+ field: ", "", str(error))
                    inner, one = field.message_type, single[0] if single is not item else item
                    if inner is None or inner.GetOptions().map_entry:
                        return PayloadError(place, message, is_sentence=True)
                    return _located_error(GetMessageClass(inner), one, place, message)
    return PayloadError(path, reason, is_sentence=True)


def _items(field: Any, value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and value of each item of a repeated field, or of the whole field."""
    if not (field.is_repeated and isinstance(value, list)):
        yield path, value
        return
    for number, item in enumerate(value):
        yield join_path(path, number), [item]


def _field(descriptor: Any, name: str) -> Any:
    return next(
        (field for field in descriptor.fields if name in (field.name, field.json_name)), None
    )


def _is_special(descriptor: Any) -> bool:
    """Return whether the message has a JSON form of its own, such as Timestamp."""
    return bool(descriptor.file.package == "google.protobuf")


def _join_inner_path(path: str, inside: str) -> str:
    if not inside or inside.startswith("["):
        return path + inside
    return join_path(path, inside)


_CODECS: tuple[Codec, ...] = (_Protobuf(), _Msgspec(), _Pydantic())
