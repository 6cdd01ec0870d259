"""Converts endpoints to gRPC targets that contain only permitted addresses.

gRPC never resolves the host name of a participant, because its lookup could return other addresses
than the lookup that was checked (DNS rebinding).
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Sequence

from trypact._shared.protocol.channels import Target
from trypact._shared.protocol.connection_faults import Fault, describe
from trypact._shared.protocol.limits import ENDPOINT_ADDRESSES_MAX
from trypact._shared.protocol.metadata import PINNED_NAME

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.ports import Endpoint
from trypact_coordinator.transport.permitted_endpoints import (
    IpAddress,
    ParsedEndpoint,
    PermittedEndpoints,
    parse_endpoint,
    unmapped,
)


class NoTarget(Exception):
    """An endpoint has no address that may be called."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(describe(fault, ""))
        self.fault = fault


class Resolver:
    """Resolves and checks endpoints, for gRPC and HTTP.

    Args:
        permitted: the endpoints that may be called.
        insecure: allow calls without TLS to other addresses than loopback ones.
    """

    def __init__(self, permitted: PermittedEndpoints, *, insecure: bool) -> None:
        self._permitted = permitted
        self._insecure = insecure
        self._lookups: dict[str, asyncio.Future[list[IpAddress]]] = {}

    def require_tls(self, field: str, address: str, parsed: ParsedEndpoint, remedy: str) -> None:
        """Raise InvalidArgument for a new endpoint that needs TLS and has none."""
        if self._needs_loopback(parsed) and not parsed.is_local:
            raise InvalidArgument(
                field,
                f"{address!r} has no TLS, so others could read the calls and forge their answers; "
                f"use {remedy} or a loopback address, or start the coordinator with --insecure",
            )

    def _needs_loopback(self, parsed: ParsedEndpoint) -> bool:
        return not (parsed.has_tls or self._insecure)

    async def target_of(self, endpoint: Endpoint) -> Target:
        """Return the target for a new connection. Raises NoTarget."""
        parsed = parse_endpoint(endpoint.address)
        pinned_name = PINNED_NAME if endpoint.pinned else ""
        if parsed is not None and parsed.path:
            if self._permitted.permits_path(parsed.path):
                return Target(f"unix:{parsed.path}", pinned_name, endpoint.pinned)
        elif parsed is not None and (addresses := await self.permitted_addresses(parsed)):
            uri = _uri(addresses[:ENDPOINT_ADDRESSES_MAX], parsed.port)
            host = pinned_name or parsed.name or endpoint.server_name or _host(addresses[0])
            return Target(uri, f"{host}:{parsed.port}", endpoint.pinned)
        raise NoTarget(Fault.ENDPOINT_NOT_PERMITTED)

    async def permitted_addresses(self, parsed: ParsedEndpoint) -> list[IpAddress]:
        """Return the addresses of a host that may be called. Raises NoTarget if it is unknown."""
        if parsed.address is not None:
            found = [unmapped(parsed.address)]
        elif not self._permitted.may_resolve(parsed.name):
            found = []
        elif not (found := await self._look_up(parsed.name)):
            raise NoTarget(Fault.NAME_NOT_RESOLVED)
        if self._needs_loopback(parsed):
            found = [address for address in found if address.is_loopback]
        return [address for address in found if self._permitted.permits(address, parsed.name)]

    async def _look_up(self, name: str) -> list[IpAddress]:
        """Return the addresses of a name; concurrent callers share one lookup.

        Each lookup has a thread of its own. In the event loop's pool, the names of one participant
        with a slow DNS server would delay those of the others, and that of the journal.
        """
        loop = asyncio.get_running_loop()

        def finish(addresses: list[IpAddress]) -> None:
            self._lookups.pop(name).set_result(addresses)

        def run() -> None:
            addresses = _addresses_of(name)
            with contextlib.suppress(RuntimeError):  # the event loop was closed
                loop.call_soon_threadsafe(finish, addresses)

        if name not in self._lookups:
            threading.Thread(target=run, name="resolver", daemon=True).start()
            self._lookups[name] = loop.create_future()
        return await asyncio.shield(self._lookups[name])


def _addresses_of(name: str) -> list[IpAddress]:
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        return list(dict.fromkeys(unmapped(str(address[0])) for *_, address in found))
    except OSError, ValueError:
        return []


def _host(address: IpAddress) -> str:
    return str(address) if address.version == 4 else f"[{address}]"


def _uri(addresses: Sequence[IpAddress], port: int) -> str:
    if all(address.version == 4 for address in addresses):
        return "ipv4:" + ",".join(f"{address}:{port}" for address in addresses)
    # A target has one family. gRPC reports the error of the last address only, which must not be
    # the refusal of ::1 if a server on 127.0.0.1 has an error of TLS.
    hosts = [f"[{each}]" for each in addresses if each.version == 6]
    hosts += [f"[::ffff:{each}]" for each in addresses if each.version == 4]
    return "ipv6:" + ",".join(f"{host}:{port}" for host in hosts)
