"""Compares the working tree with the last release: CPU in turns, and exact counts."""

import contextlib
import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from trypact._participant.calls.databases import ID_AGE_MAX_S

from tests.bench.budgets import record_rounds
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, Comparison, TransferLoad
from tests.bench.transfer.loads import RELEASE_LOADS, USUAL, describe, installed, title
from tests.bench.transfer.system import System
from tests.support.language_services import run_tool
from tests.support.repository import ROOT
from tests.support.waiting import block_for
from tests.system.upgrade.last_release import environment_of, extract_release, last_version

COUNTED_TRANSFERS = 60
# Each of these follows a pause.
SPARSE_TRANSFERS = 5
# `python -m tests.bench`, without writing a gigabyte of WAL segments before each turn.
_BENCH = """
from tests.bench import __main__, processes
processes.WAL_SEGMENTS = 3
raise SystemExit(__main__.main())"""


def release(plan: Plan) -> Iterator[Step]:
    for load in installed(RELEASE_LOADS):
        # MySQL receives the same statements as MariaDB.
        if (single := replace(load, clients=1)).database != "mysql":
            yield _step(f"counts of {_name(single)}", 10.0, partial(counts, single))
        yield _step(f"CPU of {_name(load)}", 8.0 + 2.5 * plan.seconds, partial(_cpu, plan, load))
    sparse = replace(USUAL, clients=1)
    seconds = 10.0 + 2 * SPARSE_TRANSFERS * ID_AGE_MAX_S
    yield _step(f"counts of {_sparse_name(sparse)}", seconds, partial(sparse_counts, sparse))
    yield from order(plan)


def order(plan: Plan) -> Iterator[Step]:
    """The part of `release` that compares an order of the shop."""
    seconds = 2 * plan.rounds * (9.0 + plan.seconds)
    yield _step("CPU of an order", seconds, partial(_order, plan))


def counts(load: TransferLoad, processes: Processes, tree: Path) -> Iterator[Comparison]:
    """Count transfers one by one. Return the first decile, as timers and delays only add work."""
    seen = []
    for each in (tree, ROOT):
        with contextlib.ExitStack() as stack:
            system = System(processes, stack, tree=each, counted=True)
            system.prepare(load, 0.0)
            seen.append([system.count(load) for _ in range(COUNTED_TRANSFERS)])
            system.audit(load)
    for figure in seen[0][0]:
        released, now = (sorted(one[figure] for one in each)[len(each) // 10] for each in seen)
        yield Comparison(_name(load), figure, released, now, is_count=True)


def sparse_counts(load: TransferLoad, processes: Processes, tree: Path) -> Iterator[Comparison]:
    """Count the round trips of a transfer for which each bank has to read its fence id again.

    Most shops have less than one order per second, and a closed loop hides this cost.
    """
    figure, least = "banks' round trips", []
    for each in (tree, ROOT):
        with contextlib.ExitStack() as stack:
            system = System(processes, stack, tree=each, counted=True)
            system.prepare(load, 0.0)
            seen = []
            for _ in range(SPARSE_TRANSFERS):
                block_for(ID_AGE_MAX_S)
                seen.append(system.count(load)[figure])
            system.audit(load)
        least.append(min(seen))
    released, now = least
    yield Comparison(_sparse_name(load), figure, released, now, is_count=True)


def _cpu(plan: Plan, load: TransferLoad, processes: Processes, tree: Path) -> Iterator[Comparison]:
    def turn(system: System) -> float:
        return sum(system.turn(load, plan.seconds / 4).cpu_ms.values())

    with contextlib.ExitStack() as stack:
        systems = [System(processes, stack, tree=each) for each in (tree, ROOT)]
        for system in systems:
            system.prepare(load, plan.warm_up_seconds)
        turns = in_turns(systems, turn, 2 * plan.rounds - 1)
    yield from _cpu_rounds(_name(load), turns)


def _order(plan: Plan, processes: Processes, tree: Path) -> Iterator[Comparison]:
    """Run the case `shop` of each tree, because the shop has no stable interface."""

    def turn(each: Path) -> float:
        command = [sys.executable, "-c", _BENCH, "--cases=shop", "--journals=postgresql"]
        command += [f"--seconds={plan.seconds}", f"--out={tree}/order.md"]
        path = f"{each}/participants:{environment_of(each)['PYTHONPATH']}"
        run_tool(command, each, {"PYTHONPATH": path})
        (load,) = json.loads((tree / "order.json").read_text())["loads"]
        return float(sum(load["cpu_ms"].values()) / 1000)

    turns = in_turns((tree, ROOT), turn, plan.rounds)
    yield from _cpu_rounds("order of the shop, 64 buyers", turns)


def _cpu_rounds(name: str, turns: list[list[float]]) -> list[Comparison]:
    return [Comparison(name, "CPU in ms", released, now) for released, now in by_round(turns)]


def _name(load: TransferLoad) -> str:
    return f"{title(load)}, {describe(load)}"


def _sparse_name(load: TransferLoad) -> str:
    return f"{_name(load)}, after a pause of {ID_AGE_MAX_S:g} s"


def _step(
    name: str,
    seconds: float,
    compare: Callable[[Processes, Path], Iterator[Comparison]],
) -> Step:
    """Return a step for `compare`, which yields either several counts or a figure of each round."""

    def run(processes: Processes, results: BenchmarkResults) -> str:
        with temporary_folder() as folder:
            extract_release(Path(folder))
            found = list(compare(processes, Path(folder)))
        results.last_release = last_version()
        if not found[0].is_count:
            rounds = (
                BenchmarkResults(comparisons=[one], last_release=last_version()) for one in found
            )
            record_rounds(results, "release", rounds)
            found = [median_turn(found, "ratio")]
        results.comparisons += found
        return ", ".join(f"{one.released:.5g} -> {one.now:.5g}" for one in found)

    return Step(name, seconds, run)
