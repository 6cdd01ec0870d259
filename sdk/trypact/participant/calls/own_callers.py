"""Rejects a caller in the participant's own process that holds a resource which a handler needs.

One such request succeeds, but a burst of them takes all web workers or all connections, and then no
handler can run. So a web request is rejected at its first call, whatever the load is.

The holder of a connection is not always known. As a second line of defence, no caller may wait
while the pool stands still. The request that has taken the last connection always finds that state.
"""

import logging
import math
import time
from collections.abc import Callable

from trypact._database.outage_log import OutageLog
from trypact._database.pools import ObservedPool
from trypact._web_request import is_web_request, is_wsgi_request
from trypact.client._own_participants import own_participants
from trypact.client._rpc import RpcSteps, Sleep
from trypact.errors import InvalidRequest, ParticipantUnavailable, TrypactError
from trypact.participant.calls.runner import Runner

logger = logging.getLogger("trypact.participant")

_POLL_S = 0.02
# 3 s, which is below the default call timeout. Polls are counted instead of time, so that a blocked
# event loop does not look like a standstill.
_STANDSTILL_POLLS = 150
# For this long after a standstill, callers are rejected at once, so that the pool's queue empties.
_REJECTING_S = 10.0
_GUIDE = "see docs/how-to/frameworks.md#calls-to-your-own-participant"


class OwnCallers:
    """Checks the clients of this process before they wait for a handler of one participant.

    Args:
        runner: runs the participant's calls.
        is_served: whether this process is known to receive calls. A task worker or a management
            command imports the application with its routes, and receives none.
        needs_web_worker: whether the route occupies a worker if its server is one of WSGI.
    """

    def __init__(
        self, runner: Runner, is_served: Callable[[], bool], *, needs_web_worker: bool = False
    ) -> None:
        self._runner = runner
        self._name = runner.actions.participant
        self._is_served = is_served
        self._needs_web_worker = needs_web_worker
        self._log = OutageLog(logger)
        self._rejects_until = -math.inf

    def start(self) -> None:
        """Check callers until `stop`, or until this object is dropped."""
        own_participants[self._name] = self

    def stop(self) -> None:
        """End the checks, unless another server of the participant has taken them over."""
        if own_participants.get(self._name) is self:
            del own_participants[self._name]

    def admit(self, action: str, waiting_thread: int | None) -> RpcSteps[None]:
        """Examine the calling code at once, and return the steps that admit or reject it."""
        if self._needs_web_worker and is_wsgi_request(waiting_thread):
            return self._reject(self._worker_error(action))
        # Copied in one step, since the application may add tenants.
        pools = [fence.pool for fence in list(self._runner.databases.fences.values())]
        held = next((pool for pool in pools if pool.is_held_by_caller()), None)
        if held is not None and is_web_request():
            return self._reject(self._connection_error(action, held))
        # With several databases, the one that the call will use is not known.
        may_block = len(pools) == 1 and pools[0].is_exhausted()
        is_watched = may_block and (self._is_served() or is_web_request())
        return self._wait_for_progress(action, pools[0] if is_watched else ObservedPool())

    def _wait_for_progress(self, action: str, pool: ObservedPool) -> RpcSteps[None]:
        progress = pool.progress()
        polls = 0
        # A running handler returns its connection, however slow it is.
        while pool.is_exhausted() and not self._runner.running.count:
            if time.monotonic() < self._rejects_until:
                yield from self._reject(self._standstill_error(action, pool))
            if pool.progress() != progress:
                return
            polls += 1
            if polls < _STANDSTILL_POLLS:
                yield Sleep(_POLL_S)
            else:
                self._rejects_until = time.monotonic() + _REJECTING_S

    def _reject(self, error: TrypactError) -> RpcSteps[None]:
        # A handler for errors, such as one with `status_of`, would otherwise hide the remedy.
        self._log.warn("a request was rejected", str(error))
        yield from ()
        raise error

    def _worker_error(self, action: str) -> InvalidRequest:
        return InvalidRequest(
            f"{action}: a route of this application serves it, and this view would occupy a web "
            "worker while it waits, so concurrent requests would leave none for the route; "
            f"allowed: remove the route and serve {self._name} over gRPC in a process of its own, "
            f'with `run`, or use a message or wait_until="begun"; {_GUIDE}'
        )

    def _connection_error(self, action: str, pool: ObservedPool) -> InvalidRequest:
        return InvalidRequest(
            f"{action}: this process serves it, and this request would hold a connection of the "
            "fence's pool while it waits, so concurrent requests would leave none for the handler; "
            f"allowed: {_remedy(pool)}"
        )

    def _standstill_error(self, action: str, pool: ObservedPool) -> ParticipantUnavailable:
        return ParticipantUnavailable(
            f"{action}: this process serves it, and the fence's pool has stood still without a "
            "free connection. Unless the database hangs, requests hold all connections while they "
            f"wait for their own handlers; {_remedy(pool)}"
        )


def _remedy(pool: ObservedPool) -> str:
    return f"first {pool.release}, or give the fence a pool of its own; {_GUIDE}"
