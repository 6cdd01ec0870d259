"""Keeps the directory of participants in step with the registrations in the journal.

After a restart every instance counts as renewed, unless it had lapsed before. An instance registers
with one coordinator and sends its heartbeats there, so coordinators of one journal exchange both.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.ports import (
    Clock,
    Cluster,
    Heartbeat,
    Instance,
    InstanceChanges,
    ObjectStore,
)
from trypact_coordinator.runtime.participants.directory import Directory
from trypact_coordinator.runtime.settings import RuntimeSettings


class RegistryStore:
    """Loads registrations into a directory, and saves what is learned about their instances.

    Attributes:
        changing: held while rows of the journal are changed, so that a removal deletes no new
            registration.
    """

    def __init__(
        self,
        objects: ObjectStore,
        directory: Directory,
        clock: Clock,
        settings: RuntimeSettings,
        on_reconnect: Callable[[str], None],
    ) -> None:
        self._objects = objects
        self._directory = directory
        self._participants = directory.participants()
        self._clock = clock
        self._on_reconnect = on_reconnect
        self.changing = asyncio.Lock()
        # The last heartbeats since the last exchange, by participant and instance.
        self._received: dict[tuple[str, str], Heartbeat] = {}
        # The times of the heartbeats in the journal, and the earliest time at which a coordinator
        # can have received a heartbeat that it has saved since the last exchange.
        self._saved_times: dict[tuple[str, str], int] = {}
        self._new_since = 0
        self._exchange_interval_us = settings.registry_exchange_interval_ms * MILLISECOND

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Keep a heartbeat for the next exchange."""
        self._received[heartbeat.participant, heartbeat.instance] = heartbeat

    async def load(self) -> Sequence[Instance]:
        """Load and return the registrations.

        Every instance that is neither deregistered nor lapsed counts as renewed now.
        """
        now = self._clock.now()
        instances = await self._objects.all(Instance)
        for instance in sorted(instances, key=lambda i: i.renewed_at):
            renewed_at = instance.renewed_at if instance.draining or instance.has_lapsed else now
            self._directory.put(replace(instance, renewed_at=renewed_at), registers=True)
        for participant in self._participants.values():
            participant.on_loaded()
        return instances

    async def exchange(self, cluster: Cluster) -> None:
        """Save the heartbeats that were received here, and load what other coordinators have saved.

        Raises JournalError.
        """
        async with self.changing:
            received, self._received = self._received, {}
            try:
                changes = await cluster.exchange_instances(tuple(received.values()))
            except JournalError:
                self._received = received | self._received
                raise
            heartbeats = self._in_own_time(changes)
            for instance in sorted(changes.instances, key=lambda i: i.registered_at):
                self.merge(
                    instance, heartbeats.pop((instance.participant, instance.instance), None)
                )
            for key, heartbeat in heartbeats.items():
                if unchanged := self._directory.row(*key):
                    self.merge(unchanged, heartbeat)
            if changes.is_complete:
                self._remove_all_but(changes.instances, list(self._participants))

    def _in_own_time(self, changes: InstanceChanges) -> dict[tuple[str, str], Heartbeat]:
        """Return the heartbeats by participant and instance, with a recent time for new ones.

        After the journal's clock was set back, a coordinator that has started since then is behind
        this one for hours, and the heartbeats that it receives would count as expired.
        """
        previous, heartbeats = self._saved_times, {}
        if changes.is_complete:
            self._saved_times = {}
        for each in changes.heartbeats:
            key = (each.participant, each.instance)
            is_behind = each.received_at < self._new_since and each.received_at != previous.get(key)
            heartbeats[key] = replace(each, received_at=self._new_since) if is_behind else each
            self._saved_times[key] = each.received_at
        self._new_since = self._clock.now() - self._exchange_interval_us
        return heartbeats

    def merge(self, stored: Instance, heartbeat: Heartbeat | None) -> None:
        """Update an instance with its row in the journal, and with a heartbeat."""
        known = self._directory.row(stored.participant, stored.instance)
        times = [stored.renewed_at]
        if known is not None:
            times.append(known.renewed_at)
        if heartbeat is not None:
            times.append(heartbeat.received_at)
        instance = replace(stored, renewed_at=max(times))
        if instance == known:
            return
        is_new = known is None or known.registered_at < stored.registered_at
        self._directory.put(instance, registers=is_new)
        participant = self._participants[stored.participant]
        if heartbeat is not None and heartbeat.received_at == instance.renewed_at:
            participant.heartbeats.on_loaded(heartbeat)
        now = self._clock.now()
        was_live = known is not None and participant.instances.is_live(known, now)
        if participant.instances.is_live(instance, now) and (is_new or not was_live):
            self._on_reconnect(stored.participant)

    async def refresh(self, name: str) -> dict[str, Instance]:
        """Load and return a participant's rows, which another coordinator may just have changed."""
        stored = [each for each in await self._objects.all(Instance) if each.participant == name]
        for instance in sorted(stored, key=lambda i: i.registered_at):
            self.merge(instance, None)
        self._remove_all_but(stored, [name] if name in self._participants else [])
        return {each.instance: each for each in stored}

    def _remove_all_but(self, stored: Iterable[Instance], participants: Iterable[str]) -> None:
        """Remove the instances of these participants that are not stored."""
        kept = {(each.participant, each.instance) for each in stored}
        for name in participants:
            if missing := [i for i in self._participants[name].instances if (name, i) not in kept]:
                self._directory.forget(name, missing)

    async def save_lapses(self) -> None:
        """Save which instances have lapsed, so that they get no calls after a restart either."""
        for name, known in list(self._participants.items()):
            now, instances = self._clock.now(), known.instances
            rows = [row for row in instances.values() if not row.draining]
            if all(row.has_lapsed == instances.has_lapsed(row, now) for row in rows):
                continue
            async with self.changing:
                for stored in (await self.refresh(name)).values():
                    row = self._participants[name].instances[stored.instance]
                    new = replace(stored, has_lapsed=instances.has_lapsed(row, now))
                    if row.instance in known.catalog.current and not known.router.live(now):
                        # After a restart, this time shows which instances were the last live ones.
                        new = replace(new, renewed_at=row.renewed_at)
                    if new != stored and await self._objects.compare_and_set(stored, new):
                        self.merge(new, None)

    async def save_unverified(self, instance: Instance, is_unverified: bool) -> None:
        """Record the result of a ping, unless the instance was replaced. Raises JournalError."""
        async with self.changing:
            stored = (await self.refresh(instance.participant)).get(instance.instance)
            if stored is None or (stored.endpoint, stored.process_id) != (
                instance.endpoint,
                instance.process_id,
            ):
                return
            new = replace(stored, is_unverified=is_unverified)
            if new != stored and await self._objects.compare_and_set(stored, new):
                self.merge(new, None)
