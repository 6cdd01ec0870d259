"""Detects that a fixed URL is down or has reconnected, because it sends no heartbeats.

A URL is down if calls fail, and neither a call nor a ping has had a response for the heartbeat
timeout. Failed calls alone may be those of one action, and failed pings alone may be those of a
service that cannot handle them.

A URL is pinged only while its state is in doubt, so a participant that works receives nothing but
calls.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import NamedTuple

from trypact_coordinator.core.transaction import CONNECTION_FAULTS, Failure
from trypact_coordinator.ports import Endpoint, Transport
from trypact_coordinator.runtime.dispatch.dispatcher import Traffic

_PING_TIMEOUT_MS = 2_000
_NO_TRAFFIC = Traffic(0, 0, 0)
# These include the statuses 502, 503 and 504 of a gateway.
_OUTAGES = {Failure.UNREACHABLE, Failure.TIMED_OUT, Failure.NO_ANSWER, *CONNECTION_FAULTS}


class _Silence(NamedTuple):
    """Since when calls have waited for a response, and the number of failures before that."""

    since_s: float
    failures: int


class UrlProbe:
    """Pings a URL at first and after calls without a response, until it responds.

    Args:
        transport: sends the pings.
        down_after_ms: the heartbeat timeout.
        set_down: called with a participant's name, and whether its URL is down.
        on_reachable: called with a participant's name when its URL has responded to a ping.
        on_reconnect: called if the URL was not reachable before. A participant that responds to
            pings while its calls fail keeps its back-off.
    """

    def __init__(
        self,
        transport: Transport,
        down_after_ms: int,
        set_down: Callable[[str, bool], None],
        on_reachable: Callable[[str], None],
        on_reconnect: Callable[[str], None],
    ) -> None:
        self._transport = transport
        self._down_after_s = down_after_ms / 1000
        self._set_down = set_down
        self._on_reachable = on_reachable
        self._on_reconnect = on_reconnect
        self._reachable: set[str] = set()
        self._last_traffic: Mapping[str, Traffic] = {}
        self._silences: dict[tuple[str, Endpoint], _Silence] = {}
        self._pings: dict[str, asyncio.Task[None]] = {}

    def check(self, urls: Mapping[str, Endpoint], traffic: Mapping[str, Traffic]) -> None:
        """Start the pings that are due. Both arguments are by participant."""
        last, self._last_traffic = self._last_traffic, traffic
        self._reachable.intersection_update(urls)
        self._silences = {key: each for key, each in self._silences.items() if key in urls.items()}
        for name, url in urls.items():
            before, now = last.get(name, _NO_TRAFFIC), traffic.get(name, _NO_TRAFFIC)
            has_failed = now.failures > before.failures
            if has_responded := now.responses > before.responses:
                self._end_silence(name, url)
            if has_failed or now.in_flight:
                failures = now.failures if has_responded else before.failures
                silence = _Silence(asyncio.get_running_loop().time(), failures)
                self._silences.setdefault((name, url), silence)
            if has_responded and not has_failed:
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
        sent_at = asyncio.get_running_loop().time()
        try:
            failed = await self._transport.ping(url, _PING_TIMEOUT_MS)
        finally:
            del self._pings[name]
        if not failed or failed.failure not in _OUTAGES:
            self._end_silence(name, url)
        elif silence := self._silences.get((name, url)):
            has_failed = self._last_traffic.get(name, _NO_TRAFFIC).failures > silence.failures
            if has_failed and sent_at >= silence.since_s + self._down_after_s:
                self._set_down(name, True)
        if failed:
            self._reachable.discard(name)
        else:
            self._on_reachable(name)
            self._set_reachable(name)

    def _end_silence(self, name: str, url: Endpoint) -> None:
        self._silences.pop((name, url), None)
        self._set_down(name, False)

    def _set_reachable(self, name: str) -> None:
        if name not in self._reachable:
            self._reachable.add(name)
            self._on_reconnect(name)
