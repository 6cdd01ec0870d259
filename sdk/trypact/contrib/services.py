"""The channels and security checks of trypact, for the other parts of a service.

Transactions need none of these names. The sample application uses them to create its tokens, to
call its own services, to read its keys, to keep passwords out of its logs, and to protect its web
servers.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import grpc
import grpc.aio

from trypact._shared.protocol.admin_socket import local_socket
from trypact._shared.protocol.channels import AsyncChannel, Channel, Connector
from trypact._shared.protocol.connection_faults import Fault, Peer
from trypact._shared.protocol.metadata import (
    Metadata,
    metadata_of,
    token_metadata,
    using_token_file,
)
from trypact._shared.security.http_host import HostCheck
from trypact._shared.security.urls import hide_secrets, url_problem
from trypact._shared.text_files import decode_text, read_pem, read_text

__all__ = [
    "HostCheck",
    "admin_channel",
    "decode_text",
    "hide_secrets",
    "read_pem",
    "read_text",
    "service_channel",
    "url_problem",
    "using_token_file",
]


def admin_channel(address: str, token: str = "") -> grpc.Channel:
    """Open an authenticated channel to a coordinator, such as for the stub of its `AccessService`.

    The channel supports only unary calls and `close`. It prefers the administrator's socket of a
    local coordinator, which needs no token.

    Args:
        address: HOST:PORT of one coordinator.
        token: by default, the token from TRYPACT_TOKEN or TRYPACT_TOKEN_FILE.

    Raises:
        OSError: the token file or a TLS file that the environment names cannot be read.
    """
    target = local_socket(address)
    # The socket would reject a token of another coordinator.
    metadata: Metadata = ()
    if target == address:
        metadata = metadata_of(token) if token else token_metadata()
    return cast("grpc.Channel", _AuthenticatedChannel(target, metadata))


class _AuthenticatedChannel(Channel):
    def __init__(self, address: str, metadata: Metadata) -> None:
        super().__init__(Connector(None), address)
        self._metadata = metadata

    def unary_unary(self, *args: Any, **kwargs: Any) -> Callable[..., Any]:
        return partial(super().unary_unary(*args, **kwargs), metadata=self._metadata)


def service_channel(
    address: str,
    *,
    name: str,
    remedy: str,
    logger: logging.Logger,
    interceptors: Sequence[Any] = (),
) -> grpc.aio.Channel:
    """Open a plaintext channel to your own service that reconnects automatically.

    The channel supports only unary calls, `close` and `async with`. When calls have failed for a
    second, it resolves the address again and replaces its connection. It never retries a call.

    Args:
        address: the target, in gRPC's syntax.
        name: the service's name in errors and logs.
        remedy: the advice in errors and logs, such as "check that it is running".
        logger: receives one line for each cause of an outage, and one at its end.
        interceptors: the client interceptors of `grpc.aio`.
    """
    peer = Peer(name, {Fault.UNREACHABLE: remedy})
    connector = Connector(logger, peer=peer, tls=lambda address: None)
    return cast("grpc.aio.Channel", AsyncChannel(connector, address, interceptors))
