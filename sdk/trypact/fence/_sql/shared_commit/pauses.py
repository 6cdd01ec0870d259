"""Decides which handlers with `shares_commit` may currently share commits."""

import logging
import math
import time

from trypact._call import IncomingCall
from trypact._enums import Kind, Operation

logger = logging.getLogger("trypact.participant")

# After a handler has had to leave a batch, its calls run alone for this long.
PAUSE_S = 60.0

_HandlerKey = tuple[str, str, Kind, Operation]


class Pauses:
    """The handlers whose calls run alone for a while, so that they do not run twice each time.

    Any thread may call its methods.
    """

    def __init__(self) -> None:
        self._until: dict[_HandlerKey, float] = {}
        self._logged: set[tuple[str, Operation, str]] = set()

    def is_paused(self, call: IncomingCall) -> bool:
        """Whether a call has to run alone."""
        return bool(self._until) and time.monotonic() < self._until.get(_key(call), -math.inf)

    def pause(self, call: IncomingCall, reason: str) -> None:
        """Pause the handler of a call in the call's database, and log each reason once."""
        self._until[_key(call)] = time.monotonic() + PAUSE_S
        if (call.action, call.operation, reason) not in self._logged:
            self._logged.add((call.action, call.operation, reason))
            logger.warning(
                "the handler of %s %s has shares_commit, but it %s; whenever that happens, its "
                "calls commit individually for %g s",
                call.action,
                call.operation,
                reason,
                PAUSE_S,
            )


def _key(call: IncomingCall) -> _HandlerKey:
    return call.database, call.action, call.kind, call.operation
