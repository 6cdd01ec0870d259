"""Detects that a participant with a URL has reconnected, because it sends no heartbeats.

Otherwise its stuck branches would wait for their slow retry. A URL is pinged only while its state
is in doubt, so a participant that works receives nothing but calls.
"""

import asyncio
from collections.abc import Callable, Mapping

from trypact_coordinator.ports import Endpoint, Transport
from trypact_coordinator.runtime.dispatch.dispatcher import Traffic

_PING_TIMEOUT_MS = 2_000
_NO_TRAFFIC = Traffic(0, 0, 0)


class UrlProbe:
    """Pings a URL at first and after calls without a response, until it responds.

    Args:
        transport: sends the pings.
        on_reachable: called with a participant's name when its URL has responded to a ping.
        on_reconnect: called if the URL was not reachable before. A participant that responds to
            pings while its calls fail keeps its back-off.
    """

    def __init__(
        self,
        transport: Transport,
        on_reachable: Callable[[str], None],
        on_reconnect: Callable[[str], None],
    ) -> None:
        self._transport = transport
        self._on_reachable = on_reachable
        self._on_reconnect = on_reconnect
        self._reachable: set[str] = set()
        self._last_traffic: Mapping[str, Traffic] = {}
        self._pings: dict[str, asyncio.Task[None]] = {}

    def check(self, urls: Mapping[str, Endpoint], traffic: Mapping[str, Traffic]) -> None:
        """Start the pings that are due. Both arguments are by participant."""
        last, self._last_traffic = self._last_traffic, traffic
        self._reachable.intersection_update(urls)
        for name, url in urls.items():
            before, now = last.get(name, _NO_TRAFFIC), traffic.get(name, _NO_TRAFFIC)
            has_failed = now.failures > before.failures
            if now.responses > before.responses and not has_failed:
                self._set_reachable(name)
            elif (has_failed or name not in self._reachable) and name not in self._pings:
                self._pings[name] = asyncio.create_task(self._ping(name, url))

    def reset(self) -> None:
        """Check all URLs again, because the calls of another coordinator may have failed."""
        self._reachable.clear()

    async def close(self) -> None:
        """Stop all pings."""
        for ping in self._pings.values():
            ping.cancel()
        if self._pings:
            await asyncio.wait(self._pings.values())

    async def _ping(self, name: str, url: Endpoint) -> None:
        try:
            failed = await self._transport.ping(url, _PING_TIMEOUT_MS)
        finally:
            del self._pings[name]
        if failed:
            self._reachable.discard(name)
        else:
            self._on_reachable(name)
            self._set_reachable(name)

    def _set_reachable(self, name: str) -> None:
        if name not in self._reachable:
            self._reachable.add(name)
            self._on_reconnect(name)
