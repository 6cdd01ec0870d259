"""Compares an interactive block with a one-shot transaction, in Spring and in Python."""

import contextlib
from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from tests.bench.plan import Plan, Step, in_turns, median_turn
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, CountedTransfer, TransferLoad
from tests.bench.transfer.handlers import ratios
from tests.bench.transfer.loads import BLOCK_LOADS, installed
from tests.bench.transfer.system import System

_COUNTED_TRANSFERS = 10
# The warm-up of a JVM, as a multiple of that of other processes.
_JVM_WARM_UP = 8
# For the compiler, the processes and the counts.
_PREPARATION_SECONDS = 70.0


def blocks(plan: Plan) -> Iterator[Step]:
    loads = installed(BLOCK_LOADS)
    seconds, rounds = plan.seconds * 2 / 3, 3 * plan.rounds

    def run(processes: Processes, results: BenchmarkResults) -> str:
        with contextlib.ExitStack() as stack:
            system = System(processes, stack)
            for load in loads:
                system.prepare(load, plan.warm_up_seconds)
                if load.handler == "spring":
                    system.turn(load, _JVM_WARM_UP * plan.warm_up_seconds)
            turns = in_turns(loads, partial(system.turn, seconds=seconds), rounds)
        with contextlib.ExitStack() as stack:
            system = System(processes, stack, counted=True)
            for load, each in zip(loads, turns, strict=True):
                results.blocks.append(CountedTransfer(median_turn(each), *_counts(system, load)))
        by_load = dict(zip(loads, turns, strict=True))
        results.block_ratios += ratios(by_load)
        return f"{len(loads)} loads, all audited"

    yield Step("blocks", _PREPARATION_SECONDS + len(loads) * seconds * rounds, run)


def _counts(system: System, load: TransferLoad) -> tuple[int, int]:
    """Return the requests and the journal's statements of a transfer that runs alone.

    These are the lowest counts, because the banks' heartbeats only add to them.
    """
    single = replace(load, clients=1)
    system.prepare(single, 0.0)
    seen = [system.count(single) for _ in range(_COUNTED_TRANSFERS)]
    system.audit(single)
    requests = min(one["coordinator's requests"] for one in seen)
    statements = min(one["coordinator's statements"] for one in seen)
    return requests, statements
