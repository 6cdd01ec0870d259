"""The interface between a participant and its fronts for gRPC and for HTTP."""

from collections.abc import Mapping
from typing import Any, Protocol

from trypact.enums import Kind
from trypact.fence.protocols import CleanableFence
from trypact.participant._executor import CallHandler


class ServedParticipant(CallHandler, Protocol):
    """The part of a `Participant` that its server, its route and Inspect use."""

    name: str
    # Of any type; only an `InspectableFence` is read, and only a `CleanableFence` is cleaned up.
    fence: Any
    # Minimum age of removable fence rows in seconds; None disables fence cleanup.
    fence_retention: float | None
    # The topics it subscribes to, each with the verb that receives the messages.
    topics: dict[str, str]
    # The verbs with a timeout of their own, in seconds.
    call_timeouts: dict[str, float]

    @property
    def actions(self) -> Mapping[str, tuple[Kind, ...]]:
        """The verbs it serves, each with its kinds."""
        ...

    def add_command(self, url: str) -> str:
        """Return the shell command that registers the actions at a URL."""
        ...


def retention_of(participant: ServedParticipant) -> float | None:
    """Return the retention of the fence's rows; None if cleanup does not apply."""
    return participant.fence_retention if isinstance(participant.fence, CleanableFence) else None
