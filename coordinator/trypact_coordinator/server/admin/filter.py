"""Parses the filter of ListTransactions, a subset of AIP-160, into a Query.

    state=TRYING AND label.order="17" AND older_than=1h

Terms are `key=value`, joined by AND. A value can be in single or double quotes, with backslash
escapes. AND, the keys, states and booleans can be in any letter case. The rest of AIP-160 (OR, NOT,
other comparisons, parentheses) is rejected.
"""

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from trypact._shared.protocol import limits

from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.core.transaction import State
from trypact_coordinator.periods import parse_start
from trypact_coordinator.ports import Query

FILTER_BYTES_MAX = 4096
# A text can be a whole label.
_TEXT_BYTES_MAX = limits.LABEL_KEY_BYTES_MAX + 1 + limits.LABEL_VALUE_BYTES_MAX
_EPOCH = datetime.fromtimestamp(0, UTC)
_MICROSECOND = timedelta(microseconds=1)
_LABEL = "label."
_FORM = 'key=value AND key="value"'
# A word starts with no quotation mark, not even with the typographic ones of a word processor.
_TOKEN = re.compile(
    r"""\s*(?:
        (?P<word>label\.(?=')|(?!['\u2018-\u201f])[^\s="()<>!]+)
        | (?P<quote>["'])(?P<text>(?:(?!(?P=quote))[^\\]|\\.)*)(?P=quote)
        | (?P<sign>[<>!]?=|.)
    )""",
    re.DOTALL | re.VERBOSE,
)


def parse_filter(text: str, now: int) -> Query:
    """Parse a filter. Ages are relative to `now`, in microseconds.

    Raises InvalidArgument with the invalid term and the allowed values, and LimitExceeded.
    """
    size = len(text.encode())
    if size > FILTER_BYTES_MAX:
        raise LimitExceeded("filter", f"must be at most {FILTER_BYTES_MAX} bytes, got {size}")
    fields: dict[str, Any] = {}
    for key, value in _terms(text):
        name, parse = _label(key) if key.startswith(_LABEL) else _find_key(key)
        try:
            parsed = parse(value, now)
        except ValueError as error:
            raise InvalidArgument("filter", f"has an invalid value for {key}: {error}") from None
        # Clients join filters, which may have a term in common.
        if name in ("labels", "texts"):
            fields[name] = tuple(dict.fromkeys([*fields.get(name, ()), parsed]))
            if len(fields[name]) > limits.LABELS_MAX:
                raise LimitExceeded("filter", f"must have at most {limits.LABELS_MAX} {name}")
        elif fields.setdefault(name, parsed) != parsed:
            raise InvalidArgument("filter", f"has {key} twice")
    if fields.get("open") and fields.setdefault("scheduled", False):
        raise InvalidArgument("filter", "must not have both open=true and scheduled=true")
    if fields.get("waiting"):
        for name, implied in (("state", State.TRYING), ("stuck", False)):
            if fields.setdefault(name, implied) != implied:
                raise InvalidArgument("filter", f"must not have both waiting=true and this {name}")
    elif fields.pop("waiting", None) is False:
        fields["due_before"] = now
    if "closed" in fields:
        is_open = not fields.pop("closed")
        if fields.setdefault("open", is_open) != is_open:
            raise InvalidArgument("filter", "must not have open and closed with the same value")
    return Query(**fields)


def _terms(text: str) -> Iterator[tuple[str, str]]:
    tokens = _TOKEN.finditer(text.strip())
    token = next(tokens, None)
    while token is not None:
        key = _word(token, "a key")
        token = _next(tokens)
        if key == _LABEL and token["text"] is not None:
            # A label with a quoted name: label."a=b"="17".
            key += _unquote(token["text"])
            token = _next(tokens)
        if token["sign"] != "=":
            raise _unexpected(token, "=")
        token = _next(tokens)
        if token["text"] is not None:
            yield key, _unquote(token["text"])
        else:
            yield key, _word(token, f"the value of {key}")
        token = next(tokens, None)
        if token is not None:
            if (token["word"] or "").upper() != "AND":
                raise _unexpected(token, "AND")
            token = _next(tokens)


def _next(tokens: Iterator[re.Match[str]]) -> re.Match[str]:
    token = next(tokens, None)
    if token is None:
        raise InvalidArgument("filter", f"ends in the middle of a term; write {_FORM}")
    return token


def _word(token: re.Match[str], expected: str) -> str:
    word: str | None = token["word"]
    if word is None:
        raise _unexpected(token, expected)
    return word


def _unexpected(token: re.Match[str], expected: str) -> InvalidArgument:
    found = token[0].strip()[:64]
    return InvalidArgument("filter", f"has {found!r} where {expected} was expected; write {_FORM}")


def _unquote(text: str) -> str:
    return re.sub(r"\\(.)", r"\1", text, flags=re.DOTALL)


_Parser = Callable[[str, int], Any]


def _label(key: str) -> tuple[str, _Parser]:
    return "labels", lambda value, _: (key.removeprefix(_LABEL), value)


def _find_key(key: str) -> tuple[str, _Parser]:
    try:
        return _KEYS[key.lower().replace("-", "_")]
    except KeyError:
        raise InvalidArgument(
            "filter",
            f"has the unknown key {key[:64]!r}; the keys are {', '.join(_KEYS)}, label.NAME",
        ) from None


def _state(value: str, _: int) -> State:
    try:
        return State[re.sub("^CANCEL(?=ED|ING)", "CANCELL", value.upper())]
    except KeyError:
        allowed = ", ".join(state.name for state in State)
        raise ValueError(f"it must be one of {allowed}, got {value!r}") from None


def _text(value: str, _: int, bytes_max: int = limits.NAME_BYTES_MAX) -> str:
    if not value:
        raise ValueError("it must not be empty")
    if len(value.encode()) > bytes_max:
        raise ValueError(f"it must be at most {bytes_max} bytes")
    return value


def _boolean(value: str, _: int) -> bool:
    if value.lower() not in ("true", "false"):
        raise ValueError(f"it must be true or false, got {value!r}")
    return value.lower() == "true"


def _time_before(value: str, now: int) -> int:
    current = _EPOCH + now * _MICROSECOND
    start = parse_start(value, current, UTC)
    instant = current - start if isinstance(start, timedelta) else start
    return max((instant - _EPOCH) // _MICROSECOND, 1)


_KEYS: dict[str, tuple[str, _Parser]] = {
    "state": ("state", _state),
    "name": ("name", _text),
    "participant": ("participant", _text),
    "initiator": ("initiator", _text),
    "stuck": ("stuck", _boolean),
    "cause": ("cause", _text),
    "paused": ("paused", _boolean),
    "open": ("open", _boolean),
    "scheduled": ("scheduled", _boolean),
    "closed": ("closed", _boolean),
    "older_than": ("created_before", _time_before),
    "newer_than": ("created_after", _time_before),
    "text": ("texts", partial(_text, bytes_max=_TEXT_BYTES_MAX)),
    "waiting": ("waiting", _boolean),
}
