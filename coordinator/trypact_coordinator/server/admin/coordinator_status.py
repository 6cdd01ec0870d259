"""The state of the coordinators of a journal, for `trypact cluster`."""

import asyncio
from collections.abc import Mapping
from importlib.metadata import version
from typing import Any

import grpc
from grpc_health.v1 import health_pb2
from trypact.v1 import admin_pb2

from trypact_coordinator.ports import Member
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.server.forwarding import Forwarder

_HEALTH_CHECK = "/grpc.health.v1.Health/Check"
_LIST_COORDINATORS = "/trypact.v1.AdminService/ListCoordinators"
_HEALTH_TIMEOUT_S = 1.0
# A coordinator checks the health of all others before it responds.
_STATUS_TIMEOUT_S = 2 * _HEALTH_TIMEOUT_S


class CoordinatorStatus:
    """Collects the state of all coordinators of a journal.

    Args:
        coordinator: the coordinator of this process.
        peers: the connections to the others.
    """

    def __init__(self, coordinator: Coordinator, peers: Forwarder) -> None:
        self._coordinator = coordinator
        self._peers = peers

    async def own(self) -> admin_pb2.Coordinator:
        """Return the release and the readiness of this coordinator, and what it cannot reach."""
        # The members of the last heartbeat, so that this also works without the journal.
        members = self._coordinator.membership.members
        others = [each for each in members if each.has_lease and not self._is_self(each)]
        reached = await asyncio.gather(*map(self._is_reachable, others))
        unreachable = [each.name for each, yes in zip(others, reached, strict=True) if not yes]
        readiness = self._coordinator.readiness
        return admin_pb2.Coordinator(
            release=version("trypact"),
            unreachable=unreachable,
            problem=readiness.problem,
            unreachable_participants=readiness.health().unreachable,
        )

    async def all(self, context: Any) -> list[admin_pb2.Coordinator]:
        """Return all coordinators, in the order of their start.

        Without the journal, these are the members of the last heartbeat.

        Args:
            context: of the incoming call, whose token is sent to the others.
        """
        members = self._coordinator.membership.members
        open_transactions = None
        if not self._coordinator.readiness.lacks_journal:
            members = await self._coordinator.membership.read_members()
            open_transactions = await self._coordinator.open_by_coordinator()
        return await asyncio.gather(
            *(self._describe(each, open_transactions, context) for each in members)
        )

    def _is_self(self, member: Member) -> bool:
        term = self._coordinator.term
        return term is not None and member.epoch == term.epoch

    async def _describe(
        self, member: Member, open_transactions: Mapping[int, int] | None, context: Any
    ) -> admin_pb2.Coordinator:
        status = admin_pb2.Coordinator()
        if self._is_self(member):
            status = await self.own()
        elif member.has_lease:
            status = await self._receive(member.address, context)
        status.name = member.name
        status.address = member.address
        status.shards = member.shards
        if open_transactions is not None:
            status.open_transactions = open_transactions.get(member.epoch, 0)
        age_s = self._coordinator.membership.heartbeat_age_s(member)
        status.heartbeat_age_ms = round(age_s * 1000)
        return status

    async def _receive(self, address: str, context: Any) -> admin_pb2.Coordinator:
        request = admin_pb2.ListCoordinatorsRequest(local=True)
        try:
            data = await self._peers.call(
                address, _LIST_COORDINATORS, request, context, _STATUS_TIMEOUT_S
            )
        except grpc.aio.AioRpcError:
            return admin_pb2.Coordinator()
        return admin_pb2.ListCoordinatorsResponse.FromString(data).coordinators[0]

    async def _is_reachable(self, member: Member) -> bool:
        if self._coordinator.membership.has_same_address(member):
            return False
        request = health_pb2.HealthCheckRequest()
        try:
            await self._peers.call(member.address, _HEALTH_CHECK, request, None, _HEALTH_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return False
        return True
