"""Limits the calls in flight to what an instance answers within their timeout.

A call that times out has often waited in a queue of the participant. Each retry makes that queue
longer, so a slow participant would work mostly on expired calls. A participant that returns queued
calls before they expire would be idle while all of them are in back-off. Instead, calls wait in the
coordinator, which sends one for each response. An answer to an earlier attempt removes them.

The limit follows AIMD with a slow start, as the congestion window of TCP does (Jacobson,
"Congestion Avoidance and Control", 1988). Pure: times are arguments, in microseconds.
"""

from trypact_coordinator.core.policy import SECOND

# Enough to notice that a participant is quick again.
CALLS_MIN = 4
# An instance is quick while its responses use less than this part of their timeout, on average.
QUICK_SHARE = 0.25
# The weight of the latest response in that average.
_WEIGHT = 0.1
# Fewer consecutive errors, such as the 502s of a proxy, are no sign of an outage.
_ERRORS_MIN = 3


class InFlightLimit:
    """The limit for one action at one instance."""

    def __init__(self, calls_max: int) -> None:
        self._calls_max = calls_max
        self._errors = 0
        self._reduced_at = 0
        # Whether errors have caused the last reduction, and not the load.
        self._was_down = False
        # When the newest call with a response was sent.
        self._answered_until = 0
        self._timeout_share = 0.0
        # The maximum number of calls in flight.
        self.calls: float = calls_max

    def on_response(self, sent_at: int, now: int, timeout_us: int) -> None:
        """Raise the limit in each round of responses: by one call, or by half if all is well."""
        self._timeout_share += ((now - sent_at) / timeout_us - self._timeout_share) * _WEIGHT
        self._answered_until = max(self._answered_until, sent_at)
        self._errors = 0
        if self.calls < self._calls_max:
            has_room = self._was_down or self._timeout_share < QUICK_SHARE
            is_well = has_room and now > self._reduced_at + SECOND
            self.calls = min(self.calls + (0.5 if is_well else 1 / self.calls), self._calls_max)

    def on_failure(self, sent_at: int, now: int, in_flight: int, *, is_overload: bool) -> None:
        """Halve the limit, once for all calls that were sent before the last reduction.

        Args:
            sent_at: when the call was sent.
            now: when it has ended without being processed.
            in_flight: the number of calls in flight.
            is_overload: whether the instance has answered so.
        """
        is_error = not is_overload and now <= sent_at + SECOND
        self._errors += is_error
        if is_error and self._errors < _ERRORS_MIN:
            return
        was_overtaken = self._answered_until > sent_at + SECOND and not is_overload
        # Only this call was slow, perhaps because it has waited for a lock.
        if sent_at < self._reduced_at or (was_overtaken and self._timeout_share < QUICK_SHARE):
            return
        # A slow instance is overloaded long before its calls reach the limit.
        was_queued = now > sent_at + SECOND and not was_overtaken
        self.calls = max(min(self.calls, in_flight if was_queued else self.calls) / 2, CALLS_MIN)
        self._reduced_at, self._was_down = now, is_error
