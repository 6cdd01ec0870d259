"""Compares plain handlers with those of 0.7.0, which sends all Tries at once even when sold out."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, ComparedTransfer, Transfer, TransferLoad
from tests.bench.transfer.loads import REFUSAL_BANKS, installed, title
from tests.bench.transfer.system import System
from tests.system.upgrade.last_release import RELEASE_0_7, extract_release

_FORMS = ("", "sold_out")
# For the compiler and the processes.
_PREPARATION_SECONDS = 20.0


def refusals(plan: Plan) -> Iterator[Step]:
    for banks in installed(REFUSAL_BANKS):
        seconds = _PREPARATION_SECONDS + len(_FORMS) * _rounds(plan) * plan.seconds
        yield Step(f"refusals, {title(banks)}", seconds, partial(_run, plan, banks))


def _rounds(plan: Plan) -> int:
    return 5 * (plan.rounds - 1) + 1


def _run(plan: Plan, banks: TransferLoad, processes: Processes, results: BenchmarkResults) -> str:
    with contextlib.ExitStack() as stack:
        tree = Path(stack.enter_context(temporary_folder()))
        extract_release(tree, release=RELEASE_0_7)
        released = System(processes, stack, tree=tree, python_clients=True)
        current = System(processes, stack, python_clients=True)
        for load in (replace(banks, form=form) for form in _FORMS):
            for system in (released, current):
                system.prepare(load, plan.warm_up_seconds)
                system.turn(load, plan.warm_up_seconds)
            turn = partial(System.turn, load=load, seconds=plan.seconds / 2)
            rounds = by_round(in_turns((released, current), turn, _rounds(plan)))
            results.refusals.append(compare(rounds))
            each_round = (BenchmarkResults(refusals=[compare([each])]) for each in rounds)
            record_rounds(results, "refusals", each_round)
    return f"{len(_FORMS)} loads, all audited"


def compare(rounds: Sequence[Sequence[Transfer]]) -> ComparedTransfer:
    """Return the medians of rounds, each with a turn of the baseline and of the working tree."""
    released_turns, current_turns = zip(*rounds, strict=True)
    ratio = median(current.rate / released.rate for released, current in rounds)
    return ComparedTransfer(median_turn(released_turns), median_turn(current_turns), ratio)
