"""Reads the fields of a request, and of the elements of its list `each`."""

from collections.abc import Collection, Mapping
from datetime import UTC
from typing import Any

from trypact._statements.attribute_types import model_attributes
from trypact.errors import Refuse

_MISSING = sentinel("_MISSING")


def elements_of(request: object, each: str | None) -> Collection[object]:
    """Return the list of `each`, or else one None. Raises Refuse if it is missing or empty."""
    elements = read_field(request, each) if each else [None]
    if not elements:
        raise Refuse(f"invalid payload: {each} is empty", failed=True)
    return elements


def element_field(request: object, each: str | None, element: object, name: str) -> object:
    """Return a field of an element of `each`, or else of the request. Raises Refuse."""
    if each is None:
        return read_field(request, name)
    if name == each:
        return element
    kind: type = type(element)
    return read_field(element if name in model_attributes(kind) else request, name)


def read_field(source: Any, name: str, what: str = "payload") -> Any:
    """Return a field of a model or a dict. Raises Refuse if it is missing."""
    is_dict = isinstance(source, dict)
    value = source.get(name, _MISSING) if is_dict else getattr(source, name, _MISSING)
    if value is _MISSING:
        raise Refuse(f"invalid {what}: {name} is missing", failed=True)
    if hasattr(source, "HasField"):  # a message of protobuf
        field = source.DESCRIPTOR.fields_by_name[name]
        if field.has_presence and not (source.HasField(name) or field.has_default_value):
            return None
    return value.ToDatetime(UTC) if hasattr(value, "ToDatetime") else value


def element_label(each: str | None, index: int, key: Mapping[str, object]) -> str:
    """Return the part of a reason that names an element of `each` and its row."""
    if not each:
        return ""
    row = ", ".join(f"{name}={value}" for name, value in key.items())
    return f": {each}[{index}]" + (row and f" ({row})")


def invalid_payload(each: str | None, index: int, why: str) -> Refuse:
    """Return the failure for a value that a statement cannot use."""
    return Refuse(f"invalid payload{element_label(each, index, {})}: {why}", failed=True)
