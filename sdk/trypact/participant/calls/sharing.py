"""Decides which handlers with `shares_commit` may currently share commits."""

import logging
import math
import time

from trypact.call import IncomingCall
from trypact.enums import Kind, Operation
from trypact.fence.fence import Fence
from trypact.participant.handlers.actions import Actions

logger = logging.getLogger("trypact.participant")

# The largest batch. PostgreSQL slows down when a transaction has written in more than 64
# savepoints, and each call has one, or two if its handler sets one too.
CALLS_IN_TURN_MAX = 32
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


def marked_actions(actions: Actions) -> list[str]:
    """Return the names of the actions that have a handler with `shares_commit`."""
    verbs = {
        verb
        for (verb, _), handlers in actions.handlers.items()
        if any(handler.shares_commit for handler in handlers.values())
    }
    return [f"{actions.participant}.{verb}" for verb in sorted(verbs)]


def marked_operations(actions: Actions, action: str, kind: Kind) -> list[Operation]:
    """Return the operations of an action whose handlers have `shares_commit`."""
    handlers = actions.handlers.get((action.partition(".")[2], kind), {})
    return [operation for operation, handler in handlers.items() if handler.shares_commit]


def check_marks(actions: Actions, fence: Fence, batch_size: int) -> None:
    """Raise TypeError if a fence can never share commits, and warn if this setup shares none.

    SQLite gets only a warning, because many applications use it in their tests.
    """
    if not (marked := ", ".join(marked_actions(actions))):
        return
    if not fence.dialect:
        raise TypeError(
            f"{marked}: has shares_commit, but {type(fence).__name__} commits each call "
            "individually; allowed: a fence in PostgreSQL, MySQL or MariaDB, or no shares_commit"
        )
    if fence.dialect == "sqlite":
        logger.warning("%s: shares_commit has no effect on SQLite", marked)
    elif batch_size == 1:
        logger.warning("%s: shares_commit has no effect with batch_size=1", marked)
