"""Failpoints: a participant kills itself with SIGKILL at a named operation, to show a recovery.

Set by the environment: with TRYPACT_SHOP_FAILPOINT=balance.freeze:confirm the process ends when the
first Confirm of that action arrives, before its handler runs. With `:committed` at the end
(balance.freeze:confirm:committed) it ends after the local commit and before the answer is sent.
If a batch handler returns a refusal, the process ends after the rollback of that run instead.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from trypact import Call
from trypact.errors import ParticipantError
from trypact.fence import after_transaction

from trypact_shop.contracts.errors import Invalid

VARIABLE = "TRYPACT_SHOP_FAILPOINT"
_OPERATIONS = ("try", "confirm", "cancel", "deliver")
_FORMAT = f"ACTION:OPERATION[:committed], where OPERATION is one of {', '.join(_OPERATIONS)}"


class Failpoint:
    """An observer of handlers that kills this process at one operation of one action.

    Args:
        armed: the failpoint, as in the environment variable.

    Raises Invalid.
    """

    def __init__(self, armed: str) -> None:
        action, _, rest = armed.partition(":")
        operation, _, when = rest.partition(":")
        if not action or operation not in _OPERATIONS or when not in ("", "committed"):
            raise Invalid(VARIABLE, f"must be {_FORMAT}, got {armed!r}")
        self._at = (action, operation)
        self._committed = when == "committed"

    @contextmanager
    def handler_span(self, call: Call[Any], /) -> Iterator[None]:
        """Run the handler, or kill the process."""
        here = (call.action, str(call.operation)) == self._at
        if here and not self._committed:
            _kill()
        yield
        if here:
            try:
                after_transaction(_kill)
            except ParticipantError:
                # On PostgreSQL, a single statement has committed without an explicit transaction.
                _kill()


def _kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def failpoint() -> Failpoint | None:
    """Return the failpoint of the environment variable if it is set. Raises Invalid."""
    armed = os.environ.get(VARIABLE, "")
    return Failpoint(armed) if armed else None
