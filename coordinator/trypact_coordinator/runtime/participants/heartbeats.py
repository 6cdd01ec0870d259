"""The last heartbeats of a participant's instances, which show the differences between clocks."""

from collections.abc import Container

from trypact._shared.protocol import limits

from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Heartbeat

log = Logger(__name__)


class Heartbeats:
    """The last heartbeat of each instance of one participant."""

    def __init__(self) -> None:
        self._last: dict[str, Heartbeat] = {}
        # The names of the instances that have sent a heartbeat to this coordinator.
        self._senders: set[str] = set()

    def on_received(self, heartbeat: Heartbeat) -> bool:
        """Keep a heartbeat; return whether it is the first one of its instance to arrive here."""
        name = heartbeat.instance
        _log_clock_difference(heartbeat, self._last.get(name))
        self._last[name] = heartbeat
        is_first = name not in self._senders
        self._senders.add(name)
        return is_first

    def on_loaded(self, heartbeat: Heartbeat) -> None:
        """Keep a heartbeat that a coordinator has saved in the journal."""
        self._last[heartbeat.instance] = heartbeat

    def remove(self, name: str) -> None:
        """Forget an instance."""
        self._last.pop(name, None)
        self._senders.discard(name)

    def clock_ahead_us(self, names: Container[str]) -> int:
        """Return the largest difference between the clock of one of these instances and ours."""
        differences = (each.clock_ahead_us for name, each in self._last.items() if name in names)
        return max(differences, key=abs, default=0)


def _log_clock_difference(heartbeat: Heartbeat, last: Heartbeat | None) -> None:
    """Log a large difference between the clocks, unless the last heartbeat has reported it too."""
    most_us = limits.CLOCK_DIFFERENCE_MS_MAX * MILLISECOND
    if abs(heartbeat.clock_ahead_us) > most_us >= abs(last.clock_ahead_us if last else 0):
        log.warning(
            "a participant's clock differs from the coordinator's",
            participant=heartbeat.participant,
            instance=heartbeat.instance,
            ahead_seconds=heartbeat.clock_ahead_us / 1e6,
        )
