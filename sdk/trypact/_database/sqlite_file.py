"""Detects that a SQLite database was deleted or replaced while it was in use.

SQLite continues to write to a file that has no name any more, so those commits would be lost. A new
connection would create an empty database.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, event

from trypact.errors import FenceUnavailable

# The device and the inode of files, by their names.
Identities = dict[str, tuple[int, int]]

# In the `info` of a pooled connection that keeps the write-ahead log open: the log's identity.
LOG = "trypact.write_ahead_log"


class SqliteFile:
    """Compares the file at a path with the first one that was found there."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = os.path.abspath(path)
        # SQLite creates its other files beside the target of a symbolic link.
        self._log_path = f"{os.path.realpath(path)}-wal"
        # Keeps a restarted process from creating an empty database.
        self._marker = Path(f"{self._path}.lost")
        self.forget()

    def forget(self) -> None:
        """Accept the next file at the path."""
        self._known: Identities = {}
        self._loss = ""

    def require_unchanged(self, log: Identities | None = None) -> None:
        """Raise FenceUnavailable if the file has been deleted or replaced.

        Args:
            log: belongs to one connection, because the last one to close deletes the log.
        """
        self._compare(self._path, self._known)
        if log is not None:
            self._compare(self._log_path, log)
        if self._loss:
            raise FenceUnavailable(self._loss)
        if not self._known and self._marker.exists():
            raise FenceUnavailable(
                f"the SQLite file {self._path} was deleted or moved while a process used it. "
                f"Restore it, or delete {self._marker} to begin with an empty database"
            )

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Check the file before and after the block."""
        self.require_unchanged()
        try:
            yield
        finally:
            self.require_unchanged()

    def _compare(self, name: str, known: Identities) -> None:
        # Read first, because another thread may create the file and note it meanwhile.
        was_found = name in known
        try:
            found = os.stat(name)
        except OSError:
            change = "deleted or moved" if was_found else ""
        else:
            identity = found.st_dev, found.st_ino
            change = "replaced" if known.setdefault(name, identity) != identity else ""
        if change and not self._loss:
            self._loss = (
                f"the SQLite file {name} was {change} while this process used it, so commits would "
                "be lost. Stop the process, restore the database, and start it again"
            )
            with suppress(OSError):
                self._marker.touch()


def file_of(engine: Engine) -> SqliteFile:
    """Return the file of an engine, which may be another one after `dispose`."""
    file = SqliteFile(engine.url.database or ":memory:")
    event.listen(engine, "engine_disposed", lambda _: file.forget())
    return file


def watch_file(engine: Engine) -> None:
    """Check the file for every transaction of an engine that trypact has created."""
    file, commit = file_of(engine), engine.dialect.do_commit

    def on_checkout(connection: object, record: Any, proxy: object) -> None:
        file.require_unchanged(record.info.get(LOG))

    def checked_commit(connection: Any) -> None:
        try:
            commit(connection)
        finally:
            file.require_unchanged(connection.info.get(LOG))

    event.listen(engine, "do_connect", lambda *_: file.require_unchanged(), insert=True)
    event.listen(engine, "checkout", on_checkout)
    # SQLAlchemy has no event after a commit.
    engine.dialect.do_commit = checked_commit  # type: ignore[method-assign,assignment]
