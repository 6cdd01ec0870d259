"""The Unix socket through which the coordinator's own user calls it without a token.

The first token is created through it, and a lost one is replaced. Its permissions are the
authentication: the folder and the socket are accessible to their owner only.
"""

from pathlib import Path

import grpc
from trypact._shared.protocol.admin_socket import is_private, socket_path

from trypact_coordinator.core.errors import CannotListen
from trypact_coordinator.server.listen_address import split_address


def file_of_address(address: str, suffix: str) -> Path:
    """Return the path of a file that all processes with a shared address use."""
    default_socket = socket_path("", split_address(address)[1])
    assert default_socket is not None  # noqa: S101
    return default_socket.with_suffix(suffix)


def lock_files(address: str, admin_socket: str) -> tuple[Path, Path]:
    """Return the locks of a shared address and of the administrator's socket."""
    socket = socket_path(admin_socket, split_address(address)[1])
    return file_of_address(address, ".lock"), Path(f"{socket}.lock")


def create_private_folder(folder: Path) -> None:
    """Create the folder of a socket unless it exists. Raises CannotListen."""
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise CannotListen(f"cannot create {folder}: {error.strerror}.") from error
    if not is_private(folder):
        raise CannotListen(
            f"{folder} must be a folder that belongs to this user, with the permissions 0700, "
            "because callers of the socket in it need no token."
        )


def bind_admin_socket(server: grpc.aio.Server, path: Path) -> None:
    """Let a server listen on a Unix socket too. Raises CannotListen."""
    create_private_folder(path.parent)
    try:
        server.add_insecure_port(f"unix:{path}")
        # Until this line, the private folder protects the socket. A umask would affect all threads.
        path.chmod(0o600)
    except (OSError, RuntimeError) as error:
        raise CannotListen(f"cannot listen on {path}: {error}.") from error
