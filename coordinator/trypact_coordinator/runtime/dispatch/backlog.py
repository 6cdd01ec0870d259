"""Estimates how long a new call would wait in a queue. Pure: times are in microseconds.

The age of the oldest call would be simpler, but it shows an overload only after that time, and a
crowd of retrying initiators meanwhile fills the queue for a minute; see docs/decisions/0044.
"""

from trypact_coordinator.core.policy import SECOND

# The rate of responses is that of the last one to two windows.
WINDOW_US = 2 * SECOND
# A shorter backlog is a burst or a pause, and shows no rate yet.
_DURATION_US_MIN = SECOND


class Backlog:
    """Measures the rate at which an action responds while calls wait for it."""

    __slots__ = ("_queued_at", "_since", "responses")

    def __init__(self) -> None:
        # The last time at which calls were queued.
        self._queued_at = -WINDOW_US
        self._since = 0
        # Their number since then.
        self.responses = 0.0

    def on_queued(self, now: int, *, is_first: bool) -> None:
        """Note that calls are queued. The first one after a pause begins a new measurement."""
        if is_first and now - self._queued_at >= WINDOW_US:
            self._since, self.responses = now, 0.0
        self._queued_at = now

    def exceeds(self, wait_us: int, calls: int, now: int) -> bool:
        """Whether the action needs more than this time for so many calls."""
        if now - self._since >= 2 * WINDOW_US:
            self.responses *= WINDOW_US / (now - self._since)
            self._since = now - WINDOW_US
        duration_us = now - self._since
        return duration_us >= _DURATION_US_MIN and calls * duration_us > wait_us * self.responses
