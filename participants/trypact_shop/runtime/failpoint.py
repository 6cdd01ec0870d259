"""Failpoints: a participant kills itself with SIGKILL at a named operation, to show a recovery.

Set by the environment: with TRYPACT_SHOP_FAILPOINT=balance.freeze:confirm the process ends when the
first Confirm of that action arrives, before its handler runs. With `:committed` at the end
(balance.freeze:confirm:committed) it ends after the local commit and before the answer is sent.
"""

import os
import signal
from collections.abc import Sequence
from typing import Any, cast

from trypact.call import Answer, FenceRequest
from trypact.fence import Fence
from trypact.fence.protocols import (
    RUN_INDIVIDUALLY,
    BatchCall,
    BatchHandler,
    CallResult,
    Handler,
    InspectableFence,
    StatementCall,
    StatementFence,
)
from trypact.fence.rules import InspectQuery

from trypact_shop.contracts.errors import Invalid

VARIABLE = "TRYPACT_SHOP_FAILPOINT"
_OPERATIONS = ("try", "confirm", "cancel", "deliver")
_ALLOWED = f"ACTION:OPERATION[:committed], where OPERATION is one of {', '.join(_OPERATIONS)}"


class Failpoint:
    """A fence that kills this process at one operation of one action.

    Args:
        fence: runs the calls.
        armed: the failpoint, as in the environment variable.

    Raises Invalid.
    """

    groups_statements = False

    def __init__(self, fence: Fence, armed: str) -> None:
        action, _, rest = armed.partition(":")
        operation, _, when = rest.partition(":")
        if not action or operation not in _OPERATIONS or when not in ("", "committed"):
            raise Invalid(VARIABLE, repr(armed), _ALLOWED)
        self._fence = fence
        self._at = (action, operation)
        self._committed = when == "committed"

    def run(self, call: FenceRequest, handler: Handler, /) -> Answer:
        """Run the call, or kill the process."""
        here = (call.action, str(call.operation)) == self._at
        if here and not self._committed:
            os.kill(os.getpid(), signal.SIGKILL)
        answer = self._fence.run(call, handler)
        if here:
            os.kill(os.getpid(), signal.SIGKILL)
        return answer

    def run_many(self, calls: Sequence[BatchCall], handler: BatchHandler, /) -> list[CallResult]:
        """Have the calls of a batch run individually, so that exactly one call is affected."""
        return [RUN_INDIVIDUALLY] * len(calls)

    @property
    def dialect(self) -> str:
        """The database of the wrapped fence, which runs the statement handlers."""
        return cast("StatementFence", self._fence).dialect

    def run_statements(self, calls: Sequence[StatementCall | None], /) -> list[CallResult]:
        """Have statements run individually too."""
        return [RUN_INDIVIDUALLY] * len(calls)

    def inspect(self, query: InspectQuery, /) -> Any:
        """Read the rows of the wrapped fence."""
        return cast("InspectableFence", self._fence).inspect(query)

    def identity(self) -> Any:
        """Return the id of the wrapped fence."""
        return cast("Any", self._fence).identity()


def armed_by_environment(fence: Fence) -> Fence:
    """Return the fence, wrapped in the failpoint of the environment variable if it is set."""
    armed = os.environ.get(VARIABLE, "")
    return Failpoint(fence, armed) if armed else fence
