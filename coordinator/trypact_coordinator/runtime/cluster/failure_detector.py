"""Decides which coordinators have failed.

Clocks of different machines are never compared. A coordinator has failed when its heartbeat has not
changed for the duration of a lease, measured by the clock of the observer.
"""

from collections.abc import Sequence

from trypact_coordinator.ports import Member


class FailureDetector:
    """Observes the heartbeats of all coordinators.

    Args:
        lease_s: the time without a changed heartbeat after which a coordinator has failed.
        gap_s: a longer time between two observations counts as only this long, because a journal
            that is slow for the observer also delays the heartbeats of the others.
    """

    def __init__(self, lease_s: float, gap_s: float) -> None:
        self._lease_s = lease_s
        self._gap_s = gap_s
        self._observed_at = 0.0
        # Epoch -> the last heartbeat, and when it was first observed.
        self._heartbeats: dict[int, tuple[int, float]] = {}

    def observe(self, members: Sequence[Member], now: float) -> list[Member]:
        """Return the coordinators that have failed.

        Args:
            members: all members, just read from the journal.
            now: a monotonic time in seconds.
        """
        previous, excess_s = self._heartbeats, max(0.0, now - self._observed_at - self._gap_s)
        self._observed_at = now
        self._heartbeats = {}
        failed = []
        for member in members:
            if not member.has_lease:
                continue
            heartbeat, since = previous.get(member.epoch, (-1, now))
            since += excess_s
            if heartbeat != member.heartbeat:
                since = now
            elif now - since >= self._lease_s:
                failed.append(member)
            self._heartbeats[member.epoch] = (member.heartbeat, since)
        return failed

    def unchanged_for(self, epoch: int, now: float) -> float:
        """Return the seconds since the heartbeat of a coordinator has changed."""
        _, since = self._heartbeats.get(epoch, (0, now))
        return now - since

    def restart(self) -> None:
        """Start all leases again, because the others may need time to reconnect after an outage."""
        self._heartbeats = {}
