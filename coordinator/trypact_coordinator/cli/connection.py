"""Client side of the commands: shared options, and unary calls to a coordinator."""

import contextlib
import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import click
import grpc
from grpc_health.v1 import health_pb2
from trypact.protocol.channels import Channel, Connector, connect_timeout
from trypact.protocol.connection_faults import NO_RESPONSE
from trypact.protocol.durations import parse_ms
from trypact.protocol.metadata import token_metadata
from trypact.protocol.urls import has_secret, hide_secrets
from trypact.v1.admin_pb2_grpc import AdminServiceStub
from trypact.v1.registry_pb2_grpc import RegistryServiceStub

from trypact_coordinator.cli.errors import USAGE, CommandError, from_rpc_error

DEFAULT_SERVER = "127.0.0.1:7000"
SERVER_HELP = (
    "Address of the coordinator, or of several with commas between them. "
    f"[TRYPACT_SERVER; default {DEFAULT_SERVER}]"
)
# Enough for 256 branches with results of the maximum size.
_RESPONSE_BYTES_MAX = 64 * 1024 * 1024
_CHANNEL_OPTIONS = (
    # The audit log shows which client was used.
    ("grpc.primary_user_agent", "trypact-cli"),
    ("grpc.max_receive_message_length", _RESPONSE_BYTES_MAX),
)
# For each of several coordinators except the last.
_HEALTH_TIMEOUT_S = 2.0
_TRANSIENT = NO_RESPONSE | {"DEADLINE_EXCEEDED"}

_CommandT = TypeVar("_CommandT", bound=Callable[..., Any])


def duration_ms(text: str) -> int:
    """Parse a duration such as 5s or 1h30m, as an option type."""
    try:
        return parse_ms(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


class Remote:
    """A coordinator at one of several addresses.

    Args:
        server: HOST:PORT or unix:PATH; several with commas.
        timeout_ms: for each call.
        log: receives the faults of the connection.
    """

    def __init__(self, server: str, timeout_ms: int, log: logging.Logger | None = None) -> None:
        self._addresses = split_servers(server)
        self.server = server
        self._timeout = timeout_ms / 1_000
        # Calls are not retried, so a busy coordinator gets most of their timeout.
        options = (*_CHANNEL_OPTIONS, connect_timeout(min(timeout_ms * 4 // 5 + 100, 4_000)))
        self._connector = Connector(log, options)
        self._channel: Channel | None = None

    @property
    def channel(self) -> Any:
        """The connection, opened at first use."""
        if self._channel is None:
            self._channel = self._connect()
        return self._channel

    def _connect(self) -> "Channel":
        """Connect to the first of several coordinators that serves requests."""
        for address in self._addresses[:-1]:
            channel = self._open(address)
            if _is_serving(channel, min(self._timeout, _HEALTH_TIMEOUT_S)):
                return channel
            channel.close()
        return self._open(self._addresses[-1])

    def _open(self, address: str) -> "Channel":
        try:
            return Channel(self._connector, address)
        except OSError as error:
            fix = "Set TRYPACT_CA, TRYPACT_CLIENT_CERT and TRYPACT_CLIENT_KEY to valid PEM files."
            raise CommandError("the TLS files cannot be used", str(error), fix, USAGE) from error

    def admin(self) -> Any:
        """Return a stub of AdminService."""
        return AdminServiceStub(self.channel)

    def registry(self) -> Any:
        """Return a stub of RegistryService."""
        return RegistryServiceStub(self.channel)

    def call(self, method: Callable[..., Any], request: Any, error_message: str) -> Any:
        """Call a method. Raises CommandError with `error_message` if the call fails."""
        try:
            return method(request, timeout=self._timeout, metadata=token_metadata())
        except grpc.RpcError as error:
            raise from_rpc_error(error, error_message, self.server) from error

    def poll(self, method: str, request: Any, error_message: str) -> Any:
        """Call a method of AdminService; return None if it may succeed later. See `call`."""
        try:
            return self.call(getattr(self.admin(), method), request, error_message)
        except CommandError as error:
            cause: Any = error.__cause__
            if not hasattr(cause, "code") or cause.code().name not in _TRANSIENT:
                raise
        # A new connection may lead to another coordinator, even with the same address.
        self.close()
        return None

    def close(self) -> None:
        """Close the connection, if one was opened."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None


@contextlib.contextmanager
def connected(server: str, timeout: int, log: logging.Logger | None = None) -> Iterator[Remote]:
    """Connect to a coordinator for the duration of a command."""
    remote = Remote(server, timeout, log)
    try:
        yield remote
    finally:
        remote.close()


def remote_options(command: _CommandT) -> _CommandT:
    """Add the options `--server` and `--timeout` to a command."""
    timeout = click.option(
        "--timeout",
        type=duration_ms,
        default="10s",
        metavar="DURATION",
        help="Timeout of each call to the coordinator. [default 10s]",
    )
    server = click.option(
        "--server",
        envvar="TRYPACT_SERVER",
        default=DEFAULT_SERVER,
        metavar="HOST:PORT",
        help=SERVER_HELP,
    )
    return server(timeout(command))


def read_xids(xids: Iterable[str]) -> list[str]:
    """Return the xids without duplicates; `-` is replaced by the lines of stdin."""
    unique: dict[str, None] = {}
    for xid in xids:
        if xid == "-":
            unique.update((line.strip(), None) for line in sys.stdin if line.strip())
        else:
            unique[xid] = None
    return list(unique)


def _is_serving(channel: Any, timeout_s: float) -> bool:
    check = channel.unary_unary(
        "/grpc.health.v1.Health/Check", None, health_pb2.HealthCheckResponse.FromString
    )
    try:
        reply = check(b"", timeout=timeout_s)
    except grpc.RpcError:
        return False
    return bool(reply.status == health_pb2.HealthCheckResponse.SERVING)


def split_servers(server: str) -> list[str]:
    """Return the addresses of --server. Raises CommandError."""
    addresses = [address.strip() for address in server.split(",")]
    if not has_secret(server) and all(map(_is_address, addresses)):
        return addresses
    raise CommandError(
        "the coordinator cannot be reached",
        f"{hide_secrets(server)!r} is not a valid address",
        "Set --server or TRYPACT_SERVER to HOST:PORT, such as 127.0.0.1:7000.",
        USAGE,
    )


def _is_address(address: str) -> bool:
    host, _, port = address.rpartition(":")
    is_port = port.isascii() and port.isdecimal() and 0 < int(port) <= 65535
    return bool(host and is_port) or address.startswith("unix:")
