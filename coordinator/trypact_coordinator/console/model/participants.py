"""The health of participants, for the overview and the page of participants."""

from dataclasses import dataclass
from itertools import zip_longest

from trypact.v1 import admin_pb2, registry_pb2

from trypact_coordinator.console.model.rate_limits import Switch, switches


@dataclass(frozen=True)
class Interval:
    """The calls to a participant in one interval."""

    calls: int
    failed: int

    @property
    def tone(self) -> str:
        """The CSS class: `none`, `ok`, `some` or `bad`, by the share of failed calls."""
        if not self.calls:
            return "none"
        if not self.failed:
            return "ok"
        return "bad" if 2 * self.failed >= self.calls else "some"


@dataclass(frozen=True)
class ParticipantRow:
    """A participant, its recent calls and its state in words."""

    participant: registry_pb2.Participant
    intervals: list[Interval]

    @property
    def live_instances(self) -> int:
        """The number of instances with recent heartbeats or with a URL."""
        return sum(
            instance.state == registry_pb2.INSTANCE_STATE_LIVE
            for instance in self.participant.instances
        )

    @property
    def switches(self) -> list[Switch]:
        """The ways in which an operator can pause or resume the calls to this participant."""
        return switches(self.participant)

    @property
    def problem(self) -> str:
        """Why its transactions are delayed; "" if they are not."""
        if not self.live_instances:
            return "no live instance"
        if self.participant.is_unresponsive:
            return "does not respond"
        if paused := [each.name for each in self.switches if each.is_paused]:
            return f"{', '.join(paused)} paused" if all(paused) else "paused"
        # The current interval may have no saved calls yet.
        if [each.tone for each in self.intervals[-2:] if each.calls][-1:] == ["bad"]:
            return "calls fail"
        return ""


def participant_rows(
    registry: registry_pb2.ListParticipantsResponse, traffic: admin_pb2.GetTrafficResponse
) -> list[ParticipantRow]:
    """Return all participants, those with a problem first."""
    calls = {
        name: [
            Interval(total or 0, failed or 0)
            for total, failed in zip_longest(each.calls, each.failed_calls)
        ]
        for name, each in traffic.participants.items()
    }
    rows = [ParticipantRow(each, calls.get(each.name, [])) for each in registry.participants]
    return sorted(rows, key=lambda row: (not row.problem, row.participant.name))
