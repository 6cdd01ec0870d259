"""Describes the fields of dataclasses, pydantic models, msgspec structs and attrs classes alike."""

import copy
import dataclasses
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, NamedTuple

lazy import msgspec

# Stands for a default that is not declared, and for a value that a payload lacks.
ABSENT: Final[Any] = sentinel("ABSENT")


class Field(NamedTuple):
    """How an attribute of a model gets its value."""

    # The field's names in JSON; none if decoding never sets it.
    keys: tuple[object, ...] = ()
    default: object = ABSENT
    factory: object = None
    annotation: object = None


UNDECLARED: Final = Field()


@cache
def fields_of(model: Any) -> Mapping[str, Field] | None:
    """Return the fields of a model by the names of their attributes; None for another type."""
    if hasattr(model, "__pydantic_fields__"):
        fields = {name: _pydantic(name, info) for name, info in model.__pydantic_fields__.items()}
        for name, private in getattr(model, "__private_attributes__", {}).items():
            fields[name] = Field((), private.default, private.default_factory)
        return fields
    if hasattr(model, "__struct_fields__"):
        return {
            field.name: Field(
                (field.encode_name,),
                field.default,
                field.default_factory if field.default_factory is not msgspec.NODEFAULT else None,
                field.type,
            )
            for field in msgspec.structs.fields(model)
        }
    if dataclasses.is_dataclass(model):
        return {field.name: _dataclass(field) for field in dataclasses.fields(model)}
    if hasattr(model, "__attrs_attrs__"):
        return {
            field.name: Field(
                (field.name,), field.default, getattr(field.default, "factory", None), field.type
            )
            for field in model.__attrs_attrs__
        }
    return None


def attributes_of(model: object) -> Mapping[str, Field]:
    """Return the fields of an instance, with the attributes that its class does not declare."""
    type_: Any = type(model)
    fields = fields_of(type_) or {}
    own, extra = getattr(model, "__dict__", {}), _extra_fields(model)
    if not extra and own.keys() <= fields.keys():
        return fields
    undeclared = {name: UNDECLARED for name in own if name not in fields}
    return {**{name: Field((name,)) for name in extra}, **fields, **undeclared}


def _extra_fields(model: object) -> dict[str, object]:
    """Return the values that a pydantic model with `extra="allow"` keeps beside its fields."""
    return getattr(model, "__pydantic_extra__", None) or {}


def _pydantic(name: str, info: Any) -> Field:
    aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
    keys = (*(alias for alias in aliases if isinstance(alias, str)), name)
    return Field(keys, info.default, info.default_factory)


def _dataclass(field: dataclasses.Field[Any]) -> Field:
    if hasattr(field.default, "validation_alias"):
        return _pydantic(field.name, field.default)
    factory = None if field.default_factory is dataclasses.MISSING else field.default_factory
    return Field((field.name,) if field.init else (), field.default, factory)


def has_hooks(model: Any) -> bool:
    """Whether decoding a model runs code of the application that can set any of its fields."""
    if hasattr(model, "__pydantic_core_schema__"):
        return _runs_code(model.__pydantic_core_schema__)
    converters = [field.converter for field in getattr(model, "__attrs_attrs__", ())]
    has_own_init = hasattr(model, "__dataclass_params__") and not model.__dataclass_params__.init
    hooks = ("__post_init__", "__attrs_post_init__")
    return has_own_init or any(converters) or any(hasattr(model, hook) for hook in hooks)


def _runs_code(schema: object) -> bool:
    """Whether a part of pydantic's core schema has a validator or an initializer."""
    if isinstance(schema, dict):
        is_validator = str(schema.get("type")).startswith("function-")
        if is_validator or schema.get("custom_init") or schema.get("post_init"):
            return True
        return any(_runs_code(part) for key, part in schema.items() if key != "serialization")
    return isinstance(schema, list | tuple) and any(map(_runs_code, schema))


def with_attributes(model: object, values: Mapping[str, object]) -> object:
    """Return a copy of a model with other attributes, even if it is frozen. No validator runs."""
    changed: Any = copy.copy(model)
    for name, value in values.items():
        if hasattr(model, "__struct_fields__"):
            msgspec.structs.force_setattr(changed, name, value)
        elif name in getattr(model, "__private_attributes__", ()):
            setattr(changed, name, value)
        elif name in _extra_fields(model):
            changed.__pydantic_extra__[name] = value
        else:
            object.__setattr__(changed, name, value)
    return changed
