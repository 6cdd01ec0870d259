"""Converts instants between the coordinator's clock and the clock of this machine."""

from trypact._concurrency.clock import now_us


class CoordinatorClock:
    """The coordinator's clock, as measured by the round trips of heartbeats.

    Without this correction, a participant whose clock is ahead would reject every Try as too late.
    """

    def __init__(self) -> None:
        # How far the coordinator's clock is ahead of this machine's; 0 before the first heartbeat.
        self.ahead_us = 0

    def observe(self, sent_at_us: int, coordinator_us: int) -> None:
        """Update the difference with the answer to a heartbeat, which has just arrived.

        Args:
            sent_at_us: when the heartbeat was sent, on this machine's clock.
            coordinator_us: the coordinator's time when it answered.
        """
        # The coordinator read its clock at some time between the heartbeat's start and now, which
        # gives a range for the difference. The estimate is kept if it lies in this range, and
        # otherwise moved to its nearest end. A slow heartbeat has a wide range, so it cannot spoil
        # a good estimate.
        least = coordinator_us - now_us()
        most = coordinator_us - sent_at_us
        self.ahead_us = max(least, min(self.ahead_us, most))

    def to_local(self, coordinator_us: int) -> int:
        """Convert an instant of the coordinator to this machine's clock; 0 stays 0."""
        return coordinator_us - self.ahead_us if coordinator_us else 0

    def from_local(self, local_us: int) -> int:
        """Convert an instant of this machine to the coordinator's clock; 0 stays 0."""
        return local_us + self.ahead_us if local_us else 0
