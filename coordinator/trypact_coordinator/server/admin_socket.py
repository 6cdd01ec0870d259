"""The Unix socket through which the coordinator's own user calls it without a token.

The first token is created through it, and a lost one is replaced. Its permissions are the
authentication: the folder and the socket are accessible to their owner only.
"""

import os
import stat
import tempfile
from pathlib import Path

import grpc

from trypact_coordinator.core.errors import CannotListen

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
    runtime_folder = os.environ.get("XDG_RUNTIME_DIR")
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


def bind_admin_socket(server: grpc.aio.Server, path: Path) -> None:
    """Let a server listen on a Unix socket too. Raises CannotListen."""
    folder = path.parent
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise CannotListen(f"cannot create {folder}: {error.strerror}.") from error
    if not is_private(folder):
        raise CannotListen(
            f"{folder} must be a folder that belongs to this user, with the permissions 0700, "
            "because callers of the socket in it need no token."
        )
    # gRPC creates the socket with the permissions that the mask allows.
    mask = os.umask(0o177)
    try:
        server.add_insecure_port(f"unix:{path}")
    except RuntimeError as error:
        raise CannotListen(f"cannot listen on {path}: {error}.") from error
    finally:
        os.umask(mask)
