"""Waits for the first response of the instances that could not be called when they registered.

A heartbeat proves only that an instance reaches a coordinator. If no coordinator reaches the
instance, each of its transactions would hold the reservations of its other branches in vain.

The journal records each new instance as unverified, and the first coordinator that gets a response
clears that record. So a restart keeps the knowledge, and one coordinator behind a firewall rejects
nothing. New transactions wait in the `Starter` while the instance may still be starting.
"""

import asyncio
import contextlib

from trypact._shared.protocol.ids import PING_BRANCH

from trypact_coordinator.core.errors import InvalidArgument, JournalError
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.ports import Endpoint, FenceQuery, Instance, Transport
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.settings import RuntimeSettings

_PING_TIMEOUT_MS = 2_000
_PAUSE_S = 0.5


class FirstResponses:
    """Pings each live instance that is unverified, and keeps new transactions from it.

    Args:
        transport: sends the pings.
        registry: has the instances, and receives the results.
        settings: the heartbeat interval and timeout.
    """

    def __init__(self, transport: Transport, registry: Registry, settings: RuntimeSettings) -> None:
        self._transport = transport
        self._registry = registry
        self._settings = settings
        # By the key of an instance.
        self._watches: dict[str, asyncio.Task[None]] = {}

    def check_permitted(self) -> None:
        """Begin to mark the instances as unverified that only other settings have permitted.

        Call it before the first `check`. A coordinator with those settings verifies them again.
        """
        for known in self._registry.participants().values():
            for each in known.instances.valid():
                if not (each.is_fixed_url or each.draining or each.has_lapsed):
                    self._watches[each.key] = asyncio.create_task(self._check_permitted(each))

    def check(self) -> None:
        """Begin to ping the instances that are not watched yet."""
        self._watches = {key: task for key, task in self._watches.items() if not task.done()}
        for key in self._registry.awaiting_response():
            if key not in self._watches:
                self._watches[key] = asyncio.create_task(self._watch(key))

    async def close(self) -> None:
        """Stop all pings."""
        for task in self._watches.values():
            task.cancel()
        await asyncio.gather(*self._watches.values(), return_exceptions=True)

    async def _check_permitted(self, instance: Instance) -> None:
        try:
            await self._transport.check_endpoint(instance.endpoint)
        except InvalidArgument:
            with contextlib.suppress(JournalError):
                await self._registry.store.save_unverified(instance, True)

    async def _watch(self, key: str) -> None:
        while found := self._registry.awaiting_response().get(key):
            instance, endpoint = found
            if await self._responds(instance, endpoint):
                self._registry.set_uncallable(instance, False)
                with contextlib.suppress(JournalError):
                    await self._registry.store.save_unverified(instance, False)
            elif self._has_finished_its_start(instance):
                self._registry.set_uncallable(instance, True)
            await asyncio.sleep(_PAUSE_S)

    async def _responds(self, instance: Instance, endpoint: Endpoint) -> bool:
        """Send a ping, and after its failure an Inspect, because a gateway may drop pings."""
        failed = await self._transport.ping(endpoint, _PING_TIMEOUT_MS)
        if failed is None or failed.responded:
            return True
        query = FenceQuery(instance.participant, (PING_BRANCH,))
        page = await self._transport.call_fence(query, endpoint, _PING_TIMEOUT_MS)
        return not isinstance(page, Unknown) or page.responded

    def _has_finished_its_start(self, instance: Instance) -> bool:
        """Whether its heartbeats show that it has run long enough to be reachable.

        A process that is still busy sends no periodic heartbeat. Any address but a loopback one may
        also wait for a load balancer, a sidecar or DNS, and a web server may listen only after the
        registration.
        """
        interval_ms = self._settings.heartbeat_interval_ms
        is_prompt = instance.is_loopback and not instance.is_http
        start_ms = interval_ms if is_prompt else self._settings.heartbeat_timeout_ms
        running_ms = (instance.renewed_at - instance.registered_at) / MILLISECOND
        # Heartbeats are sent slightly early.
        return running_ms >= start_ms - interval_ms / 2
