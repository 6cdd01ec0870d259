"""Detects overloaded participants, so that only transactions that name them are rejected.

A participant that answers quickly is overloaded when its queue exceeds `QUEUE_FACTOR_MAX` times its
concurrency: a longer queue adds latency and no throughput. Queued retries do not count, because
Tries do not wait for them. The queue of a participant that hangs or takes seconds may fill, because
waiting for participants is the coordinator's task. Once half of the memory is used, every
participant with queued calls or an open circuit counts as overloaded, which reserves the other half
for the other participants.

The queues are sampled at intervals, not for each transaction. Pure: the time is an argument, in
seconds.
"""

from collections.abc import Callable, Iterable, Mapping

import msgspec

from trypact_coordinator.runtime.dispatch.circuit_breaker import CircuitState
from trypact_coordinator.runtime.dispatch.dispatcher import QueueStatus

SAMPLE_INTERVAL = 0.02
# Queued calls of a fast participant, as a multiple of its concurrency.
QUEUE_FACTOR_MAX = 4
# A participant is fast if it answers as many calls as its concurrency within this time.
FAST_ROUND_SECONDS = 1.0
RATE_INTERVAL = 0.1

RETRY_AFTER_MS_MIN = 100
RETRY_AFTER_MS_MAX = 5_000


class OverloadedParticipant(msgspec.Struct, frozen=True, gc=False):
    """Why a participant gets no new transactions, and the retry delay."""

    reason: str
    retry_after_ms: int


class _AnswerRate:
    """The recent answers per second of one participant."""

    __slots__ = ("answers", "per_second", "sampled_at")

    def __init__(self, sampled_at: float, answers: int) -> None:
        self.sampled_at = sampled_at
        self.answers = answers
        self.per_second = 0.0


class ParticipantOverloadDetector:
    """Samples the participants' queues.

    Args:
        names: returns the names of all participants that have a queue.
        queue_status: returns the state of one participant's queue.
        answers: returns how many calls one participant has answered.
        concurrency: Tries that one participant executes at once.
        queue_max: the maximum number of queued calls for one participant.
    """

    def __init__(
        self,
        names: Callable[[], Iterable[str]],
        queue_status: Callable[[str], QueueStatus],
        answers: Callable[[str], int],
        concurrency: int,
        queue_max: int,
    ) -> None:
        self._names = names
        self._queue_status = queue_status
        self._answers = answers
        self._concurrency = concurrency
        self._queue_max = queue_max
        self._next_sample_at = 0.0
        self._memory_was_scarce = False
        self._rates: dict[str, _AnswerRate] = {}
        self._overloaded: Mapping[str, OverloadedParticipant] = {}

    def overloaded_participants(
        self, now: float, memory_is_scarce: bool
    ) -> Mapping[str, OverloadedParticipant]:
        """Return the overloaded participants by name."""
        if now >= self._next_sample_at or memory_is_scarce is not self._memory_was_scarce:
            self._next_sample_at = now + SAMPLE_INTERVAL
            self._memory_was_scarce = memory_is_scarce
            self._overloaded = {
                name: overloaded
                for name in self._names()
                if (overloaded := self._check(name, now, memory_is_scarce)) is not None
            }
        return self._overloaded

    def _check(self, name: str, now: float, memory_is_scarce: bool) -> OverloadedParticipant | None:
        status = self._queue_status(name)
        queued = status.queued - status.queued_retries
        if queued < min(self._concurrency * QUEUE_FACTOR_MAX, self._queue_max):
            self._rates.pop(name, None)
            if not memory_is_scarce:
                return None
            if status.breaker is not CircuitState.CLOSED:
                return OverloadedParticipant(f"{name} does not answer", RETRY_AFTER_MS_MAX)
            if status.queued:
                return OverloadedParticipant(_queue_text(name, status), RETRY_AFTER_MS_MAX)
            return None
        rate = self._rate(name, now)
        is_fast = rate * FAST_ROUND_SECONDS >= self._concurrency
        if is_fast or memory_is_scarce or queued >= self._queue_max:
            # The time until the queue is empty.
            retry_after_ms = queued * 1000 / rate if rate else RETRY_AFTER_MS_MAX
            retry_after_ms = min(max(retry_after_ms, RETRY_AFTER_MS_MIN), RETRY_AFTER_MS_MAX)
            return OverloadedParticipant(_queue_text(name, status), int(retry_after_ms))
        return None

    def _rate(self, name: str, now: float) -> float:
        answers = self._answers(name)
        rate = self._rates.get(name)
        if rate is None:
            self._rates[name] = _AnswerRate(now, answers)
            return 0.0
        if now - rate.sampled_at >= RATE_INTERVAL:
            rate.per_second = (answers - rate.answers) / (now - rate.sampled_at)
            rate.sampled_at, rate.answers = now, answers
        return rate.per_second


def _queue_text(name: str, status: QueueStatus) -> str:
    return f"{status.queued} calls are queued for {name} and {status.in_flight} are in flight"
