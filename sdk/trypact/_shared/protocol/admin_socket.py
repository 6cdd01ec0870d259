"""The location of the Unix socket on which a coordinator accepts its own user without a token."""

import errno
import os
import socket
import stat
import tempfile
from pathlib import Path

from trypact._shared.text_files import read_variable

_LOOPBACK = ("127.0.0.1", "localhost", "[::1]")
OFF = "off"


def socket_path(setting: str, port: int) -> Path | None:
    """Return the path of the socket of a coordinator; None if it is disabled.

    Args:
        setting: a path, "off", or "" for the default path.
        port: the coordinator's port, so that several coordinators of one user have a socket each.
    """
    if setting == OFF:
        return None
    if setting:
        return Path(setting)
    runtime_folder = read_variable("XDG_RUNTIME_DIR")
    if runtime_folder:
        folder = Path(runtime_folder) / "trypact"
    else:
        folder = Path(tempfile.gettempdir()) / f"trypact-{os.getuid()}"
    return folder / f"{port}.sock"


def is_private(folder: Path) -> bool:
    """Return whether a folder belongs to this user, and no other user can access it."""
    try:
        status = folder.stat()
    except OSError:
        return False
    is_own_folder = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()
    return is_own_folder and not status.st_mode & 0o077


def local_socket(server: str) -> str:
    """Return the Unix socket of a coordinator on this host if this user owns it, else `server`."""
    host, _, port = server.rpartition(":")
    if host not in _LOOPBACK or not port.isdecimal():
        return server
    path = socket_path(read_variable("TRYPACT_ADMIN_SOCKET"), int(port))
    if path is None or not is_private(path.parent) or not path.exists():
        return server
    # A killed coordinator leaves its socket behind, and the next one may have none at this path.
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        if probe.connect_ex(str(path)) in (errno.ENOENT, errno.ECONNREFUSED):
            return server
    return f"unix:{path}"
