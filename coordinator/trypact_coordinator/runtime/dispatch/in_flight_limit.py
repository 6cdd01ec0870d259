"""Limits the calls in flight to what an instance answers within their timeout.

A call that times out has often waited in a queue of the participant. Each retry makes that queue
longer, so a slow participant would work mostly on expired calls. A participant that returns queued
calls before they expire would be idle while all of them are in back-off. Instead, calls wait in the
coordinator, which sends one for each response. An answer to an earlier attempt removes them.

The limit follows AIMD with a slow start, as the congestion window of TCP does (Jacobson,
"Congestion Avoidance and Control", 1988). Unlike a lost packet, a single timeout is no sign of
overload, because a queue delays all calls. Pure: times are arguments, in microseconds.

Latency is no signal either, because a queue and a slow provider look alike. The limit also serves
as the circuit breaker: an instance that is down gets only a few probes. The first response after an
outage restores the limit, because growth by one call in each round would take a slow provider most
of a minute.
"""

from trypact_coordinator.core.policy import SECOND

# Enough to notice that a participant is quick again.
CALLS_MIN = 4
# An instance is quick while its responses use less than this part of their timeout, on average.
QUICK_SHARE = 0.25
# The weight of the latest response in that average.
_WEIGHT = 0.1
# Fewer consecutive failures, such as slow calls or the 502s of a proxy, are no sign of an outage.
FAILURES_MIN = 3
# The share of failures is that of about so many calls.
_CALLS_SAMPLED = 64


class InFlightLimit:
    """The limit for one action at one instance."""

    def __init__(self, calls_max: int, calls_min: int = CALLS_MIN) -> None:
        self._calls_max = calls_max
        self._calls_min = calls_min
        # Consecutive failures of calls that no later call has overtaken.
        self._failures = 0
        self._failed_share = 0.0
        self._reduced_at = 0
        # Whether errors have caused the last reduction, and not the load.
        self._was_down = False
        # When the newest call with a response was sent.
        self._answered_until = 0
        # The averages of the responses' latency, and of the calls in flight when they were sent.
        self._timeout_share = 0.0
        self._position = 0.0
        # The maximum number of calls in flight.
        self.calls: float = calls_max

    @property
    def _proven_calls(self) -> float:
        """The calls that the instance answers within a timeout, even if its latency is a queue."""
        calls = self._position / self._timeout_share if self._timeout_share else self._calls_max
        return min(calls, self._calls_max)

    def on_response(self, sent_at: int, now: int, position: int, timeout_us: int) -> None:
        """Restore the limit after an outage, or raise it in each round: by one call, or by half."""
        self._failed_share -= self._failed_share / _CALLS_SAMPLED
        # A busy instance also leaves the calls of two rounds unanswered.
        has_stalled = sent_at - self._answered_until > 2 * (now - sent_at) + timeout_us / 2
        self._answered_until = max(self._answered_until, sent_at)
        self._failures = 0
        # Errors can be those of a rate limit, and a quick instance needs no restoration after them.
        is_quick = self._timeout_share < QUICK_SHARE
        is_back = has_stalled or (self._was_down and not is_quick and sent_at >= self._reduced_at)
        if is_back and self.calls < self._proven_calls:
            self.calls, self._reduced_at, self._failed_share = self._proven_calls, now, 0.0
        elif self.calls < self._calls_max:
            is_well = (is_quick or self._was_down) and now > self._reduced_at + SECOND
            self.calls = min(self.calls + (0.5 if is_well else 1 / self.calls), self._calls_max)
        self._timeout_share += ((now - sent_at) / timeout_us - self._timeout_share) * _WEIGHT
        self._position += (position - self._position) * _WEIGHT

    def on_throttled(self, sent_at: int) -> None:
        """Note an answer of a rate limit, so that the next result does not seem to end a stall."""
        self._answered_until = max(self._answered_until, sent_at)

    def on_failure(self, sent_at: int, now: int, in_flight: int, *, is_overload: bool) -> None:
        """Lower the limit if failures are the rule, once for each round of calls.

        Args:
            sent_at: when the call was sent.
            now: when it has ended without being processed.
            in_flight: the number of calls in flight.
            is_overload: whether the instance has answered so.
        """
        self._failures += sent_at > self._answered_until
        self._failed_share += (1 - self._failed_share) / _CALLS_SAMPLED
        was_queued = now > sent_at + SECOND
        # A limit that holds calls back grows until they time out, so the first timeout counts.
        failures_min = 1 if was_queued and in_flight >= self.calls else FAILURES_MIN
        is_rule = is_overload or self._failures >= failures_min or self._failed_share > 1 / 2
        if not is_rule or sent_at < self._reduced_at:
            return
        # A slow instance is overloaded long before its calls reach the limit. But a few calls can
        # time out together by chance, so the limit does not fall to its minimum at once.
        fitting = in_flight if is_overload else min(in_flight, self._proven_calls)
        used = min(self.calls, max(fitting, self.calls / 8)) if was_queued else self.calls
        # A short queue already makes slow calls late, so halving would leave workers idle.
        is_slow = self._timeout_share > 3 / 4 and self._failures < FAILURES_MIN
        self.calls = max(used / 2, 0.9 * used - CALLS_MIN if is_slow else 0, self._calls_min)
        self._reduced_at, self._was_down = now, not (was_queued or is_overload)
