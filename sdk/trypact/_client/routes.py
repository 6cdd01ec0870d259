"""Selects the coordinator for each request of a client.

A client sends all its requests to one coordinator, because large batches on one stream cost least.
It starts at a random address, and moves to the next one when the coordinator does not serve
requests. It also moves every 5 to 10 minutes, so that the load spreads to restarted coordinators.
An embedded coordinator takes the place of its address for all clients of its process.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol
lazy from asyncio import AbstractEventLoop
lazy from concurrent.futures import Future

lazy from google.protobuf.message import Message

from trypact._diagnostics.arguments import require_no_secret, require_target
lazy from trypact._shared.protocol.channels import OpenStream
lazy from trypact._shared.protocol.metadata import Metadata

# A client keeps a connection for a random time between this value and twice this value.
LIFETIME_S = 300.0
# The minimum interval between new connections to an address that accepts connections.
RECONNECT_INTERVAL_S = 0.5


class Route:
    """One connection to an address. Another route to this address is another connection."""

    __slots__ = ("address", "retired", "selected_at")

    def __init__(self, address: str, selected_at: float) -> None:
        self.address = address
        # When new requests began to use this route.
        self.selected_at = selected_at
        # Whether the connection can be closed after its last reply.
        self.retired = False


class Routes:
    """One route to each address, in a random order. New requests use the first.

    Args:
        endpoint: one address, or several with commas: "a:7000,b:7000".
        now: monotonic seconds.
        random: returns a number between 0 and 1.

    Raises InvalidRequest.
    """

    def __init__(self, endpoint: str, now: float, random: Callable[[], float]) -> None:
        addresses = split_endpoint(endpoint)
        self._routes = [Route(each, now) for each in sorted(addresses, key=lambda _: random())]
        self._lifetime_s = LIFETIME_S * (1.0 + random())

    def __len__(self) -> int:
        return len(self._routes)

    def current(self, now: float) -> Route:
        """Return the route for new requests."""
        route = self._routes[0]
        if now - route.selected_at >= self._lifetime_s:
            self.leave(route, now, reconnect=True)
        return self._routes[0]

    def after(self, route: Route) -> Route:
        """Return the route after `route`, for one retry. New requests keep their current route."""
        routes = self._routes
        position = routes.index(route) + 1 if route in routes else 0
        return routes[position % len(routes)]

    def leave(self, route: Route, now: float, *, reconnect: bool) -> None:
        """Send new requests to the next address, unless they have already stopped using `route`.

        Args:
            route: the route to leave.
            now: monotonic seconds.
            reconnect: open a new connection when this address is used again, because a name or a
                load balancer may then lead to another coordinator. gRPC itself replaces lost
                connections.
        """
        current, *others = self._routes
        if route is not current:
            return
        if reconnect and now - current.selected_at >= RECONNECT_INTERVAL_S:
            current.retired = True
            current = Route(current.address, now)
        if others:
            others[0].selected_at = now
        self._routes = [*others, current]


def split_endpoint(endpoint: object) -> list[str]:
    """Return the addresses in the argument `coordinator`. Raises InvalidRequest."""
    # Checked before the split, because a password may contain a comma.
    require_no_secret(endpoint, "coordinator")
    if not isinstance(endpoint, str):
        require_target(endpoint, "coordinator")
    addresses = [address.strip() for address in str(endpoint).split(",")]
    for address in addresses:
        require_target(address, "coordinator")
    return addresses


class Embedded(Protocol):
    """See `trypact_coordinator.embedded.coordinator.EmbeddedCoordinator`."""

    endpoints: dict[str, OpenStream]
    problem: str

    @property
    def loop(self) -> AbstractEventLoop: ...

    @property
    def own_address(self) -> str: ...

    def submit(
        self,
        path: str,
        request: Message,
        metadata: Metadata,
        timeout_s: float,
        on_headers: Callable[[Metadata], None],
        /,
    ) -> Future[Message | bytes] | None: ...


# The embedded coordinators by their shared address, each with the id of its process. The id is
# needed because a forked child has the objects of a coordinator, but not its thread.
_running: dict[str, tuple[int, Embedded]] = {}


def embedded_at(address: str) -> Embedded | None:
    """Return the coordinator of this process that shares an address."""
    found = _running.get(address)
    return found[1] if found and found[0] == os.getpid() else None


@contextmanager
def serving_at(address: str, coordinator: Embedded) -> Iterator[None]:
    """Pass the requests for an address to a coordinator during the block."""
    _running[address] = os.getpid(), coordinator
    try:
        yield
    finally:
        del _running[address]
