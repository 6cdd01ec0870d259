"""Compares the rates of the checkout and of each kind of transfer with the last release."""

import contextlib
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from tests.bench.budgets import record_rounds
from tests.bench.checkout import loads as checkout_loads
from tests.bench.checkout.case import Shops
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, CheckoutLoad, ComparedRate
from tests.bench.transfer.loads import USUAL, describe, installed, title
from tests.bench.transfer.system import System
from tests.support.repository import ROOT
from tests.system.upgrade.last_release import extract_release, last_version

CHECKOUTS = [CheckoutLoad("trypact", "def", clients, False) for clients in (64, 1)]
TRANSFERS = [
    replace(USUAL, handler="plain"),
    replace(USUAL, handler="plain", form="saga", clients=1),
    *(replace(USUAL, handler=name) for name in ("counter", "statement", "session", "django", "go")),
    replace(USUAL, handler="plain", database="mariadb"),
]
# For the processes of a load in both versions.
_PREPARATION_SECONDS = 15.0


def rates(plan: Plan) -> Iterator[Step]:
    checkouts = {f"checkout, {checkout_loads.describe(load)}": load for load in CHECKOUTS}
    yield _step(plan, "checkout", Shops, checkouts)
    transfers = {f"{title(load)}, {describe(load)}": load for load in installed(TRANSFERS)}
    yield _step(plan, "transfer", System, transfers)


def _step(plan: Plan, subject: str, deploy: Any, loads: Mapping[str, Any]) -> Step:
    """Return the step for some named loads, which share one deployment of each version."""
    rounds, seconds = 4 * plan.rounds - 1, plan.seconds / 3

    def run(processes: Processes, results: BenchmarkResults) -> str:
        release = last_version()
        with contextlib.ExitStack() as stack:
            tree = Path(stack.enter_context(temporary_folder()))
            extract_release(tree)
            systems = [deploy(processes, stack, tree=each) for each in (tree, ROOT)]
            for name, load in loads.items():
                for system in systems:
                    system.prepare(load, plan.warm_up_seconds)
                    system.turn(load, plan.warm_up_seconds / 2)
                turns = in_turns(systems, partial(deploy.turn, load=load, seconds=seconds), rounds)
                found = [ComparedRate(name, release, a.rate, b.rate) for a, b in by_round(turns)]
                record_rounds(results, "rates", (BenchmarkResults(rates=[one]) for one in found))
                results.rates.append(median_turn(found, "ratio"))
        return f"{len(loads)} loads, all audited"

    each_seconds = _PREPARATION_SECONDS + 2 * rounds * seconds
    return Step(f"rates of the {subject}", len(loads) * each_seconds, run)
