"""Runs parts one after another, each in its own process, so that a failure ends only that part."""

import multiprocessing
import time
from collections.abc import Mapping

from tests.system.soak.parts import MINUTES_MAX, Part
from tests.system.soak.results import Results
from tests.system.soak.suites import FULL, Extent

# A part that hangs must not keep the later parts from running.
TIMEOUT_S = 2 * MINUTES_MAX * 60


def run_parts(parts: Mapping[str, Part], results: Results, extent: Extent = FULL) -> bool:
    """Run all parts, and print a table of their outcomes. Return whether all have passed."""
    rows = []
    failed = []
    for number, (name, part) in enumerate(parts.items(), 1):
        print(f"\n=== part {number} of {len(parts)}: {name}", flush=True)
        began = time.monotonic()
        code = _exit_code(name, part, results, extent)
        minutes = (time.monotonic() - began) / 60
        if code != 0:
            failed.append(name)
        outcome = {0: "passed", None: "TIMED OUT"}.get(code, "FAILED")
        remark = f"  (over {MINUTES_MAX} min)" if minutes > MINUTES_MAX else ""
        rows.append(f"{name:<20}{outcome:<10}{minutes:5.1f} min{remark}")
        print(f"=== {rows[-1]}", flush=True)
    print("\n=== summary" if extent == FULL else "\n=== summary of a dry run", *rows, sep="\n")
    if failed:
        print(f'\nTo repeat the failed parts: make soak PART="{" ".join(failed)}"')
    return not failed


def _exit_code(name: str, part: Part, results: Results, extent: Extent) -> int | None:
    """Run a part, and return the exit code of its process, or None after the timeout."""
    context = multiprocessing.get_context("spawn")
    process = context.Process(name=name, target=results.record, args=(name, part, extent))
    process.start()
    process.join(TIMEOUT_S)
    code = process.exitcode
    process.kill()
    process.join()
    return code
