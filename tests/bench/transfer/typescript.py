"""Compares the batch handlers of TypeScript with its plain handlers."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, by_round, in_turns
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, LibraryTransfer, Transfer, TransferLoad
from tests.bench.transfer import refusals
from tests.bench.transfer.loads import TYPESCRIPT_BANKS, describe, installed, title
from tests.bench.transfer.system import System

# For the compiler and the processes.
_PREPARATION_SECONDS = 15.0
# Node optimizes a function only after many calls.
_WARM_UP = 4


def typescript(plan: Plan) -> Iterator[Step]:
    for load in installed(TYPESCRIPT_BANKS):
        seconds = _PREPARATION_SECONDS + _rounds(plan) * plan.seconds
        yield Step(f"{title(load)}, {describe(load)}", seconds, partial(_run, plan, load))


def _rounds(plan: Plan) -> int:
    return 4 * plan.rounds - 3


def _run(plan: Plan, load: TransferLoad, processes: Processes, results: BenchmarkResults) -> str:
    cells = (load, replace(load, batches=True))
    with contextlib.ExitStack() as stack:
        system = System(processes, stack, python_clients=True)
        for each in cells:
            system.prepare(each, _WARM_UP * plan.warm_up_seconds)
        turn = partial(system.turn, seconds=plan.seconds / 2)
        rounds = by_round(in_turns(cells, turn, _rounds(plan)))
    results.typescript.append(measured := _compare(rounds))
    each_round = (BenchmarkResults(typescript=[_compare([each])]) for each in rounds)
    record_rounds(results, "typescript", each_round)
    plain_ms, batch_ms = (sum(each.cpu_ms.values()) for each in (measured.plain, measured.batch))
    return f"{plain_ms:.2f} ms of CPU with plain handlers, and {batch_ms:.2f} ms with batches"


def _compare(rounds: Sequence[Sequence[Transfer]]) -> LibraryTransfer:
    compared = refusals.compare(rounds)
    return LibraryTransfer(compared.released, compared.now, compared.ratio)
