"""Checks the keys of a participant's file with its JSON Schema, and words the first error.

A message names the key and quotes the schema's description. jsonschema's own messages would quote
the value, which may be a secret.
"""

import json
from functools import reduce
from importlib.resources import files
from typing import Any

from jsonschema import Draft7Validator, ValidationError, validators

from trypact.payload._models import join_path

# A table of the file, or a part of its schema.
Table = dict[str, Any]

_SCHEMA: Table = json.loads((files("trypact") / "participant.schema.json").read_bytes())
# Unlike JSON, TOML distinguishes 1.0 from 1.
_TOML_TYPES = Draft7Validator.TYPE_CHECKER.redefine("integer", lambda _, value: type(value) is int)
_VALIDATOR = validators.extend(Draft7Validator, type_checker=_TOML_TYPES)(_SCHEMA)
_MISSING_KEY = ("required", "dependencies", "oneOf")


def check_keys(file: Table) -> None:
    """Raise ValueError for an unknown, invalid or missing key."""
    if errors := list(_VALIDATOR.iter_errors(file)):
        raise ValueError(_describe(_first_cause(errors, file)))


def _first_cause(errors: list[ValidationError], file: Table) -> ValidationError:
    """Return the file's first error. Missing keys come last, because they may be misspelled."""
    error = min(errors, key=lambda each: (each.validator in _MISSING_KEY, _position(each, file)))
    if error.validator == "anyOf" and (inner := list(filter(_is_inside_value, error.context))):
        return _first_cause(inner, file)
    return error


def _position(error: ValidationError, file: Table) -> list[int]:
    """Return the index of each key on the way to an error's value."""
    indexes, value = [], file
    for step in error.absolute_path:
        indexes.append(step if isinstance(step, int) else list(value).index(step))
        value = value[step]
    return indexes


def _is_inside_value(error: ValidationError) -> bool:
    """Whether a value has the type of this alternative, and fails only in a key or an item."""
    return bool(error.path) or error.validator in ("additionalProperties", "required")


def _describe(error: ValidationError) -> str:
    key = reduce(join_path, (each for each in error.absolute_path if isinstance(each, str)), "")
    table, rule = error.instance, error.schema
    if error.validator == "additionalProperties":
        known = rule["properties"]
        unknown = next(name for name in table if name not in known)
        names = ", ".join(name for name in known if "not" not in known[name])
        return f"{join_path(key, unknown)} is an unknown key; the valid keys are {names}"
    if error.validator not in _MISSING_KEY:
        return f"{key} is invalid; expected {_expected(error)}"
    forms = [form["required"] for form in rule.get("oneOf", [rule])]
    used = [form for form in forms if table.keys() & form] or forms[:1]
    if len(used) > 1:
        first, second = (next(name for name in form if name in table) for form in used[:2])
        return f"{key} must not have both {first} and {second}; expected {rule['description']}"
    missing = next(name for name in used[0] if name not in table)
    declared = rule["properties"][missing]
    declared = _SCHEMA["definitions"].get(declared.get("$ref", "").rpartition("/")[2], declared)
    return f"{join_path(key, missing)} is missing; expected {declared['description']}"


def _expected(error: ValidationError) -> str:
    """Return the description of a value. An item without one has that of its list."""
    return error.schema.get("description") or _expected(error.parent)
