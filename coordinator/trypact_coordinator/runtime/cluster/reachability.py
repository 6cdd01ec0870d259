"""Finds the participants that this coordinator cannot reach.

A participant that answers calls is not checked. Its health service is called when its calls get no
response, and when another coordinator cannot reach it, so that the coordinators can be compared.
The check is no Inspect, because a database that hangs would then look like a fault of the network.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence

from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Endpoint, Transport
from trypact_coordinator.runtime.dispatch.dispatcher import Traffic

log = Logger(__name__)

_NO_TRAFFIC = Traffic(0, 0, 0)


class Reachability:
    """The results of the last check.

    Args:
        transport: calls the health service of an instance.
        traffic: returns the calls of each participant.
        live_endpoints: returns the endpoints of a participant's live instances.
        timeout_ms: of a call of the health service.

    Attributes:
        unreachable: the participants with live instances of which none has responded.
        awaited: those of them that this coordinator has called.
        reached: the checked participants that have responded.
    """

    def __init__(
        self,
        transport: Transport,
        traffic: Callable[[], Mapping[str, Traffic]],
        live_endpoints: Callable[[str], Sequence[Endpoint]],
        timeout_ms: int,
    ) -> None:
        self._transport = transport
        self._traffic = traffic
        self._live_endpoints = live_endpoints
        self._timeout_ms = timeout_ms
        # At the start of the last check.
        self._last_traffic: Mapping[str, Traffic] = {}
        self.unreachable: tuple[str, ...] = ()
        self.awaited: tuple[str, ...] = ()
        self.reached: tuple[str, ...] = ()

    async def check(self, requested: Iterable[str]) -> None:
        """Check the requested participants, the unreachable ones and those without responses."""
        last, traffic = self._last_traffic, self._traffic()
        self._last_traffic = traffic
        silent = [
            name for name, now in traffic.items() if _is_silent(last.get(name, _NO_TRAFFIC), now)
        ]
        errors = await self.ping({*requested, *silent, *self.unreachable}, self._timeout_ms)
        for name, error in errors.items():
            if error and name not in self.unreachable:
                log.warning("participant cannot be reached", participant=name, why=error)
        self.unreachable = tuple(name for name in errors if errors[name])
        self.awaited = tuple(sorted({*self.awaited, *silent}.intersection(self.unreachable)))
        self.reached = tuple(name for name in errors if not errors[name])

    async def ping(self, participants: Iterable[str], timeout_ms: int) -> dict[str, str]:
        """Return for each participant with a live instance why it is unreachable, or "".

        It changes no attribute, so it causes no handover.
        """
        names, before = sorted(filter(self._live_endpoints, participants)), self._traffic()
        pings = (self._ping(name, timeout_ms) for name in names)
        errors = dict(zip(names, await asyncio.gather(*pings), strict=True))
        for name, now in self._traffic().items():
            if name in errors and now.responses > before.get(name, _NO_TRAFFIC).responses:
                errors[name] = ""
        return errors

    async def _ping(self, participant: str, timeout_ms: int) -> str:
        """Return "" if an instance responds, and otherwise the error of one instance."""
        endpoints = self._live_endpoints(participant)
        pings = (self._transport.ping(endpoint, timeout_ms) for endpoint in endpoints)
        errors = ["" if f is None or f.responded else f.error for f in await asyncio.gather(*pings)]
        return min(errors, default="")


def _is_silent(last: Traffic, now: Traffic) -> bool:
    """Whether calls have waited or failed between two checks, and none has got a response."""
    return now.responses == last.responses and (last.in_flight > 0 or now.failures > last.failures)
