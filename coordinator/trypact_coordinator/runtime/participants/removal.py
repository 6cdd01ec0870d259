"""Removes participants, instances and subscriptions from the registry."""

from collections.abc import Awaitable, Callable, Iterable

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import ParticipantInUse, UnknownParticipant, UnknownTopic
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Clock, Instance, ObjectStore
from trypact_coordinator.runtime.access.tokens import Tokens
from trypact_coordinator.runtime.participants.directory import Directory
from trypact_coordinator.runtime.participants.registered_participant import RegisteredParticipant
from trypact_coordinator.runtime.participants.registry_store import RegistryStore
from trypact_coordinator.runtime.participants.subscriptions import (
    declared_by,
    subscribed_by,
    without_topic,
)
from trypact_coordinator.text import listed

log = Logger(__name__)


class Removal:
    """Deletes registrations from the journal, and then from the directory. See `Registry`."""

    def __init__(
        self,
        objects: ObjectStore,
        directory: Directory,
        store: RegistryStore,
        clock: Clock,
        tokens: Tokens,
        request_exchange: Callable[[], None],
        on_removed: Callable[[str], None],
    ) -> None:
        self._objects = objects
        self._directory = directory
        self._participants = directory.participants()
        self._store = store
        self._clock = clock
        self._tokens = tokens
        self._request_exchange = request_exchange
        self._on_removed = on_removed

    async def remove_revoked(self, audit: Callable[[Instance], Awaitable[None]]) -> None:
        """Remove revoked instances from the journal, and call `audit` for each of them."""
        for name in [name for name, each in self._participants.items() if _removable(each)]:
            async with self._store.changing:
                stored = await self._store.refresh(name)
                # After the instances, so that their tokens are not older than they are.
                await self._tokens.load()
                self._directory.apply_tokens()
                known = self._participants.get(name)
                for row in [stored[each] for each in _removable(known)] if known else ():
                    # Another coordinator may remove it too, or register it with a new token.
                    if await self._objects.compare_and_set(row, None):
                        self._directory.forget(name, [row.instance])
                        await audit(row)

    async def remove_superseded(self) -> None:
        """Remove the lapsed instances whose subscription has ended. A live one registers again."""
        for name in [name for name, each in self._participants.items() if _superseded(each)]:
            async with self._store.changing:
                stored = await self._store.refresh(name)
                known = self._participants.get(name)
                for row in [stored[each] for each in _superseded(known)] if known else ():
                    if await self._objects.compare_and_set(row, None):
                        self._directory.forget(name, [row.instance])

    async def remove_instance(
        self, participant: str, instance: str, audit: AuditEntry | None = None
    ) -> None:
        """Remove an instance, even if it is live. Raises UnknownParticipant or ParticipantInUse."""
        async with self._store.changing:
            stored = await self._store.refresh(participant)
            if instance not in stored:
                raise UnknownParticipant(
                    f"no instance {instance!r} of {participant!r} is registered; registered: "
                    f"{listed(stored)}"
                )
            if len(stored) == 1 and (topics := self._participants[participant].catalog.topics):
                raise ParticipantInUse(
                    f"{instance!r} is the last instance of {participant!r}, which would miss the "
                    f"messages of {listed(topics)}. Start another instance first, or remove the "
                    "whole participant"
                )
            await self._objects.delete(stored[instance], audit)
            self._directory.forget(participant, [instance])
            log.info("instance removed", participant=participant, instance=instance)

    async def remove(
        self, name: str, has_open: Callable[[], Awaitable[bool]], audit: AuditEntry | None = None
    ) -> list[Instance]:
        """Remove a participant, with its instances and subscriptions; return the instances.

        Args:
            name: the participant's name.
            has_open: returns whether the journal has open transactions with the participant.
            audit: written with the first change.

        Raises UnknownParticipant, or ParticipantInUse for live instances or open transactions.
        """
        async with self._store.changing:
            await self._store.refresh(name)
            participant = self._participants.get(name)
            if participant is None:
                raise UnknownParticipant(f"no participant {name!r} is registered")
            now = self._clock.now()
            instances = participant.instances.values()
            if live := [i.instance for i in participant.instances.live(now) if not i.is_fixed_url]:
                raise ParticipantInUse(f"{name!r} has live instances: {listed(live)}")
            # Before the search, so that no transaction can start with it afterwards.
            self._directory.take(name)
            try:
                if await has_open():
                    raise ParticipantInUse(f"open or scheduled transactions call {name!r}")
                for instance in list(instances):
                    await self._objects.delete(instance, audit)
                    audit = None
            except BaseException:
                self._directory.add(name, participant)
                raise
            self._on_removed(name)
            log.info("participant removed", participant=name)
            return list(instances)

    async def restore(self, removed: Iterable[Instance]) -> None:
        """Undo a removal, except for instances that have registered again."""
        async with self._store.changing:
            for instance in removed:
                if await self._objects.compare_and_set(None, instance):
                    self._store.merge(instance, None)

    async def unsubscribe(self, name: str, topic: str, audit: AuditEntry | None = None) -> None:
        """End a subscription. Raises UnknownParticipant, UnknownTopic or ParticipantInUse."""
        async with self._store.changing:
            rows = await self._unsubscribable(name, topic)
            if not rows:
                topics = listed(self._participants[name].catalog.topics)
                raise UnknownTopic(f"{name!r} is not subscribed to {topic!r}; its topics: {topics}")
            while rows:
                for row in rows:
                    await self._objects.compare_and_set(row, without_topic(row, topic), audit)
                    audit = None
                # Another coordinator may have changed a row, or added one that has inherited it.
                rows = await self._unsubscribable(name, topic)
            self._request_exchange()

    async def _unsubscribable(self, name: str, topic: str) -> list[Instance]:
        """Return the stored rows with a topic, unless one of them would subscribe again."""
        stored = await self._store.refresh(name)
        if not stored:
            raise UnknownParticipant(f"no participant {name!r} is registered")
        for row in self._participants[name].instances.expected(self._clock.now()):
            if topic in declared_by(row) and (row.is_from_settings or not row.is_fixed_url):
                where = "the settings file" if row.is_fixed_url else f"the code of {row.instance}"
                raise ParticipantInUse(
                    f"{where} subscribes {name!r} to {topic!r}, and would subscribe it again at "
                    "the next start. Remove the topic or its action there, and deploy that first"
                )
        return [row for row in stored.values() if topic in subscribed_by(row)]


def _removable(participant: RegisteredParticipant) -> list[str]:
    """Return the names of the revoked instances that are no longer needed.

    The last instances remain while they are expected to register with a new token, or while a
    subscription depends on them. Otherwise the messages of this time would never be delivered.
    """
    instances = participant.instances
    if not instances.revoked or instances.recent_valid():
        return sorted(instances.revoked)
    subscribers = (instances.latest(), *(instances[name] for name in participant.catalog.current))
    return [
        name
        for name, each in instances.items()
        if name in instances.revoked
        and not (instances.is_awaited(each) or (each in subscribers and instances.topics_of(each)))
    ]


def _superseded(participant: RegisteredParticipant) -> list[str]:
    """Return the names of the stopped instances that have a subscription which has ended.

    If such an instance stayed, the removal of later instances would revive its subscription.
    It must have lapsed before the last heartbeat of another instance, because instances that
    fail together keep their subscriptions. It must also have the token name of the latest
    registration, so that a stolen token cannot remove the instances of another token.
    """
    instances, catalog = participant.instances, participant.catalog
    latest = instances.latest()
    return [
        name
        for name, each in instances.items()
        if latest
        and name not in catalog.current
        and each.credential.name == latest.credential.name
        and not instances.topics_of(each).keys() <= catalog.topics.keys()
        and instances.has_lapsed(each, max(other.renewed_at for other in instances.values()))
    ]
