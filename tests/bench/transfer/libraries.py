"""Compares the plain and batch handlers of Go and Spring with each other and the last release."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, by_round, in_turns
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import (
    BenchmarkResults,
    LibraryComparison,
    LibraryTransfer,
    Transfer,
    TransferLoad,
)
from tests.bench.transfer import refusals
from tests.bench.transfer.loads import (
    LIBRARY_BANKS,
    USUAL,
    describe,
    installed,
    library_loads,
    title,
)
from tests.bench.transfer.system import System
from tests.system.upgrade.last_release import extract_release, last_version

# The warm-up of a JVM, as a multiple of that of other processes.
_JVM_WARM_UP = 6
# For the compiler and the processes.
_PREPARATION_SECONDS = 40.0


def libraries(plan: Plan) -> Iterator[Step]:
    for banks in installed(LIBRARY_BANKS):
        rounds = sum(_rounds(plan, load) for load in library_loads(banks))
        seconds = _PREPARATION_SECONDS + rounds * plan.seconds
        yield Step(f"{title(banks)}, {describe(banks)}", seconds, partial(_run, plan, banks))


def _rounds(plan: Plan, load: TransferLoad) -> int:
    # The usual load decides whether a release is slower, so it gets enough rounds for a sign test.
    is_usual = load.database == USUAL.database and not load.form
    return (6 if is_usual else 2) * (plan.rounds - 1) + 1


def _run(plan: Plan, banks: TransferLoad, processes: Processes, results: BenchmarkResults) -> str:
    def turn(cell: tuple[System, TransferLoad]) -> Transfer:
        system, load = cell
        return system.turn(load, plan.seconds / 4)

    loads = library_loads(banks)
    warm_up_seconds = plan.warm_up_seconds * (_JVM_WARM_UP if banks.handler == "spring" else 1)
    with contextlib.ExitStack() as stack:
        tree = Path(stack.enter_context(temporary_folder()))
        extract_release(tree)
        released = System(processes, stack, tree=tree, python_clients=True)
        current = System(processes, stack, python_clients=True)
        for load in loads:
            forms = (load, replace(load, batches=True))
            cells = [(system, each) for each in forms for system in (released, current)]
            for system, each in cells:
                system.prepare(each, warm_up_seconds)
                # Each form reaches other handlers, whose first calls form no batches.
                system.turn(each, plan.warm_up_seconds / 4)
            rounds = by_round(in_turns(cells, turn, _rounds(plan, load)))
            measured = compare(rounds)
            results.libraries += measured.libraries
            results.library_comparisons += measured.library_comparisons
            record_rounds(results, "libraries", (compare([each]) for each in rounds))
    return f"{len(loads)} loads, all audited"


def compare(rounds: Sequence[Sequence[Transfer]]) -> BenchmarkResults:
    """Return the medians of rounds.

    A round has four turns: plain handlers in the release and now, and then batch handlers in both.
    """
    plain = refusals.compare([turns[:2] for turns in rounds])
    batch = refusals.compare([turns[2:] for turns in rounds])
    gain = median(batch_now.rate / plain_now.rate for _, plain_now, _, batch_now in rounds)
    return BenchmarkResults(
        libraries=[LibraryTransfer(plain.now, batch.now, gain)],
        library_comparisons=[LibraryComparison(last_version(), plain, batch)],
    )
