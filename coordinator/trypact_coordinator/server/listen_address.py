"""Parses, checks and binds the listen addresses of the gRPC and the HTTP server."""

import errno
import os
import socket

from trypact._shared.security.loopback import is_loopback_host

from trypact_coordinator.core.errors import CannotListen, NotLoopback


def split_address(listen: str) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPV6]:PORT`. Raises CannotListen for any other format."""
    host, colon, port = listen.rpartition(":")
    if colon and host and port.isascii() and port.isdecimal() and int(port) <= 65535:
        bare = host.removeprefix("[").removesuffix("]")
        if (bare != host) == (":" in bare):
            return bare, int(port)
    raise CannotListen(f"{listen!r} is not a valid address; use HOST:PORT, as in 127.0.0.1:7000.")


def bracketed(host: str) -> str:
    """Return a host for use in HOST:PORT; adds brackets to an IPv6 address."""
    return f"[{host}]" if ":" in host else host


_TLS_OR_INSECURE = (
    "Set --tls-cert and --tls-key, listen on 127.0.0.1, or pass --insecure in a trusted network."
)


def require_loopback(listen: str, host: str, risk: str, advice: str = _TLS_OR_INSECURE) -> None:
    """Raise NotLoopback if the address is reachable from other machines.

    Args:
        listen: the complete address, for the message.
        host: the host of the address.
        risk: the consequence, for the message.
        advice: what to do, for the message.

    Raises CannotListen if the host cannot be resolved.
    """
    if not is_loopback(listen, host):
        raise NotLoopback(
            f"{listen} is reachable from other machines, and there is no TLS: {risk}. {advice}"
        )


def is_loopback(listen: str, host: str) -> bool:
    """Return whether only this machine can reach a host's addresses. Raises CannotListen."""
    try:
        return is_loopback_host(host)
    except OSError as error:
        raise CannotListen(f"cannot listen on {listen}: {error.strerror}.") from None


def bind_socket(host: str, port: int) -> socket.socket:
    """Return a listening socket; port 0 takes a free one. Raises CannotListen with the cause."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM
        )[0]
        listening = socket.socket(family, kind, protocol)
        try:
            # Allow binding while connections of a previous server are in TIME_WAIT.
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listening.bind(address)
            listening.listen()
        except OSError:
            listening.close()
            raise
    except OSError as error:
        raise CannotListen(
            f"cannot listen on {bracketed(host)}:{port}: {_cause(error)}."
        ) from error
    return listening


def is_shareable(host: str, port: int) -> bool:
    """Return whether all processes that listen at an address permit a further one."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        try:
            probe.bind(address)
        except OSError:
            return False
    return True


def is_shared(listen: str) -> bool:
    """Return whether other processes listen at a loopback address, and permit a further one."""
    try:
        host, port = split_address(listen)
        bind_socket(host, port).close()
    except CannotListen as error:
        is_in_use = getattr(error.__cause__, "errno", None) == errno.EADDRINUSE
        return is_in_use and is_loopback(listen, host) and is_shareable(host, port)
    return False


def _cause(error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return "another process uses this address"
    return os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
