"""Text that is cut to a size."""

from trypact.protocol.limits import REASON_BYTES_MAX


def shorten(text: str, bytes_max: int = REASON_BYTES_MAX) -> str:
    """Return the text, cut to at most `bytes_max` bytes of UTF-8 with an ellipsis at its end.

    Surrogates and NUL become "?", because databases reject them.
    """
    encoded = text.replace("\0", "?").encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - len("…".encode())].decode(errors="ignore") + "…"
