"""Checks and shortens text for the fields of the protocol."""

import re

from trypact._shared.protocol.limits import DATABASE_BYTES_MAX, REASON_BYTES_MAX

DATABASE_NAMES = f"1 to {DATABASE_BYTES_MAX} ASCII letters, digits, '_', '.' and '-'"
is_database_name = re.compile(rf"[A-Za-z0-9_.-]{{1,{DATABASE_BYTES_MAX}}}").fullmatch
# The escapes in JSON that are no halves of surrogate pairs, in a group; or such a half.
_ESCAPE = re.compile(rb"(?i)(\\\\|\\ud[89ab]..\\ud[c-f]..)|\\ud[89a-f][0-9a-f]{2}")
# A surrogate without an escape, which is no valid UTF-8.
_ENCODED_HALF = re.compile(rb"\xed[\xa0-\xbf][\x80-\xbf]")


def with_whole_characters(json: bytes) -> bytes:
    """Return JSON of the same size, with U+FFFD for each half of a surrogate pair.

    JavaScript and Java write such a half if a string was cut within an emoji. Many parsers reject
    it, including the coordinator's.
    """
    if b"\\ud" in json or b"\\uD" in json:
        json = _ESCAPE.sub(lambda escape: escape[1] or rb"\ufffd", json)
    return _ENCODED_HALF.sub("\ufffd".encode(), json)


def shorten(text: str, bytes_max: int = REASON_BYTES_MAX) -> str:
    """Return the text, cut to at most `bytes_max` bytes of UTF-8 with an ellipsis at its end.

    Surrogates and NUL become "?", because databases reject them.
    """
    encoded = text.replace("\0", "?").encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - len("…".encode())].decode(errors="ignore") + "…"
