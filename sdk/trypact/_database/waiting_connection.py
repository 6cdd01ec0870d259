"""Finds the connection on which a thread or greenlet waits inside a pool.

A pool tests, sets up and closes a connection while its caller has no reference to it, and no pool
has a hook before its test. The stack has the connection as an argument, whichever library or
listener sends the statement. Reading it costs nothing until a wait is overdue, and leaves the
application's pool unchanged.
"""

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Protocol

from trypact._diagnostics.private_names import frame_of


class Greenlet(Protocol):
    """The attributes of a greenlet that are used here. The package is optional."""

    parent: Greenlet | None
    # None unless it is suspended.
    gr_frame: FrameType | None


# The id of a thread, or the greenlet of a task.
type Worker = int | Greenlet


def current_worker() -> Worker:
    """Return the running greenlet if it can be suspended, and otherwise the thread."""
    module = sys.modules.get("greenlet")
    current: Greenlet | None = module.getcurrent() if module else None
    return threading.get_ident() if current is None or current.parent is None else current


def waiting_connection(worker: Worker, connection_in: Callable[[object], object]) -> object | None:
    """Return the connection that `connection_in` finds in the innermost arguments of a worker."""
    frame = frame_of(worker) if isinstance(worker, int) else worker.gr_frame
    while frame is not None:
        for argument in _arguments(frame):
            if (connection := connection_in(argument)) is not None:
                return connection
        # The calls further out may have connections of the application.
        if frame.f_globals.get("__name__", "").startswith("trypact."):
            break
        frame = frame.f_back
    return None


def _arguments(frame: FrameType) -> list[object]:
    """Return the arguments of a call. Other variables may have a connection of the pool."""
    code = frame.f_code
    return [frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount]]
