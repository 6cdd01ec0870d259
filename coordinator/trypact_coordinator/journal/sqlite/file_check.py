"""Detects that the files of an open journal were deleted, replaced or overwritten.

SQLite continues to write to a file that it has opened, even if the file has no name any more. Those
commits would be acknowledged, and lost at the end of the process.
"""

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from trypact._shared.security.private_files import create_private

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal.sqlite.connection import SQL


def rescued_path(path: Path) -> Path:
    """Return where the content of a deleted or replaced journal is saved."""
    return path.with_name(f"{path.name}.rescued")


def require_not_rescued(path: Path) -> None:
    """Raise JournalUnavailable, so that a restart does not continue with an empty or older file."""
    if (rescued := rescued_path(path)).exists():
        raise JournalUnavailable(
            f"the journal {path} was deleted or replaced while a coordinator used it. To continue "
            f"with its transactions, rename {rescued} to {path.name}. To discard them, delete "
            f"{rescued.name}"
        )


class FileCheck:
    """Compares the files at the journal's path with those that the writer has opened.

    Only `is_unchanged` may be called outside of the writer's thread.

    Args:
        path: the journal.
        writer: its connection.
    """

    def __init__(self, path: Path, writer: sqlite3.Connection) -> None:
        self._path = path
        self._writer = writer
        # Writes the current term to the main file. If that fails, a later checkpoint does.
        with suppress(sqlite3.Error):
            writer.execute("PRAGMA wal_checkpoint(PASSIVE)")
        # SQLite creates its other files beside the target of a symbolic link.
        target = path.resolve()
        self._names = [str(path.absolute()), f"{target}-wal", f"{target}-shm"]
        self._identities, self._modified_ns = self._stat()
        # Reads the main file without the write-ahead log. It stays open, because closing a
        # descriptor releases all locks of the process on the file.
        self._main = sqlite3.connect(f"{target.as_uri()}?immutable=1", uri=True)
        # Otherwise SQLite rejects a file that the checkpoint of another program is extending.
        self._main.execute("PRAGMA writable_schema = ON")
        self._term = self._read_main()
        self._loss = ""

    def is_unchanged(self) -> bool:
        """Return whether `find_loss` need not be called. It reads no file."""
        return not self._loss and self._stat() == (self._identities, self._modified_ns)

    def find_loss(self) -> str:
        """Return what has happened to the files, after saving their content; "" if nothing has."""
        if not self._loss:
            identities, modified_ns = self._stat()
            if identities != self._identities:
                self._loss = self._rescue(identities)
            elif self._is_overwritten():
                self._loss = (
                    f"the journal {self._path} was overwritten while this coordinator used it, and "
                    "may be damaged. Restore it from a backup while no coordinator runs"
                )
            self._modified_ns = modified_ns
            if self._loss:
                # A write would fill the emptied log again.
                self._writer.execute("PRAGMA query_only = ON")
        return self._loss

    def close(self) -> None:
        """Close the connection to the main file. Call it after closing the writer."""
        self._main.close()

    def _stat(self) -> tuple[list[tuple[int, int] | None], int]:
        """Return the identity of each file, and when the main file was modified."""
        found = [_stat_if_exists(name) for name in self._names]
        identities = [(each.st_dev, each.st_ino) if each else None for each in found]
        return identities, found[0].st_mtime_ns if found[0] else 0

    def _read_main(self) -> tuple[int, str, int] | None:
        """Return the epoch, the incarnation and the batch of the last checkpoint."""
        try:
            # An immutable connection never reads a cached page again.
            self._main.execute("PRAGMA shrink_memory")
            ((_, epoch, incarnation, batch, *_),) = self._main.execute(SQL["read_term"]).fetchall()
        except sqlite3.Error, ValueError:
            return None
        return epoch, incarnation, batch

    def _is_overwritten(self) -> bool:
        """Return whether the main file has changed in a way that no checkpoint explains."""
        before, now = self._term, self._read_main()
        self._term = now
        if before is None or now == before:
            return False
        if now is None:
            return True
        try:
            _, epoch, incarnation, batch, *_ = self._writer.execute(SQL["read_term"]).fetchone()
        except sqlite3.Error:
            return True
        is_own = now[:2] in (before[:2], (epoch, incarnation))
        return not (is_own and before[2] <= now[2] <= batch)

    def _rescue(self, identities: list[tuple[int, int] | None]) -> str:
        """Save the content of the open files; return the message for the operator."""
        index = next(i for i, each in enumerate(identities) if each != self._identities[i])
        change = "replaced" if identities[index] else "deleted or moved"
        loss = (
            f"the journal's file {self._names[index]} was {change} while this coordinator used it"
        )
        rescued = rescued_path(self._path)
        try:
            # Empties the log, which SQLite would apply to any file at the journal's path.
            self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            if index > 0:
                return f"{loss}. Start the coordinator again"
            create_private(rescued)
            with closing(sqlite3.connect(rescued)) as copy:
                self._writer.backup(copy)
        except sqlite3.Error as error:
            with suppress(OSError):
                rescued.unlink()
            return (
                f"{loss}, and no copy could be saved ({error}). Move it back, or restore a backup"
            )
        return f"{loss}. Its content is saved in {rescued}; rename that file to {self._path.name}"


def _stat_if_exists(name: str) -> os.stat_result | None:
    try:
        return os.stat(name)
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise JournalUnavailable(f"the journal's file {name} is not available: {error}") from error
