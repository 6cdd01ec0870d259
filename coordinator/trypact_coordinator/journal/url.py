"""Parses journal URLs: `memory:`, `sqlite:///path`, `postgresql://...`, `mysql://...`."""

from pathlib import Path
from urllib.parse import unquote, urlsplit

from trypact._shared.security.urls import hide_secrets

from trypact_coordinator.core.errors import InvalidArgument

PERSISTENT_URLS = (
    "sqlite:///file.db, sqlite:////folder/file.db, postgresql://user@host/database or "
    "mysql://user@host/database"
)
ALL_URLS = f"memory: (not persistent), {PERSISTENT_URLS}"
# The start of a URL -> the package of its journal.
_DATABASES = {
    "sqlite:": "sqlite",
    "postgresql://": "postgres",
    "postgres://": "postgres",
    "mysql://": "mysql",
    "mariadb://": "mysql",
    "vitess://": "mysql",
}


def database_of(url: str, allowed: str = PERSISTENT_URLS) -> str:
    """Return "sqlite", "postgres" or "mysql". Raises InvalidArgument for other URLs."""
    for start, database in _DATABASES.items():
        if url.startswith(start):
            return database
    problem = "is not persistent" if url == "memory:" else "is not a journal URL"
    raise invalid_url(url, problem, allowed)


def is_clustered(url: str) -> bool:
    """Return whether several coordinators can share the journal at a URL."""
    return url.startswith(tuple(_DATABASES)) and database_of(url) != "sqlite"


def is_vitess(url: str) -> bool:
    """Return whether a URL names a keyspace of Vitess, which holds a journal for MySQL."""
    return url.startswith("vitess://")


def sqlite_path(url: str) -> Path:
    """Return the path in an SQLite URL: relative after three slashes, absolute after four.

    Raises InvalidArgument.
    """
    if not url.startswith("sqlite:///") or urlsplit(url).query:
        raise invalid_url(
            url,
            "does not name a file: a relative path needs three slashes, and an absolute path four",
        )
    path = unquote(urlsplit(url).path)[1:]
    if not path or path.endswith("/") or path == ":memory:":
        raise invalid_url(url, "does not name a file")
    return Path(path)


def invalid_url(url: str, problem: str, allowed: str = ALL_URLS) -> InvalidArgument:
    """Return the error for an invalid URL, without its password."""
    return InvalidArgument("journal", f"{hide_secrets(url)!r} {problem}; use {allowed}")
