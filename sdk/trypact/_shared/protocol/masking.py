"""Masks the values of secret fields, such as card numbers, in the texts of errors.

The libraries for Go, Java and TypeScript have the rules of `parse_keys` and `Secrets.mask` too.
"""

import json
import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence

from trypact._shared.protocol.refusals import decode_reason

MASK = "***"
DEFAULT_KEYS = "password,token,secret,card,iban,cvv"

# Anything that people type between or around keys: Unicode's categories of spaces, invisible
# characters, undecodable bytes, brackets and typographic quotes, and some punctuation. Splitting a
# key by mistake leaks nothing, because a name that contains the key contains its parts too.
_SEPARATOR_CATEGORIES = frozenset(("Zs", "Zl", "Zp", "Cc", "Cf", "Cs", "Ps", "Pe", "Pi", "Pf"))
_SEPARATORS = re.compile(r"""\\[nrt]|[,;:|/+&=<>*"'`\\\u3001\uff0c\uff1b\ufffd]""")
# A shorter secret, such as the month of a card, is not masked, because it occurs in most texts by
# chance.
_SECRET_CHARACTERS_MIN = 3
# Databases and validators truncate and escape a value, so each piece of this length is masked.
_PIECE_CHARACTERS = 8
# Matches the places where databases, drivers and ORMs quote values. These values are always masked,
# because they may come from another payload.
_QUOTED_VALUES = re.compile(
    r"(Failing row contains |Key \([^=\n]*\)=|\[parameters: |\nparams: |dup key: "
    r"|Duplicate entry |ncorrect \w+ value: |invalid input (?:syntax|value) for [^:\n]*: )"
    r".*?( for key .*| for column .*| already exists\.| is not present in .*|$)",
    re.MULTILINE,
)


def parse_keys(setting: str) -> tuple[str, ...]:
    """Return the lower-case texts of `--redact-keys`. A field is secret if its name has one.

    Only `off` turns masking off. A setting without any key selects the default keys.
    """
    spaced = "".join(
        " " if unicodedata.category(character) in _SEPARATOR_CATEGORIES else character
        for character in _SEPARATORS.sub(" ", setting.lower())
    )
    keys = tuple(spaced.split() or DEFAULT_KEYS.split(","))
    return () if keys == ("off",) else keys


def is_secret(name: str, keys: Sequence[str]) -> bool:
    """Return whether the name of a field contains one of the keys."""
    return any(key in name.lower() for key in keys)


class Secrets:
    """The values of the secret fields in some payloads and results.

    Args:
        data: the payloads and results. One that is not JSON is secret as a whole.
        keys: the result of `parse_keys`. Without keys, nothing is masked.
    """

    def __init__(self, data: Iterable[bytes], keys: Sequence[str]) -> None:
        self._is_on = bool(keys)
        values = (value for each in data if each and keys for value in _values_in(each, keys))
        self.values = {value for value in values if len(value) >= _SECRET_CHARACTERS_MIN}

    def mask(self, text: str) -> str:
        """Return a text without these secrets, and without the values that a database quotes."""
        if not self._is_on:
            return text
        hidden: set[int] = set()
        pieces: dict[int, set[str]] = {}
        for value in self.values:
            width = min(len(value), _PIECE_CHARACTERS)
            pieces.setdefault(width, set()).update(_pieces(value, width))
        for width, secret in pieces.items():
            for start, piece in enumerate(_pieces(text, width)):
                if piece in secret:
                    hidden.update(range(start, start + width))
        text = "".join(
            character if n not in hidden else "" if n - 1 in hidden else MASK
            for n, character in enumerate(text)
        )
        return _QUOTED_VALUES.sub(rf"\1{MASK}\2", text)

    def mask_failure(self, reason: str) -> str:
        """Mask a technical reason, except for a code by which programs recognise it."""
        _, text = decode_reason(reason)
        return self.mask_refusal(reason.removesuffix(text)) + self.mask(text)

    def mask_refusal(self, reason: str) -> str:
        """Mask only the secrets with a digit, and only as whole words.

        Programs compare the reason of a refusal, so a field such as `card_type` must not change
        "debit limit reached".
        """
        for value in sorted(self.values, key=lambda value: (-len(value), value)):
            if value in reason and has_digit(value):
                reason = re.sub(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", MASK, reason)
        return reason


def has_digit(text: str) -> bool:
    """Return whether `Secrets.mask_refusal` could change a text."""
    return any(map(str.isdigit, text))


def _pieces(text: str, width: int) -> Iterator[str]:
    return (text[start : start + width] for start in range(len(text) - width + 1))


def _values_in(data: bytes, keys: Sequence[str]) -> list[str]:
    try:
        return list(_secret_values(json.loads(data, parse_int=str, parse_float=str), keys))
    except ValueError, RecursionError:
        return [data.decode(errors="replace")]


def _secret_values(value: object, keys: Sequence[str], is_inside: bool = False) -> Iterator[str]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _secret_values(each, keys, is_inside or is_secret(name, keys))
    elif isinstance(value, list):
        for each in value:
            yield from _secret_values(each, keys, is_inside)
    elif is_inside and isinstance(value, str):
        yield value
