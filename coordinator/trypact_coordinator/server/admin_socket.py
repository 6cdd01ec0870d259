"""The Unix socket through which the coordinator's own user calls it without a token.

The first token is created through it, and a lost one is replaced. Its permissions are the
authentication: the folder and the socket are accessible to their owner only.
"""

import os
from pathlib import Path

import grpc
from trypact._protocol.admin_socket import is_private

from trypact_coordinator.core.errors import CannotListen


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
