"""Compares plain handlers with those of earlier releases, at the loads where these were slowest."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from tests.bench.baselines import RELEASE_0_8
from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, ComparedTransfer, Transfer, TransferLoad
from tests.bench.transfer.loads import HANDLERS, PLAIN_BANKS, REFUSAL_BANKS, installed
from tests.bench.transfer.system import System
from tests.system.upgrade.last_release import Release, extract_release

_UNORDERED_TRIES = Release("0.7.0", "5ee957c1ebf45fa32d66d4630e62da005ed1885a")
# For the compiler and the processes.
_PREPARATION_SECONDS = 20.0


def refusals(plan: Plan) -> Iterator[Step]:
    """Release 0.7.0 sends all Tries at once, even when an account is sold out."""
    for banks in installed(REFUSAL_BANKS):
        loads = [banks, replace(banks, form="sold_out")]
        yield _step(plan, "refusals", "refusals", _UNORDERED_TRIES, loads)


def plain_handlers(plan: Plan) -> Iterator[Step]:
    for banks in installed(PLAIN_BANKS):
        loads = [replace(banks, form="hot"), replace(banks, form="saga", clients=1)]
        yield _step(plan, "plain", "plain_handlers", RELEASE_0_8, loads)


def _rounds(plan: Plan) -> int:
    return 5 * (plan.rounds - 1) + 1


def _step(
    plan: Plan, case: str, field: str, release: Release, loads: Sequence[TransferLoad]
) -> Step:
    """Return the step that adds these loads to a field of the results."""
    # A JVM needs longer to warm up.
    warm_up_seconds = plan.warm_up_seconds * (6 if loads[0].handler == "spring" else 1)

    def run(processes: Processes, results: BenchmarkResults) -> str:
        with contextlib.ExitStack() as stack:
            tree = Path(stack.enter_context(temporary_folder()))
            extract_release(tree, release=release)
            released = System(processes, stack, tree=tree, python_clients=True)
            current = System(processes, stack, python_clients=True)
            for load in loads:
                for system in (released, current):
                    system.prepare(load, warm_up_seconds)
                    system.turn(load, plan.warm_up_seconds)
                turn = partial(System.turn, load=load, seconds=plan.seconds / 2)
                rounds = by_round(in_turns((released, current), turn, _rounds(plan)))
                getattr(results, field).append(compare(rounds))
                each_round = (BenchmarkResults(**{field: [compare([each])]}) for each in rounds)
                record_rounds(results, case, each_round)
        return f"{len(loads)} loads, all audited"

    seconds = _PREPARATION_SECONDS + len(loads) * _rounds(plan) * plan.seconds
    return Step(f"{case}, {HANDLERS[loads[0].handler]}", seconds, run)


def compare(rounds: Sequence[Sequence[Transfer]]) -> ComparedTransfer:
    """Return the medians of rounds, each with a turn of the baseline and of the working tree."""
    released_turns, current_turns = zip(*rounds, strict=True)
    ratio = median(current.rate / released.rate for released, current in rounds)
    return ComparedTransfer(median_turn(released_turns), median_turn(current_turns), ratio)
