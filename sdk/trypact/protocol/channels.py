"""Opens gRPC channels to the coordinator, with TLS if the environment names an authority.

Also has the options for pings, because a server closes connections that ping more often than it
accepts.

* `TRYPACT_CA`: the PEM file of the authority that signed the coordinator's certificate, or `system`
  for the authorities that gRPC knows. Without it, the channel is not encrypted.
* `TRYPACT_CLIENT_CERT`, `TRYPACT_CLIENT_KEY`: PEM files of this client's certificate, if the
  coordinator requires one.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import grpc
    import grpc.aio

# The endpoint of a participant that serves TLS starts with this.
TLS_PREFIX = "tls:"

Options = Sequence[tuple[str, Any]]

# By default, gRPC waits up to two minutes between attempts to connect. Meanwhile, all calls fail.
_RECONNECT_OPTIONS: Options = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 2_000),
)

# The statuses of calls without a response: a server that stops cancels the calls in flight.
NO_RESPONSE = frozenset({"UNAVAILABLE", "CANCELLED"})

# For servers of trypact: accept a ping every second, even without calls. After a pause, a process
# reads several pings at once, so 20 of them may arrive earlier.
ACCEPTED_PINGS: Options = (
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 20),
)


def ping_options(interval_ms: int, timeout_ms: int) -> Options:
    """Return the options of a channel that closes a connection without a response to a ping.

    Args:
        interval_ms: the pause between two pings. More than one second for a server with
            `ACCEPTED_PINGS`, and more than five minutes for other gRPC servers.
        timeout_ms: the time for the response.
    """
    return (
        ("grpc.keepalive_time_ms", interval_ms),
        # Limits the time until the other kernel acknowledges data (TCP_USER_TIMEOUT).
        ("grpc.keepalive_timeout_ms", timeout_ms),
        # Limits the time until the other process responds. The default is a minute.
        ("grpc.http2.ping_timeout_ms", timeout_ms),
        ("grpc.http2.max_pings_without_data", 0),
    )


def has_authority() -> bool:
    """Return whether channels to the coordinator use TLS."""
    return bool(os.environ.get("TRYPACT_CA"))


def open_channel(target: str, options: Options) -> "grpc.Channel":
    """Return a channel for synchronous calls. Raises OSError if a file cannot be read."""
    import grpc

    options = (*_RECONNECT_OPTIONS, *options)
    credentials = _credentials(target)
    if credentials is None:
        return grpc.insecure_channel(target, options)
    return grpc.secure_channel(target, credentials, options)


def open_async_channel(target: str, options: Options) -> "grpc.aio.Channel":
    """Return a channel for the running event loop. Raises OSError if a file cannot be read."""
    import grpc.aio

    options = (*_RECONNECT_OPTIONS, *options)
    credentials = _credentials(target)
    if credentials is None:
        return grpc.aio.insecure_channel(target, options)
    return grpc.aio.secure_channel(target, credentials, options)


def _credentials(target: str) -> "grpc.ChannelCredentials | None":
    import grpc

    if not has_authority() or target.startswith("unix:"):
        return None
    authority = os.environ["TRYPACT_CA"]
    certificate, key = os.environ.get("TRYPACT_CLIENT_CERT"), os.environ.get("TRYPACT_CLIENT_KEY")
    return grpc.ssl_channel_credentials(
        None if authority == "system" else Path(authority).read_bytes(),
        Path(key).read_bytes() if key else None,
        Path(certificate).read_bytes() if certificate else None,
    )
