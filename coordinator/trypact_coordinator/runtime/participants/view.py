"""A snapshot of a participant, for operators and for metrics."""

import msgspec

from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.ports import Instance, RateLimit
from trypact_coordinator.runtime.participants.registered_participant import (
    CleanupReport,
    RegisteredParticipant,
    Rejections,
)


class ParticipantView(msgspec.Struct, frozen=True):
    """A participant for display; `live` has the names of the live instances."""

    name: str
    actions: tuple[tuple[str, tuple[Kind, ...]], ...]
    instances: tuple[Instance, ...]
    live: frozenset[str]
    topics: tuple[tuple[str, str], ...] = ()
    call_timeouts_ms: tuple[tuple[str, int], ...] = ()
    rate_limits: tuple[tuple[str, RateLimit], ...] = ()
    # How far the clock of the live instance with the largest difference is ahead of this one.
    clock_ahead_us: int = 0
    # Transactions with a reservation that no Confirm or Cancel will end.
    orphaned_xids: tuple[str, ...] = ()
    # Their number, including those that `orphaned_xids` omits.
    orphaned: int = 0
    # The time since the last complete run of fence cleanup.
    cleanup_lag_ms: int = 0
    # The names of the instances whose credential has lost its right.
    revoked: frozenset[str] = frozenset()
    # Whether a live instance has responded to a coordinator.
    is_available: bool = True
    rejections: Rejections = Rejections()
    # The subscribed topics that no current instance has declared.
    unserved_topics: tuple[str, ...] = ()


def view_of(name: str, participant: RegisteredParticipant, now: int) -> ParticipantView:
    """Return the state of a participant at an instant."""
    instances, catalog = participant.instances, participant.catalog
    live = frozenset(each.instance for each in instances.live(now))
    # A fence cannot be cleaned without a live instance, so its lag would be a false alarm.
    cleanup = participant.cleanup_report if live else CleanupReport()
    return ParticipantView(
        name=name,
        actions=tuple(catalog.kinds_of.items()),
        instances=tuple(instances.values()),
        live=live,
        topics=tuple(catalog.topics.items()),
        call_timeouts_ms=tuple(catalog.call_timeouts_ms.items()),
        rate_limits=tuple(catalog.rate_limits.items()),
        clock_ahead_us=participant.heartbeats.clock_ahead_us(live),
        orphaned_xids=cleanup.orphaned_xids,
        orphaned=cleanup.orphaned,
        revoked=instances.revoked,
        cleanup_lag_ms=cleanup.lag_ms,
        is_available=instances.is_available(now),
        rejections=participant.rejections,
        unserved_topics=catalog.unserved_topics,
    )
