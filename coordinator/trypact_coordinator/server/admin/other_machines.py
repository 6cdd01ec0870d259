"""Finds the embedded coordinators of other machines, which cannot reach each other's loopback.

Host names cannot show this, because the containers of some platforms all have the same name. But a
coordinator of this machine whose heartbeats arrive also accepts a connection.
"""

import asyncio

import grpc
from trypact._protocol import health
from trypact._protocol.channels import ConnectionFailed

from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Member
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.server.explain.findings import OTHER_MACHINE_ADVICE
from trypact_coordinator.server.forwarding import Forwarder

INTERVAL_S = 10.0
# A platform's rolling deploy overlaps two machines for a shorter time.
OVERLAP_S_MAX = 120.0
_HEALTH_TIMEOUT_S = 2.0

log = Logger(__name__)


class OtherMachines:
    """Checks each running coordinator until it has answered once.

    Attributes:
        names: the unreachable coordinators, once there has been one for `OVERLAP_S_MAX`.
    """

    def __init__(self, coordinator: Coordinator, peers: Forwarder) -> None:
        self._coordinator = coordinator
        self._peers = peers
        self.names: list[str] = []
        self._reached_epochs: set[int] = set()
        # Not for each coordinator, because the other machine may replace its workers more often.
        self._unreachable_since: float | None = None

    async def check(self) -> None:
        """Update `names`, and log when it gets its first name."""
        others = self._coordinator.membership.running_others()
        self._reached_epochs &= {each.epoch for each in others}
        unknown = [each for each in others if each.epoch not in self._reached_epochs]
        refusals = await asyncio.gather(*map(self._is_refused, unknown))
        names = [each.name for each, refused in zip(unknown, refusals, strict=True) if refused]
        now = self._coordinator.clock.elapsed()
        if not names:
            self._unreachable_since, self.names = None, []
        elif self._unreachable_since is None:
            self._unreachable_since = now
        elif now - self._unreachable_since >= OVERLAP_S_MAX:
            if not self.names:
                log.error(
                    "a coordinator of another machine uses this journal",
                    names=", ".join(names),
                    remedy=OTHER_MACHINE_ADVICE,
                )
            self.names = names

    async def _is_refused(self, member: Member) -> bool:
        try:
            await self._peers.call(
                member.address, health.CHECK, health.Request(), None, _HEALTH_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as error:
            return isinstance(error, ConnectionFailed)
        self._reached_epochs.add(member.epoch)
        return False
