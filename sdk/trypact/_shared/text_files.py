"""Reads the files and variables that people write, however an editor or a shell saved them."""

import codecs
import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

lazy import webencodings

# PEM is ASCII, so all other bytes are a byte order mark, the zeros of UTF-16, or a comment.
_NOT_IN_PEM = bytes([0, *range(0x80, 0x100)])
_NOT_TEXT = "it is not text in UTF-8 or in UTF-16 with a byte order mark; save it as UTF-8"


def decode_text(data: bytes) -> str:
    """Return the text of UTF-8, or of UTF-16 with a byte order mark.

    Raises UnicodeError, which contains nothing of the data, because that may be a secret.
    """
    try:
        text, _ = webencodings.decode(data, "utf-8", errors="strict")
    except UnicodeError:
        raise UnicodeError(_NOT_TEXT) from None
    # UTF-32, or UTF-16 without a byte order mark, would decode with zeros between its characters.
    if "\0" in text:
        raise UnicodeError(_NOT_TEXT)
    return str(text)


def read_text(path: Path | str) -> str:
    """Return the text of a file. Raises OSError and UnicodeError."""
    return decode_text(Path(path).read_bytes())


def read_secret_text(path: Path | str) -> str:
    """Return a secret without the space around it. Raises OSError and UnicodeError.

    No error contains the path, which may be the secret itself by mistake.
    """
    try:
        return read_text(path).strip()
    except OSError as error:
        raise OSError(error.errno, error.strerror) from None


def read_variable(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """Return a variable without the space around it; "" if it is not set.

    A value keeps the carriage return of a .env file, and the byte order mark and the line break of
    the file that filled it.
    """
    return environment.get(name, "").removeprefix("\ufeff").strip()


def pem_path(path: Path | str) -> Path:
    """Return the path of a PEM file. Raises OSError for a key, which other errors would quote."""
    if "-----BEGIN" in str(path):
        raise OSError("a setting has the content of a PEM file instead of its path")
    return Path(path)


def read_pem(path: Path | str) -> bytes:
    """Return a file of certificates or keys in ASCII. Raises OSError."""
    return pem_path(path).read_bytes().translate(None, _NOT_IN_PEM)


@contextmanager
def pem_file(path: Path | str) -> Iterator[Path]:
    """Yield a file that OpenSSL can read, because `ssl` loads a key only from a file.

    That is the file itself if possible, as a container may have no writable folder.
    """
    content = pem_path(path).read_bytes()
    # OpenSSL skips comments in any encoding. A pipe cannot be read again.
    if Path(path).is_file() and b"\0" not in content and codecs.BOM_UTF8 not in content:
        yield Path(path)
        return
    with tempfile.TemporaryDirectory(prefix="trypact-") as private_folder:
        copy = Path(private_folder, Path(path).name)
        copy.write_bytes(content.translate(None, _NOT_IN_PEM))
        yield copy
