"""Failpoints: a participant kills itself with SIGKILL at a named operation, to show a recovery.

Set by the environment: with TRYPACT_SHOP_FAILPOINT=balance.freeze:confirm the process ends when the
first Confirm of that action arrives, before its handler runs. With `:committed` at the end
(balance.freeze:confirm:committed) it ends after the local commit and before the answer is sent.
"""

import os
import signal
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

from trypact.call import IncomingCall
from trypact.fence import Fence
from trypact.fence.rules import CallResult
from trypact.fence.sql.fence import SqlFence
from trypact.fence.store import Work

from trypact_shop.contracts.errors import Invalid

ResultT = TypeVar("ResultT")

VARIABLE = "TRYPACT_SHOP_FAILPOINT"
_OPERATIONS = ("try", "confirm", "cancel", "deliver")
_ALLOWED = f"ACTION:OPERATION[:committed], where OPERATION is one of {', '.join(_OPERATIONS)}"


class Failpoint(Fence):
    """A fence that kills this process at one operation of one action.

    Its calls run individually, so that exactly one call is affected.

    Args:
        fence: runs the calls.
        armed: the failpoint, as in the environment variable.

    Raises Invalid.
    """

    def __init__(self, fence: Fence, armed: str) -> None:
        action, _, rest = armed.partition(":")
        operation, _, when = rest.partition(":")
        if not action or operation not in _OPERATIONS or when not in ("", "committed"):
            raise Invalid(VARIABLE, repr(armed), _ALLOWED)
        super().__init__(fence.store, now=fence.now)
        self.dialect = fence.dialect
        self._fence = fence
        self._at = (action, operation)
        self._committed = when == "committed"

    def run(self, calls: Sequence[IncomingCall], work: Work) -> list[CallResult]:
        """Run the call, or kill the process."""
        here = (calls[0].action, str(calls[0].operation)) == self._at
        if here and not self._committed:
            os.kill(os.getpid(), signal.SIGKILL)
        results = self._fence.run(calls, work)
        if here:
            os.kill(os.getpid(), signal.SIGKILL)
        return results

    def read(self, query: Callable[[Any], ResultT]) -> ResultT:
        """Pass on the query with which a participant compares its statements with their columns."""
        return cast("SqlFence[Any]", self._fence).read(query)


def armed_by_environment(fence: Fence) -> Fence:
    """Return the fence, wrapped in the failpoint of the environment variable if it is set."""
    armed = os.environ.get(VARIABLE, "")
    return Failpoint(fence, armed) if armed else fence
