"""Records the end of each subscription to a topic, in the log and in the audit log."""

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import AuditStorage, Clock, Instance
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.participants.subscriptions import subscribed_by

log = Logger(__name__)


class SubscriptionLog:
    """Compares the subscriptions of the registry with those of its last call.

    A subscription follows from several rows and tokens, so no single write ends it. Each
    coordinator therefore records when it has stopped expanding the topic for that participant.
    """

    def __init__(self, registry: Registry, audit: AuditStorage, clock: Clock) -> None:
        self._registry = registry
        self._audit = audit
        self._clock = clock
        # (participant, topic) of the subscriptions whose end is not recorded.
        self._known: set[tuple[str, str]] = set()

    async def record_ends(self) -> None:
        """Record the subscriptions that have ended. After a JournalError, the next call retries."""
        current = await self._registry.subscriptions()
        self._known |= current
        for name, topic in sorted(self._known - current):
            participant = self._registry.participants().get(name)
            why = _why_ended(topic, participant.instances.latest() if participant else None)
            await self._audit.write(
                AuditEntry(
                    at=self._clock.now(),
                    actor="coordinator",
                    command="end subscription",
                    target=name,
                    detail=f"{topic}: {why}",
                    client="coordinator",
                )
            )
            log.warning("subscription ended", participant=name, topic=topic, why=why)
            self._known.remove((name, topic))


def _why_ended(topic: str, latest: Instance | None) -> str:
    if latest is None:
        return "it was removed"
    if topic in subscribed_by(latest):
        return f"the token of {latest.credential.name!r} has lost the scope for this topic"
    return f"the latest registration, of {latest.instance}, does not have this topic"
