"""The participants of this process, which check a caller before it waits for their handlers."""

from collections.abc import Iterable
from typing import Protocol
from weakref import WeakValueDictionary

from trypact.client._rpc import RpcClient, RpcSteps
from trypact.client.branches import Branch


class OwnParticipant(Protocol):
    """A participant that has a route or a running server in this process."""

    def admit(self, action: str, waiting_thread: int | None) -> RpcSteps[None]:
        """Examine the calling code at once, and return the steps that admit or reject it."""
        ...


# By name. An entry ends with its route or its server.
own_participants: WeakValueDictionary[str, OwnParticipant] = WeakValueDictionary()


def admission(
    rpc_client: RpcClient, branches: Iterable[Branch], waiting_thread: int | None = None
) -> RpcSteps[None]:
    """Return the steps that precede a wait for branches. Call it in the caller's own task.

    The steps raise InvalidRequest or ParticipantUnavailable if a handler of this process could wait
    for a resource that the caller holds.

    Args:
        rpc_client: sends the request.
        branches: those of the request. A caller never waits for a message or a notice.
        waiting_thread: the thread that has opened the block, and so waits for the calling code.
    """
    checks: dict[str, RpcSteps[None]] = {}
    for branch in branches if own_participants and not rpc_client.is_simulated else ():
        name = branch.action.partition(".")[0]
        if not branch.is_delivery and name not in checks and (own := own_participants.get(name)):
            checks[name] = own.admit(branch.action, waiting_thread)
    return _in_turn(checks.values())


def _in_turn(checks: Iterable[RpcSteps[None]]) -> RpcSteps[None]:
    for steps in checks:
        yield from steps
