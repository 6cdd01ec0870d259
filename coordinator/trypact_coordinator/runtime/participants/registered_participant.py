"""One participant in the coordinator's memory: its instances, and all that depends on them."""

from typing import NamedTuple

from msgspec.structs import replace

from trypact_coordinator.ports import Clock, Instance
from trypact_coordinator.runtime.participants.catalog import Catalog, catalog_of
from trypact_coordinator.runtime.participants.heartbeats import Heartbeats
from trypact_coordinator.runtime.participants.instances import Instances
from trypact_coordinator.runtime.participants.router import Router


class CleanupReport(NamedTuple):
    """The result of the last complete run of fence cleanup for a participant."""

    # Transactions with a reservation that no Confirm or Cancel will end.
    orphaned_xids: tuple[str, ...] = ()
    # Their number, including those that `orphaned_xids` omits.
    orphaned: int = 0
    # The time since that run.
    lag_ms: int = 0


class Rejections(NamedTuple):
    """The requests that this coordinator has rejected since a participant was last available."""

    requests: int = 0
    first_at: int = 0


class RegisteredParticipant:
    """Keeps the catalog and the router of a participant in step with its instances.

    Args:
        instances: no instance yet. Add and remove instances only through this object.
        default_timeout_ms: of the calls of an action without a timeout of its own.
        clock: the journal's time.

    Attributes:
        catalog: its actions and topics.
        router: selects the instance of each call.
        heartbeats: the last heartbeat of each instance.
        subscribed_at: when this coordinator last learnt of a new subscription.
        cleanup_report: the result of the coordinators' fence cleanup.
        rejections: the requests that its current outage has caused to fail.
    """

    def __init__(self, instances: Instances, default_timeout_ms: int, clock: Clock) -> None:
        self._default_timeout_ms = default_timeout_ms
        self._clock = clock
        self.instances = instances
        self.catalog = Catalog()
        self.router = Router(instances)
        self.heartbeats = Heartbeats()
        self.subscribed_at = 0
        self.cleanup_report = CleanupReport()
        self.rejections = Rejections()

    def put(self, instance: Instance, *, registers: bool) -> None:
        """Add or replace an instance. With `registers`, it becomes the latest registration."""
        old, now = self.instances.get(instance.instance), self._clock.now()
        self.instances.put(instance, registers=registers)
        is_renewal = old is not None and replace(old, renewed_at=instance.renewed_at) == instance
        if registers or not is_renewal or self.instances.current(now) != self.catalog.current:
            self.update()
        else:
            self.router.on_changed(self.catalog.topics)
        if self.rejections.requests and self.instances.is_available(now):
            self.rejections = Rejections()

    def remove(self, instance: str) -> None:
        """Remove an instance, if it exists."""
        self.instances.remove(instance)
        self.heartbeats.remove(instance)
        self.update()

    def update(self) -> None:
        """Update what depends on all instances, on their tokens and on the time."""
        now, earlier = self._clock.now(), self.catalog
        self.instances.apply_tokens()
        self.catalog = catalog_of(self.instances, self._default_timeout_ms, now)
        self.router.on_changed(self.catalog.topics)
        if self.catalog.topics.keys() - earlier.topics.keys():
            self.subscribed_at = now

    def on_loaded(self) -> None:
        """Date the subscriptions back to the latest registration, after a restart.

        Otherwise each loaded subscription would seem new, and registrations would wait for it.
        """
        self.subscribed_at = max(each.registered_at for each in self.instances.values())

    def on_rejected(self) -> None:
        """Count a request that was rejected during an outage of this participant."""
        now = self._clock.now()
        if not self.instances.is_available(now):
            requests, first_at = self.rejections
            self.rejections = Rejections(requests + 1, first_at or now)

    def on_cleanup(self, report: CleanupReport) -> None:
        """Keep the result of fence cleanup for operators and metrics."""
        self.cleanup_report = report
