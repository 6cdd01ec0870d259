"""The commands that pause and resume the calls to a participant, with their effects in words."""

from dataclasses import dataclass
from urllib.parse import urlencode

from trypact._shared.shell import command_line
from trypact.v1 import admin_pb2, registry_pb2

PAUSE_KEEPS_STOCK = (
    "Unpaid orders keep their stock until the pause ends, because no poll can show whether they "
    "were paid."
)


@dataclass(frozen=True)
class Switch:
    """Pauses or resumes one declared limit, or with an empty name all calls to a participant."""

    participant: registry_pb2.Participant
    name: str = ""

    @property
    def status(self) -> registry_pb2.RateLimitStatus:
        """The limit's state; empty if no operator has set a rate for the whole participant."""
        own = (each for each in self.participant.rate_limits if each.name == self.name)
        return next(own, registry_pb2.RateLimitStatus())

    @property
    def key(self) -> str:
        """The name under which operators see the limit, such as "payments/psp"."""
        return f"{self.participant.name}/{self.name}" if self.name else self.participant.name

    @property
    def is_paused(self) -> bool:
        """Whether an operator has paused exactly this limit."""
        return self.status.HasField("override_per_second") and not self.status.override_per_second

    @property
    def command(self) -> str:
        """The name of the command that is possible now: to resume if paused, otherwise to pause."""
        return "resume" if self.is_paused else "pause"

    @property
    def title(self) -> str:
        """The text of the button."""
        return f"{self.command.capitalize()} {self.key}"

    @property
    def address(self) -> str:
        """The address of the form."""
        query = urlencode({"participant": self.participant.name, "limit": self.name})
        return f"/participants/{self.command}?{query}"

    @property
    def effect(self) -> list[str]:
        """The paragraphs that an operator reads before the command."""
        return self._effect_of_resume() if self.is_paused else self._effect_of_pause()

    @property
    def command_line(self) -> str:
        """The same command for a terminal."""
        only = f" --only {self.name}" if self.name else ""
        options = f'{"--reset" if self.is_paused else "0"}{only} --reason "…"'
        return command_line("participant limit", self.participant.name, options=options)

    @property
    def done(self) -> str:
        """The message that the operator sees after the command has run."""
        if self.is_paused:
            return " ".join([f"Resumed {self.key}.", *self._remaining_pauses()])
        return f"Paused {self.key}."

    @property
    def obstacle(self) -> str:
        """The message for a form that would pause a paused limit, or resume a running one."""
        return f"{self.key} is {'paused already' if self.is_paused else 'not paused'}."

    def request(self, actor: str, reason: str) -> admin_pb2.SetRateLimitRequest:
        """Return the request that runs the command."""
        return admin_pb2.SetRateLimitRequest(
            participant=self.participant.name,
            name=self.name,
            per_second=None if self.is_paused else 0,
            actor=actor,
            reason=reason,
        )

    def _effect_of_pause(self) -> list[str]:
        calls = "The calls under the limit" if self.name else "All calls to"
        waiting = (
            f"{calls} {self.key} wait until you resume them, even after a restart or a deploy. "
            "New transactions that cannot wait for their Try are rejected."
        )
        effect = [waiting, PAUSE_KEEPS_STOCK]
        if rate := self.status.override_per_second:
            effect.append(f"This removes the rate of {rate:g} a second that an operator has set.")
        return effect

    def _effect_of_resume(self) -> list[str]:
        effect = "The waiting calls are sent at their rates, and at once if they have no limit."
        if self.status.HasField("declared_per_second"):
            effect = (
                f"The declared rate of {self.status.declared_per_second:g} a second applies again."
            )
        return [effect, *self._remaining_pauses()]

    def _remaining_pauses(self) -> list[str]:
        # The pause of the whole participant overlaps with that of each limit.
        overlapping = (x for x in switches(self.participant) if bool(x.name) != bool(self.name))
        return [
            f"Calls still wait until the pause of {x.key} ends." for x in overlapping if x.is_paused
        ]


def switches(participant: registry_pb2.Participant) -> list[Switch]:
    """Return the switch of each declared limit, and last that of the whole participant."""
    names = [each.name for each in participant.rate_limits if each.name]
    return [Switch(participant, name) for name in (*names, "")]
