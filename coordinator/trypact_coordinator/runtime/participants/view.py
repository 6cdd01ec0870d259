"""A snapshot of a participant, for operators and for metrics."""

import msgspec

from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.ports import Instance, RateLimit
from trypact_coordinator.runtime.participants.participant_instances import (
    CleanupReport,
    ParticipantInstances,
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


def view_of(name: str, participant: ParticipantInstances, now: int) -> ParticipantView:
    """Return the state of a participant at an instant."""
    # A fence cannot be cleaned without a live instance, so its lag would be a false alarm.
    cleanup = participant.cleanup_report if participant.live(now) else CleanupReport()
    return ParticipantView(
        name=name,
        actions=tuple(participant.kinds_of.items()),
        instances=tuple(participant.instances.values()),
        live=frozenset(
            i.instance for i in participant.instances.values() if participant.is_live(i, now)
        ),
        topics=tuple(participant.topics.items()),
        call_timeouts_ms=tuple(participant.call_timeouts_ms.items()),
        rate_limits=tuple(participant.rate_limits.items()),
        clock_ahead_us=max(
            (each.clock_ahead_us for each in participant.live_heartbeats(now)),
            key=abs,
            default=0,
        ),
        orphaned_xids=cleanup.orphaned_xids,
        orphaned=cleanup.orphaned,
        revoked=frozenset(participant.revoked),
        cleanup_lag_ms=cleanup.lag_ms,
        is_available=participant.is_available(now),
        rejections=participant.rejections,
        unserved_topics=participant.unserved_topics,
    )
