"""Counters in a file, which the benchmark reads without disturbing the counted process.

`python -m tests.bench.transfer.counters FILE MODULE ...` runs a module, and counts the calls of
Python functions in all its threads. Each resumption of a coroutine is a call.
"""

import mmap
import runpy
import sys
import threading
import traceback
from pathlib import Path
from types import FrameType

NAMES = ("Python calls", "round trips", "commits", "requests", "statements")
CALLS, ROUND_TRIPS, COMMITS, REQUESTS, STATEMENTS = range(len(NAMES))
# A coordinator calls one of these for each request: over HTTP, or on the stream of a Python client.
_RESPONDERS = frozenset(("Connection._respond", "ExecuteStream._put"))


def open_counters(path: str | Path) -> memoryview:
    """Return the counters of a file, which is created if it is missing."""
    with Path(path).open("a+b") as file:
        file.truncate(8 * len(NAMES))
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


def _begins_statement(frame: FrameType) -> bool:
    """Return whether a coordinator sends a statement to PostgreSQL, other than for a periodic job.

    The round trips include those jobs, so on a slow machine no transfer is counted without them.
    """
    code = frame.f_code
    if code.co_qualname != "PostgresConnection.wait" or frame.f_lineno != code.co_firstlineno:
        return False
    callers = (caller.f_code.co_qualname for caller, _ in traceback.walk_stack(frame))
    return "Jobs._repeat" not in callers


if __name__ == "__main__":
    counters, sys.argv = open_counters(sys.argv[1]), sys.argv[2:]

    def count(frame: FrameType, *_: object) -> None:
        counters[CALLS] += 1
        if frame.f_code.co_qualname in _RESPONDERS:
            counters[REQUESTS] += 1
        elif _begins_statement(frame):
            counters[STATEMENTS] += 1

    # A trace function that returns None receives only calls.
    threading.settrace(count)
    sys.settrace(count)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
