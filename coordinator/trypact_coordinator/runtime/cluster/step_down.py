"""Decides whether another coordinator should do the work of this one. Time is an argument.

Another coordinator is better if it can use the journal and this one cannot, or if it reaches all
participants that this one reaches and at least one more. Coordinators without a better one can
still miss different participants, and then take turns: another one is better if it can send the
calls that wait here. If calls wait at both, only the later term is better. Neither relation has a
cycle, so some coordinator keeps serving. See docs/decisions/0029.
"""

from collections.abc import Sequence

from trypact.protocol.limits import HANDOVERS_PER_HOUR_MAX

from trypact_coordinator.ports import Health, Member

_HOUR_S = 3600


class FlapDamping:
    """Counts the handovers that each participant has caused. It outlasts the terms of a process.

    A participant decides which coordinators reach it, so it could make them step down in turn.
    """

    def __init__(self) -> None:
        self._handovers: dict[str, list[float]] = {}

    def on_handover(self, participant: str, now: float) -> None:
        """Count a handover at a monotonic time in seconds."""
        times = [*self._handovers.get(participant, ()), now]
        self._handovers[participant] = times[-HANDOVERS_PER_HOUR_MAX:]

    def is_damped(self, participant: str, now: float) -> bool:
        """Return whether a participant must not cause a further handover."""
        times = self._handovers.get(participant, [])
        return len(times) == HANDOVERS_PER_HOUR_MAX and now < times[0] + _HOUR_S


class StepDownRule:
    """Compares the health of this coordinator with that of the others.

    Args:
        delay_s: how long the result of the comparison must last before it applies, because the
            coordinators do not observe a fault or its end at the same time.

    Attributes:
        better: the name of a better coordinator at the last comparison; "" for none.
        missed: the participants that make it better; empty if the coordinators take turns.
        applies: whether this coordinator must leave its requests to others.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self.better = ""
        self.missed: set[str] = set()
        self.applies = False
        # Since when the comparisons contradict `applies`.
        self._differs_since: float | None = None
        # Epoch -> the batches of that coordinator when this one could no longer write.
        self._batches: dict[int, int] = {}

    def observe(self, own: Health, epoch: int, others: Sequence[Member], now: float) -> None:
        """Compare the coordinators.

        Args:
            own: the health of this coordinator.
            epoch: of this coordinator.
            others: the other coordinators whose heartbeats arrive.
            now: a monotonic time in seconds.
        """
        if own.can_write:
            self._batches.clear()
        working = [other for other in others if other.health.uses_journal]
        better = [other for other in working if self._is_better(other, own)]
        self.missed = set(own.unreachable).intersection(better[0].health.reached if better else ())
        if own.uses_journal and not better:
            better = [
                other
                for other in working
                if set(own.awaited).intersection(other.health.reached)
                and (other.epoch > epoch or not other.health.awaited)
                and not any(self._is_better(third, other.health) for third in working)
            ]
        self.better = better[0].name if better else ""
        if own.uses_journal and not own.unreachable:
            self.applies = False
        if bool(better) == self.applies:
            self._differs_since = None
        elif self._differs_since is None:
            self._differs_since = now
        elif now - self._differs_since >= self._delay_s:
            self.applies, self._differs_since = bool(better), None

    def _is_better(self, other: Member, own: Health) -> bool:
        health = other.health
        if not own.can_write:
            # Only a written batch is evidence, because an idle coordinator notices no full disk.
            return health.batches > self._batches.setdefault(other.epoch, health.batches)
        missed = set(own.unreachable)
        return not own.can_read or (
            missed.issuperset(health.unreachable) and not missed.isdisjoint(health.reached)
        )
