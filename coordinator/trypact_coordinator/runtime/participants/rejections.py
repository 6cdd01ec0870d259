"""The errors for a branch that the registry cannot admit, each with its cause."""

import difflib
from collections.abc import Iterable, Mapping, Sequence

from trypact_coordinator.core.errors import (
    CoordinatorError,
    ParticipantUnavailable,
    UnknownAction,
    UnknownParticipant,
)
from trypact_coordinator.core.transaction import BranchSpec
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.dispatch.dispatcher import not_served
from trypact_coordinator.runtime.participants.registered_participant import RegisteredParticipant
from trypact_coordinator.text import listed


def unknown(
    spec: BranchSpec, participants: Mapping[str, RegisteredParticipant]
) -> CoordinatorError:
    """Return the error for a branch whose action is not registered."""
    name, _, verb = spec.action.partition(".")
    participant = participants.get(name)
    if participant is None:
        here = [
            each for each, known in participants.items() if not known.instances.are_deregistered
        ]
        return UnknownParticipant(
            f"branch {spec.id!r}: no participant {name!r} is registered"
            f"{_nearest(name, here)}; registered: {listed(participants)}"
        )
    verbs = participant.catalog.kinds_of
    return UnknownAction(
        f"branch {spec.id!r}: participant {name!r} has no action {verb!r}"
        f"{_nearest(verb, verbs)}; it has: {listed(verbs)}"
    )


def unavailable(
    spec: BranchSpec,
    participant: RegisteredParticipant,
    now: int,
    timeout_ms: int,
    wait_ms: int = 0,
) -> ParticipantUnavailable:
    """Return the error for a branch that no instance can serve now.

    Args:
        spec: the branch.
        participant: its participant.
        now: the journal's time.
        timeout_ms: the time without a heartbeat after which an instance has lapsed.
        wait_ms: how long admission may wait for an instance that is starting.
    """
    instances = participant.instances
    # The operator must look for a crash in one case, and at the deployment in the other.
    if not instances.valid():
        why = f"no instance of {spec.participant!r} has registered with a valid token"
    elif instances.are_deregistered:
        why = f"every instance of {spec.participant!r} is deregistered"
    elif participant.router.live(now, spec):
        why = _cannot_call(spec.participant, instances.expected(now))
    elif participant.router.live(now):
        why = not_served(spec)
    elif instances.is_url_down and participant.catalog.has_url:
        why = f"the URL of {spec.participant!r} has not responded for {timeout_ms} ms"
    else:
        why = f"no instance of {spec.participant!r} has sent a heartbeat for {timeout_ms} ms"
    return ParticipantUnavailable(
        f"branch {spec.id!r}: {why}", participant=spec.participant, wait_ms=wait_ms
    )


def _nearest(name: str, names: Iterable[str]) -> str:
    near = difflib.get_close_matches(name, names, 1)
    return f" (did you mean {near[0]!r}?)" if near else ""


def _cannot_call(name: str, instances: Sequence[Instance]) -> str:
    """Return the cause for an initiator, which must learn no address and no connection error."""
    address = "loopback address" if all(each.is_loopback for each in instances) else "address"
    return (
        f"the coordinator cannot call {name!r} at the {address} that it has registered, although "
        f"it sends heartbeats; see `trypact participant ping {name}`"
    )
