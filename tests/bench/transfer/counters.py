"""Counters in a file, which the benchmark reads without disturbing the counted process.

`python -m tests.bench.transfer.counters FILE MODULE ...` runs a module, and counts the calls of
Python functions in all its threads. Each resumption of a coroutine is a call.
"""

import mmap
import runpy
import sys
import threading
from pathlib import Path

NAMES = ("Python calls", "round trips", "commits")
CALLS, ROUND_TRIPS, COMMITS = range(len(NAMES))


def open_counters(path: str | Path) -> memoryview:
    """Return the counters of a file, which is created if it is missing."""
    with Path(path).open("a+b") as file:
        file.truncate(8 * len(NAMES))
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


if __name__ == "__main__":
    counters, sys.argv = open_counters(sys.argv[1]), sys.argv[2:]

    def count(*_: object) -> None:
        counters[CALLS] += 1

    # A trace function that returns None receives only calls.
    threading.settrace(count)
    sys.settrace(count)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
