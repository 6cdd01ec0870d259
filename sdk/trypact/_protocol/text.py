"""Checks and shortens text for the fields of the protocol."""

import re

from trypact._protocol.limits import DATABASE_BYTES_MAX, REASON_BYTES_MAX

DATABASE_NAMES = f"1 to {DATABASE_BYTES_MAX} ASCII letters, digits, '_', '.' and '-'"
is_database_name = re.compile(rf"[A-Za-z0-9_.-]{{1,{DATABASE_BYTES_MAX}}}").fullmatch


def shorten(text: str, bytes_max: int = REASON_BYTES_MAX) -> str:
    """Return the text, cut to at most `bytes_max` bytes of UTF-8 with an ellipsis at its end.

    Surrogates and NUL become "?", because databases reject them.
    """
    encoded = text.replace("\0", "?").encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - len("…".encode())].decode(errors="ignore") + "…"
