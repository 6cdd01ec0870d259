"""Decides which work of this coordinator another one should do. Time is an argument.

Another coordinator is better if it can use the journal and this one cannot, or if it reaches all
participants that this one reaches and at least one more. Coordinators without a better one can
still miss different participants, and then take turns: another one is better if it can send the
calls that wait here. If calls wait at both, only the later term is better. Neither relation has a
cycle, so some coordinator keeps serving.

A participant decides which coordinators reach it. So it never makes a coordinator reject requests,
and its credential causes a limited number of handovers.

A turn is not counted if the other coordinator misses a participant of another credential, because
such turns must repeat while nothing changes, and one credential cannot cause them.

Most minor rules prevent a handover when a fault affects all coordinators alike. The simulator's
`test_false_alarms.py` and `test_gray_failures.py` show their effects.
"""

from collections.abc import Callable, Collection, Iterable, Sequence

from trypact._shared.protocol.limits import HANDOVERS_PER_HOUR_MAX

from trypact_coordinator.ports import Health, Member

_HOUR_S = 3600


class FlapDamping:
    """Counts the handovers that each credential has caused. It outlasts the terms of a process."""

    def __init__(self) -> None:
        self._handovers: dict[str, list[float]] = {}

    def on_handover(self, credential: str, now: float) -> None:
        """Count a handover at a monotonic time in seconds."""
        times = [*self._handovers.get(credential, ()), now]
        self._handovers[credential] = times[-HANDOVERS_PER_HOUR_MAX:]

    def is_damped(self, credential: str, now: float) -> bool:
        """Return whether the participants of a credential must not cause a further handover."""
        times = self._handovers.get(credential, [])
        return len(times) == HANDOVERS_PER_HOUR_MAX and now < times[0] + _HOUR_S


class _Debounced:
    """A condition that changes only after the observations have contradicted it for a delay."""

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self.holds = False
        self._differs_since: float | None = None

    def observe(self, holds: bool, now: float) -> None:
        if holds == self.holds:
            self._differs_since = None
        elif self._differs_since is None:
            self._differs_since = now
        elif now - self._differs_since >= self._delay_s:
            self.holds, self._differs_since = holds, None


class StepDownRule:
    """Compares the health of this coordinator with that of the others.

    Args:
        delay_s: how long the result of the comparison must last before it applies, because the
            coordinators do not observe a fault or its end at the same time.
        credentials_of: returns the names of the credentials of a participant's live instances.

    Attributes:
        successor: the name of a coordinator to which this one must hand its transactions over; ""
            for none.
        blamed: the credentials against which this handover counts.
    """

    def __init__(self, delay_s: float, credentials_of: Callable[[str], Iterable[str]]) -> None:
        self._credentials_of = credentials_of
        self._journal = _Debounced(delay_s)
        self._participants = _Debounced(delay_s)
        self.successor = ""
        self.blamed: set[str] = set()
        # As of the last comparison: the other coordinators that use the journal.
        self._working: list[Member] = []
        self._own = Health()
        self._is_best = False
        # Epoch -> the batches of that coordinator when this one could no longer write.
        self._batches: dict[int, int] = {}

    @property
    def lacks_journal(self) -> bool:
        """Whether another coordinator can use the journal, and this one cannot."""
        return self._journal.holds

    @property
    def lacks_participants(self) -> bool:
        """Whether another coordinator is better because of the participants that it reaches."""
        return self._participants.holds and not self._is_best

    def inherit(self, unreachable: Sequence[str]) -> None:
        """Assume a better coordinator if the previous term could not reach some participants."""
        self._participants.holds = bool(unreachable)

    def observe(self, own: Health, epoch: int, others: Sequence[Member], now: float) -> None:
        """Compare the coordinators.

        Args:
            own: the health of this coordinator.
            epoch: of this coordinator.
            others: the other coordinators whose heartbeats arrive.
            now: a monotonic time in seconds.
        """
        self._own, self._working = own, [other for other in others if other.health.uses_journal]
        self.successor, self.blamed = "", set()
        self._compare_participants(own, epoch, now)
        self._compare_journal(own, now)

    def better_for(self, participants: Collection[str] | None) -> Member | None:
        """Return a coordinator that should start a new transaction instead of this one.

        `participants` are those that the transaction calls; None if it can call any participant.
        """
        missed = set(self._own.unreachable)
        if not missed or (participants is None and not self.lacks_participants):
            return None
        for other in self._working:
            theirs = set(other.health.unreachable)
            if participants is not None:
                missed.intersection_update(participants)
                theirs.intersection_update(participants)
            # At the start of a term, the others have not checked the missed participants yet.
            if theirs < missed and (self.lacks_participants or missed & {*other.health.reached}):
                return other
        return None

    def _compare_journal(self, own: Health, now: float) -> None:
        if own.can_write:
            self._batches.clear()
            better = [] if own.can_read else self._working
        else:
            # Only a written batch is evidence, because an idle coordinator notices no full disk.
            better = [
                other
                for other in self._working
                if other.health.batches
                > self._batches.setdefault(other.epoch, other.health.batches)
            ]
        self._journal.observe(bool(better), now)
        if better and self.lacks_journal:
            self.successor, self.blamed = better[0].name, set()

    def _compare_participants(self, own: Health, epoch: int, now: float) -> None:
        working = self._working
        superior = [other for other in working if _reaches_more(other.health, own)]
        better = superior or [
            other
            for other in working
            if set(own.awaited).intersection(other.health.reached)
            and (other.epoch > epoch or not other.health.awaited)
            and not any(_reaches_more(third.health, other.health) for third in working)
        ]
        self._participants.observe(bool(better), now)
        # Without a delay, because otherwise a flapping participant could leave no best coordinator.
        missed = set(own.unreachable)
        self._is_best = not (better or any({*m.health.unreachable} < missed for m in working))
        waiting = set(own.awaited) & {name for other in working for name in other.health.reached}
        if not (better and waiting and self.lacks_participants):
            return
        self.successor, self.blamed = better[0].name, self._credentials(waiting)
        # Turns must recur while nothing changes, but only if one credential cannot cause them.
        missed_there = set(better[0].health.unreachable).intersection(own.reached)
        if self._credentials(missed_there) - self.blamed:
            self.blamed = set()

    def _credentials(self, participants: Iterable[str]) -> set[str]:
        return {each for name in participants for each in self._credentials_of(name)}


def _reaches_more(health: Health, than: Health) -> bool:
    missed = set(than.unreachable)
    return missed.issuperset(health.unreachable) and not missed.isdisjoint(health.reached)
