"""Finds out whether other machines can reach a server."""

import socket
from ipaddress import ip_address


def is_loopback_host(host: str) -> bool:
    """Return whether only this machine can reach the addresses of a host. Raises OSError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return all(ip_address(entry[4][0]).is_loopback for entry in found)
