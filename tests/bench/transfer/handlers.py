"""Compares counters with the statements that they replace."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import median

from msgspec.structs import replace

from tests.bench.plan import Plan, Step, in_turns
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, Ratio, Transfer, TransferLoad
from tests.bench.transfer.loads import COMPARED_LOADS, baseline, installed
from tests.bench.transfer.system import System


def handlers(plan: Plan) -> Iterator[Step]:
    concurrent = installed(COMPARED_LOADS)
    single = [replace(load, clients=1) for load in concurrent]
    # The loads, the seconds of a turn, and the rounds. The ratios of a single client differ from 1
    # by a few per cent, so they need many turns that are shorter than the drift of the machine.
    groups = [
        (concurrent, plan.seconds / 3, 2 * plan.rounds + 1),
        (single, plan.seconds / 15, 12 * plan.rounds - 11),
    ]

    def run(processes: Processes, results: BenchmarkResults) -> str:
        with contextlib.ExitStack() as stack:
            system = System(processes, stack)
            for load in concurrent:
                system.prepare(load, plan.warm_up_seconds)
            for loads, seconds, rounds in groups:
                turns = in_turns(loads, partial(system.turn, seconds=seconds), rounds)
                by_load = dict(zip(loads, turns, strict=True))
                results.ratios += ratios(by_load)
        return f"{2 * len(concurrent)} loads, all audited"

    measured = sum(len(loads) * seconds * rounds for loads, seconds, rounds in groups)
    yield Step("handlers", len(concurrent) * plan.load_seconds + measured, run)


def ratios(turns: Mapping[TransferLoad, Sequence[Transfer]]) -> Iterator[Ratio]:
    """Divide each turn by the baseline's turn of the same round, and return the medians."""
    for load in turns:
        if base := baseline(load):
            rounds = list(zip(turns[load], turns[base], strict=True))
            rate = median(one.rate / other.rate for one, other in rounds)
            cpu = median(_cpu_ms(one) / _cpu_ms(other) for one, other in rounds)
            yield Ratio(load, base, rate, cpu)


def _cpu_ms(transfer: Transfer) -> float:
    return sum(transfer.cpu_ms.values())
