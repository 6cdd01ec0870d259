"""Parses journal URLs: `memory:`, `sqlite:///path`, `postgresql://...`."""

from pathlib import Path
from urllib.parse import unquote, urlsplit

from trypact.protocol.urls import hide_secrets

from trypact_coordinator.core.errors import InvalidArgument

PERSISTENT_URLS = "sqlite:///file.db, sqlite:////folder/file.db or postgresql://user@host/database"
ALL_URLS = f"memory: (not persistent), {PERSISTENT_URLS}"


def is_sqlite(url: str) -> bool:
    """Return whether a URL names an SQLite file."""
    return url.startswith("sqlite:")


def is_postgres(url: str) -> bool:
    """Return whether a URL names a PostgreSQL database."""
    return url.startswith(("postgresql://", "postgres://"))


def sqlite_path(url: str) -> Path:
    """Return the path in an SQLite URL: relative after three slashes, absolute after four.

    Raises InvalidArgument.
    """
    if not url.startswith("sqlite:///") or urlsplit(url).query:
        raise invalid_url(url, "does not name a file: a path needs three slashes, or four")
    path = unquote(urlsplit(url).path)[1:]
    if not path or path.endswith("/") or path == ":memory:":
        raise invalid_url(url, "does not name a file")
    return Path(path)


def invalid_url(url: str, problem: str, allowed: str = ALL_URLS) -> InvalidArgument:
    """Return the error for an invalid URL, without its password."""
    return InvalidArgument("journal", f"{hide_secrets(url)!r} {problem}", allowed)


def not_persistent(url: str) -> InvalidArgument:
    """Return the error for a URL that names no database."""
    problem = "is not persistent" if url == "memory:" else "is not a journal URL"
    return invalid_url(url, problem, PERSISTENT_URLS)
