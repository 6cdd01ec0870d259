"""Creates files that only their owner can read, whatever the umask is."""

import os
import threading
from contextlib import suppress

OWNER_ONLY = 0o600
# Closing any descriptor of a file releases all POSIX locks of the process on that file. So another
# thread must not open a new database before its creator has closed the descriptor.
_creating = threading.Lock()


def create_private(path: str | os.PathLike[str]) -> None:
    """Create an empty file with the mode 0600. An existing file is neither opened nor changed.

    SQLite accepts an empty file as a new database, and gives its mode to the files -wal and -shm.
    Errors are ignored, because the caller reports them when it opens the file.
    """
    with _creating, suppress(OSError):
        # O_EXCL does not follow a symbolic link.
        os.close(os.open(os.path.realpath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, OWNER_ONLY))
