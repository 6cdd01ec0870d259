"""The journal's time, extrapolated with the local monotonic clock."""

import time
from collections.abc import Callable
from functools import partial

from trypact_coordinator.core.policy import SECOND, ClockStep

# On Linux, CLOCK_MONOTONIC stands still while the machine is suspended.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_monotonic_ns = partial(time.clock_gettime_ns, _CLOCK)
# Smaller differences are also caused by the latency of replies.
_STEP_US_MIN = 1 * SECOND


class JournalClock:
    """Local monotonic time plus an offset that each reply of the journal updates.

    Deadlines are stored in the database's time, so that they are valid in every process. If the
    database's clock is set back, this clock runs at nine tenths of its speed until the database's
    clock has caught up. It does not stop, so that deadlines and back-offs still end. A
    coordinator that starts meanwhile follows the others, because participants assume one time.

    Args:
        monotonic_ns: a monotonic clock in nanoseconds, which also counts while the machine is
            suspended.
    """

    def __init__(self, monotonic_ns: Callable[[], int] = _monotonic_ns) -> None:
        self._monotonic_ns = monotonic_ns
        self._offset = 0
        # Monotonic time and offset of the latest result that followed the database's clock.
        self._synchronous_at = 0
        self._synchronous_offset = 0

    def observe(self, at: int) -> ClockStep | None:
        """Update the offset with the database's time from a reply that has just arrived.

        Returns the step if this clock is set forward by more than a second.
        """
        before = self.now()
        self._offset = at - self._monotonic_ns() // 1000
        return ClockStep(before, at) if at - before > _STEP_US_MIN else None

    def follow(self, at: int) -> ClockStep | None:
        """Advance to a time that another coordinator has had, if this clock is behind it.

        Returns the step if this clock is set forward by more than a second.
        """
        before = self.now()
        if at > before:
            self._synchronous_at = self._monotonic_ns() // 1000
            self._synchronous_offset = at - self._synchronous_at
        return ClockStep(before, at) if at - before > _STEP_US_MIN else None

    def elapsed(self) -> float:
        """Return the local monotonic time in seconds, for measuring durations."""
        return self._monotonic_ns() / 1e9

    def now(self) -> int:
        """Return the current time, in microseconds since 1970-01-01T00:00Z."""
        monotonic = self._monotonic_ns() // 1000
        if self._offset < self._synchronous_offset:
            elapsed = monotonic - self._synchronous_at
            slowest = self._synchronous_at + self._synchronous_offset + elapsed * 9 // 10
            if monotonic + self._offset < slowest:
                return slowest
        self._synchronous_at = monotonic
        self._synchronous_offset = self._offset
        return monotonic + self._offset
