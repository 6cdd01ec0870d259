"""The grammar of participants' endpoints, and the endpoints that the coordinator may call.

A participant chooses its endpoint, so it could direct the coordinator to a server that only the
coordinator reaches. This module performs no I/O.
"""

import re
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from trypact._shared.protocol.metadata import TLS_PREFIX

IpAddress = IPv4Address | IPv6Address

DEFAULT_ENDPOINTS = "0.0.0.0/0,::/0"

# Link-local addresses, also behind NAT64, and the metadata services of clouds outside of them.
# Only a network within one of these permits its addresses.
_RESTRICTED = tuple(
    map(
        ip_network,
        (
            *("169.254.0.0/16", "fe80::/10", "64:ff9b::a9fe:0/112", "100.100.100.200"),
            *("168.63.129.16", "192.0.0.192", "fd00:ec2::254", "fd20:ce::254"),
        ),
    )
)
_UNIX = "unix:"
_PORT_MAX = 65_535
_NAME = r"[a-z0-9_][a-z0-9_.-]{0,253}"
_HOST_AND_PORT = re.compile(
    rf"(?P<dns>dns:///)?(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<name>{_NAME})):(?P<port>[0-9]{{1,5}})"
)
# Without "%", which gRPC would decode after the path was compared.
_SOCKET = re.compile(r"unix:(?://(?=/))?(?P<path>/?[\w.@+=~-]+(?:/[\w.@+=~-]+)*)", re.ASCII)
# Resolvers read a name with such an end as an IPv4 address: "2852039166", "169.254.0xa9fe".
_NUMERIC = re.compile(r"(?:.*\.)?(?:[0-9]+|0x[0-9a-f]*)\.?")
# gRPC reads "fd:3" as a scheme with a path, not as a host with a port.
_SCHEMES = frozenset({"dns", "fd", "ipv4", "ipv6", "unix", "unix-abstract", "vsock", "xds"})
# Without a user and a query, which may contain secrets, and so narrow that all parsers agree.
_URL = re.compile(
    r"(?P<scheme>https?)://(?P<host>[\w.-]+|\[[\w:.]+\])(?::(?P<port>[0-9]+))?"
    r"(?:/[\w.~%!$&'()*+,;=:@/-]*)?",
    re.ASCII,
)
_HOST_PATTERN = re.compile(r"(?=.*[a-z])[a-z0-9_*.-]+|\*")


class ParsedEndpoint(NamedTuple):
    """An IP address or a host name with a port, or the path of a Unix socket."""

    address: IpAddress | None = None
    name: str = ""
    port: int = 0
    path: str = ""
    has_tls: bool = False

    @property
    def is_local(self) -> bool:
        """Whether it is a Unix socket, a loopback address, or a name that is reserved for one."""
        if self.address is not None:
            return unmapped(self.address).is_loopback
        return bool(self.path) or self.name.removesuffix(".").rpartition(".")[2] == "localhost"


def parse_endpoint(endpoint: str) -> ParsedEndpoint | None:
    """Return the parts of `[tls:][dns:///]HOST:PORT` or `[tls:]unix:PATH`; None for other text."""
    target = endpoint.removeprefix(TLS_PREFIX)
    has_tls = target != endpoint
    if target.startswith(_UNIX):
        found = _SOCKET.fullmatch(target)
        if found is None or ".." in found["path"].split("/"):
            return None
        return ParsedEndpoint(path=found["path"], has_tls=has_tls)
    found = _HOST_AND_PORT.fullmatch(target.lower()) if target.isascii() else None
    if found is None or not 1 <= (port := int(found["port"])) <= _PORT_MAX:
        return None
    name = found["name"]
    if name and not _NUMERIC.fullmatch(name):
        is_scheme = name in _SCHEMES and not found["dns"]
        return None if is_scheme else ParsedEndpoint(name=name, port=port, has_tls=has_tls)
    try:
        return ParsedEndpoint(
            IPv4Address(name) if name else IPv6Address(found["ipv6"]), port=port, has_tls=has_tls
        )
    except ValueError:
        return None


def parse_url(url: str) -> ParsedEndpoint | None:
    """Return the host and the port of `http[s]://HOST[:PORT][/PATH]`; None for other text."""
    found = _URL.fullmatch(url)
    if found is None:
        return None
    prefix, default_port = (TLS_PREFIX, 443) if found["scheme"] == "https" else ("", 80)
    return parse_endpoint(f"{prefix}dns:///{found['host']}:{found['port'] or default_port}")


def unmapped(address: IpAddress | str) -> IpAddress:
    """Return an address, with an IPv4-mapped one as the IPv4 address to which it leads."""
    parsed = ip_address(address)
    return (isinstance(parsed, IPv6Address) and parsed.ipv4_mapped) or parsed


class PermittedEndpoints:
    """The setting `participant-endpoints`.

    Args:
        text: networks, patterns of host names and `unix:` patterns of paths, separated by commas.
            In a pattern, `*` stands for any text.

    Raises ValueError for an invalid entry.
    """

    def __init__(self, text: str = DEFAULT_ENDPOINTS) -> None:
        self._networks: list[IPv4Network | IPv6Network] = []
        self._names: list[str] = []
        self._paths: list[str] = []
        for entry in map(str.strip, text.split(",")):
            if entry.startswith(_UNIX):
                self._paths.append(re.sub("^///", "/", entry.removeprefix(_UNIX)))
            elif _HOST_PATTERN.fullmatch(entry.lower()):
                self._names.append(entry.lower().removesuffix("."))
            else:
                self._networks.append(_network(entry))

    def permits_path(self, path: str) -> bool:
        """Return whether a Unix socket may be called."""
        return any(fnmatchcase(path, pattern) for pattern in self._paths)

    def may_resolve(self, name: str) -> bool:
        """Return whether a host name can have a permitted address."""
        return bool(self._networks) or self._lists(name)

    def permits(self, address: IpAddress, name: str = "") -> bool:
        """Return whether an unmapped address may be called, to which `name` may have led."""
        listed = [network for network in self._networks if address in network]
        for restricted in _RESTRICTED:
            if address in restricted:
                return any(network.prefixlen >= restricted.prefixlen for network in listed)
        return bool(listed) or self._lists(name)

    def _lists(self, name: str) -> bool:
        return bool(name) and any(fnmatchcase(name.removesuffix("."), each) for each in self._names)


def _network(entry: str) -> IPv4Network | IPv6Network:
    try:
        return ip_network(entry)
    except ValueError:
        raise ValueError(
            f"{entry!r} is not a network such as 10.0.0.0/8, a pattern of host names such as "
            "*.shop.svc, or a pattern of paths such as unix:/run/shop/*"
        ) from None
