"""Lists the participant servers of this process for the environments of `trypact.testing`.

A server may start before an environment and outlive it, so the list belongs to the process.
"""

from typing import NamedTuple

from trypact._concurrency.loop_calls import LoopCalls
from trypact._participant.calls.runner import Runner
from trypact._participant.calls.scheduler import ContextFactory


class LocalInstance(NamedTuple):
    """A running server that was given the address of a coordinator."""

    runner: Runner
    context: ContextFactory
    # Async handlers run on the server's event loop, to which their connections may be bound.
    calls: LoopCalls
    # Whether it has started in a test, and so joins environments instead of that coordinator.
    is_redirected: bool


# In the order of their start.
local_instances: list[LocalInstance] = []
