"""Inserts parameters into a query, as MySQL's text protocol requires.

The driver would do that through strings, which costs several times more for binary data.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple


class Hexadecimal(NamedTuple):
    """A parameter whose literal consists of the hexadecimal digits of its bytes."""

    value: str | bytes

    def literal(self) -> bytes:
        """Return the literal. Raises UnicodeError for a text without an encoding."""
        encoded = self.value.encode() if isinstance(self.value, str) else self.value
        return b"x'%b'" % encoded.hex().encode()


def bind(query: bytes, parameters: Mapping[str, Any]) -> bytes:
    """Replace each `%(name)s` with a literal.

    A list becomes its elements with commas between them, or NULL if it is empty. A tuple is
    enclosed in parentheses. Raises UnicodeError for a text without an encoding.
    """
    return query % _Literals(parameters)


class _Literals(dict[bytes, bytes]):
    """Converts only the parameters that the query uses."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self._parameters = parameters

    def __missing__(self, name: bytes) -> bytes:
        value = self._parameters[name.decode()]
        self[name] = literal = _LITERALS[type(value)](value)
        return literal


def _escaped(value: bytes) -> bytes:
    # A doubled quote cannot end the literal in any SQL mode, unlike a quote after a backslash.
    return value.replace(b"\\", b"\\\\").replace(b"'", b"''")


def _joined(values: list[Any] | tuple[Any, ...]) -> bytes:
    return b",".join([_LITERALS[type(value)](value) for value in values])


_LITERALS: dict[type, Callable[[Any], bytes]] = {
    type(None): lambda _: b"NULL",
    bool: b"%d".__mod__,
    int: b"%d".__mod__,
    str: lambda value: b"'%b'" % _escaped(value.encode()),
    bytes: lambda value: b"_binary'%b'" % _escaped(value),
    Hexadecimal: Hexadecimal.literal,
    list: lambda values: _joined(values) or b"NULL",
    tuple: lambda values: b"(%b)" % _joined(values),
}
