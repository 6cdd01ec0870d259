"""Finds the embedded coordinators of other machines, which cannot reach each other's loopback.

Host names cannot show this, because the containers of some platforms all have the same name. But a
coordinator of this machine whose heartbeats arrive also accepts a connection.

Either machine may replace its workers more often than a rolling deploy lasts. So the duration is
that of any such coordinator, and the workers of this machine measure it together, in a file.
"""

import asyncio
import os
import struct
from pathlib import Path

import grpc
from trypact._shared.protocol import health
from trypact._shared.protocol.channels import ConnectionFailed

from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Member
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.jobs import Stage
from trypact_coordinator.server.admin_socket import create_private_folder, file_of_address
from trypact_coordinator.server.explain.findings import OTHER_MACHINE_ADVICE
from trypact_coordinator.server.forwarding import Forwarder

INTERVAL_S = 2.0
# A platform's rolling deploy overlaps two machines for a shorter time.
OVERLAP_S_MAX = 120.0
# An overlap continues through a pause of this length, in which a worker may boot.
_PAUSE_S_MAX = 30.0
_HEALTH_TIMEOUT_S = 2.0
# The first and the last instant of an overlap, on the journal's clock.
_OVERLAP = struct.Struct("qq")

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
        # By epoch, the heartbeat that a coordinator had after it had refused a connection.
        self._refused_at: dict[int, int] = {}

    def start(self) -> None:
        """Check periodically if the coordinator is embedded."""
        if self._coordinator.application:
            self._coordinator.jobs.every(INTERVAL_S, self._check, Stage.SERVER, delay_s=INTERVAL_S)

    async def _check(self) -> None:
        """Update `names`, and log when it gets its first name."""
        names = await self._find()
        if names and (application := self._coordinator.application):
            file = file_of_address(application.address, ".overlap")
            if extend_overlap(file, self._coordinator.clock.now()) < OVERLAP_S_MAX:
                names = []
        if names and not self.names:
            log.error(
                "a coordinator of another machine uses this journal",
                names=", ".join(names),
                remedy=OTHER_MACHINE_ADVICE,
            )
        self.names = names

    async def _find(self) -> list[str]:
        """Return the names of the coordinators that refuse connections but still send heartbeats.

        A killed worker of this machine refuses connections too, but sends no further heartbeat.
        """
        membership = self._coordinator.membership
        others = membership.running_others()
        self._reached_epochs &= {each.epoch for each in others}
        unknown = [each for each in others if each.epoch not in self._reached_epochs]
        refusals = await asyncio.gather(*map(self._is_refused, unknown))
        epochs = {each.epoch for each, refused in zip(unknown, refusals, strict=True) if refused}
        members = await membership.read_members() if epochs else ()
        running = [each for each in members if each.epoch in epochs and each.has_lease]
        self._refused_at = {
            each.epoch: self._refused_at.get(each.epoch, each.heartbeat) for each in running
        }
        return [each.name for each in running if each.heartbeat > self._refused_at[each.epoch]]

    async def _is_refused(self, member: Member) -> bool:
        try:
            await self._peers.call(
                member.address, health.CHECK, health.Request(), None, _HEALTH_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as error:
            return isinstance(error, ConnectionFailed)
        self._reached_epochs.add(member.epoch)
        return False


def extend_overlap(file: Path, now: int) -> float:
    """Store that another machine runs now; return for how many seconds it has done so."""
    create_private_folder(file.parent)
    # The file is never truncated, so another worker reads either the old or the new instants.
    with open(os.open(file, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as opened:
        stored = opened.read(_OVERLAP.size)
        first, last = _OVERLAP.unpack(stored) if len(stored) == _OVERLAP.size else (now, now)
        if abs(now - last) > _PAUSE_S_MAX * SECOND:
            first = now
        os.pwrite(opened.fileno(), _OVERLAP.pack(first, now), 0)
    return float(now - first) / SECOND
