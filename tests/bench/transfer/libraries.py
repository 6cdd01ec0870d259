"""Compares the plain handlers and the batch handlers of Go and Spring with those of 0.5.0."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, LibraryTransfer, Transfer, TransferLoad
from tests.bench.transfer.loads import (
    LIBRARY_BANKS,
    USUAL,
    describe,
    installed,
    library_loads,
    title,
)
from tests.bench.transfer.system import System
from tests.system.upgrade.last_release import RELEASE_0_5, extract_release

# The last release without batch handlers. A later baseline would hide a missed budget.
BASELINE = RELEASE_0_5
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
    # The budget of plain handlers is the only one that is close to its limit.
    is_usual = replace(load, handler=USUAL.handler) == USUAL
    return (6 if is_usual else 2) * (plan.rounds - 1) + 1


def _run(plan: Plan, banks: TransferLoad, processes: Processes, results: BenchmarkResults) -> str:
    def turn(cell: tuple[System, TransferLoad]) -> Transfer:
        system, load = cell
        return system.turn(load, plan.seconds / 3)

    loads = library_loads(banks)
    warm_up_seconds = plan.warm_up_seconds * (_JVM_WARM_UP if banks.handler == "spring" else 1)
    with contextlib.ExitStack() as stack:
        tree = Path(stack.enter_context(temporary_folder()))
        extract_release(tree, release=BASELINE)
        released = System(processes, stack, tree=tree, python_clients=True)
        current = System(processes, stack, python_clients=True)
        for load in loads:
            cells = [(released, load), (current, load), (current, replace(load, batches=True))]
            for system, each in cells:
                system.prepare(each, warm_up_seconds)
                # Each form reaches other handlers, whose first calls form no batches.
                system.turn(each, plan.warm_up_seconds / 4)
            rounds = by_round(in_turns(cells, turn, _rounds(plan, load)))
            results.libraries.append(compare(rounds))
            each_round = (BenchmarkResults(libraries=[compare([each])]) for each in rounds)
            record_rounds(results, "libraries", each_round)
    return f"{len(loads)} loads, all audited"


def compare(rounds: Sequence[Sequence[Transfer]]) -> LibraryTransfer:
    """Return the medians of rounds, each with a turn of the baseline, plain and batch handlers."""
    released_turns, plain_turns, batch_turns = zip(*rounds, strict=True)
    return LibraryTransfer(
        median_turn(released_turns),
        median_turn(plain_turns),
        median_turn(batch_turns),
        plain_ratio=median(plain.rate / released.rate for released, plain, _ in rounds),
        batch_ratio=median(batch.rate / released.rate for released, _, batch in rounds),
        batch_to_plain=median(batch.rate / plain.rate for _, plain, batch in rounds),
    )
