"""Finds the connection on which a thread or greenlet waits inside a pool.

A pool tests, sets up and closes a connection while its caller has no reference to it, and no pool
has a hook before its test. The stack has the connection as an argument, whichever library or
listener sends the statement. Reading it costs nothing until a wait is overdue, and leaves the
application's pool unchanged.
"""

import socket
import sys
import threading
from types import FrameType
from typing import Protocol, TypeAlias

from sqlalchemy.engine import AdaptedConnection

from trypact._database.loaded_types import is_loaded_type
from trypact._private_names import frame_of


class Greenlet(Protocol):
    """The attributes of a greenlet that are used here. The package is optional."""

    parent: "Greenlet | None"
    # None unless it is suspended.
    gr_frame: FrameType | None


# The id of a thread, or the greenlet of a task.
Worker: TypeAlias = int | Greenlet

_CONNECTION_TYPES = (
    ("psycopg", "Connection"),
    ("psycopg2.extensions", "connection"),
    ("pymysql.connections", "Connection"),
)


def current_worker() -> Worker:
    """Return the running greenlet if it can be suspended, and otherwise the thread."""
    module = sys.modules.get("greenlet")
    current: Greenlet | None = module.getcurrent() if module else None
    return threading.get_ident() if current is None or current.parent is None else current


def waiting_connection(worker: Worker) -> object | None:
    """Return the driver's connection or the socket that a worker's innermost call uses."""
    frame = frame_of(worker) if isinstance(worker, int) else worker.gr_frame
    while frame is not None:
        for argument in _arguments(frame):
            if isinstance(argument, AdaptedConnection):
                return argument.driver_connection  # type: ignore[no-any-return]
            if _is_connection(argument):
                return argument
        # The calls further out may have connections of the application.
        if frame.f_globals.get("__name__", "").startswith("trypact._database."):
            break
        frame = frame.f_back
    return None


def _arguments(frame: FrameType) -> list[object]:
    """Return the arguments of a call. Other variables may have a connection of the pool."""
    code = frame.f_code
    return [frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount]]


def _is_connection(value: object) -> bool:
    is_driver = any(is_loaded_type(value, *names) for names in _CONNECTION_TYPES)
    return is_driver or isinstance(value, socket.socket)
