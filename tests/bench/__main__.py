"""Measure throughput, latency and recovery on this machine: `make bench`.

Each case uses the real client, a coordinator process and a durable journal. Compare figures
within one run only: they vary by machine and by day.
"""

import argparse
import dataclasses
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec.structs import replace
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table as PrintedTable

from tests.bench import plots, report
from tests.bench import results as results_file
from tests.bench.basket.case import basket
from tests.bench.budgets import budgets
from tests.bench.burst import burst
from tests.bench.checkout.case import checkout, one_process
from tests.bench.coordinators import coordinators
from tests.bench.events import events
from tests.bench.features.case import features
from tests.bench.host_info import describe_host
from tests.bench.overload import overload
from tests.bench.page import render
from tests.bench.participant_isolation import isolation
from tests.bench.peers.case import peers
from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes
from tests.bench.rates import rates
from tests.bench.recovery import recovery
from tests.bench.release import order, release
from tests.bench.results import BenchmarkResults, Table
from tests.bench.shop import shop
from tests.bench.soak import soak
from tests.bench.tcc import tcc
from tests.bench.transfer.blocks import blocks
from tests.bench.transfer.case import transfer
from tests.bench.transfer.handlers import handlers
from tests.bench.transfer.libraries import libraries
from tests.bench.transfer.refusals import plain_handlers, refusals
from tests.bench.transfer.typescript import typescript
from tests.support.repository import ROOT

CASES: dict[str, Callable[[Plan], Iterator[Step]]] = {
    "transfer": transfer,
    "handlers": handlers,
    "basket": basket,
    "checkout": checkout,
    "one_process": one_process,
    "libraries": libraries,
    "typescript": typescript,
    "refusals": refusals,
    "plain": plain_handlers,
    "blocks": blocks,
    "release": release,
    "rates": rates,
    "tcc": tcc,
    "coordinators": coordinators,
    "burst": burst,
    "events": events,
    "features": features,
    "overload": overload,
    "isolation": isolation,
    "recovery": recovery,
    "peers": peers,
    "shop": shop,
    "order": order,
    "soak": soak,
}
# The cases of the published page -> their fields of the results.
PUBLISHED = {
    "peers": ["sagas"],
    "transfer": ["transfers"],
    "handlers": ["ratios"],
    "basket": ["baskets"],
    "checkout": ["checkouts"],
    "one_process": ["one_process_checkouts"],
    "libraries": ["libraries", "library_comparisons"],
    "typescript": ["typescript"],
    "refusals": ["refusals"],
    "plain": ["plain_handlers"],
    "blocks": ["blocks", "block_ratios"],
    "release": ["comparisons", "last_release"],
    "rates": ["rates"],
    "tcc": ["loads"],
    "coordinators": ["coordinators"],
    "burst": ["bursts"],
    "events": ["backlogs"],
    "features": ["features", "bulk_gain"],
    "overload": ["overloads"],
    "isolation": ["isolation"],
    "recovery": ["recoveries"],
}
# The peers are installed only on request.
DEFAULT_CASES = tuple(case for case in PUBLISHED if case not in ("peers", "one_process"))
PEER_CASES = ("peers", "checkout", "one_process")
BUSY_NOTE = " **Other processes were running, so rates are low and vary between loads.**"
PAGE = ROOT / "docs/benchmarks/latest.md"
DEFAULT_PLAN = Plan()
QUICK_PLAN = Plan(
    clients=(1, 64),
    warm_up_seconds=0.5,
    seconds=1.0,
    rounds=1,
    soak_seconds=3.0,
    in_flight=(100,),
    journal_rows=2_000,
)
QUICK_CASES = ("tcc", "features", "recovery", "soak")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a few cases within five minutes")
    parser.add_argument(
        "--peers", action="store_true",
        help="install DBOS and Restate, and compare a saga and the checkout with them",
    )  # fmt: skip
    parser.add_argument("--cases", type=_words, help=f"any of {','.join(CASES)}")
    parser.add_argument(
        "--clients", type=_numbers, help="concurrent clients, one load for each number"
    )
    parser.add_argument("--journals", type=_words, help=f"any of {','.join(DEFAULT_PLAN.journals)}")
    parser.add_argument("--seconds", type=float, help="measured time of each load")
    parser.add_argument("--rounds", type=int, help="turns of each cell of a table")
    parser.add_argument("--soak-seconds", type=float, help="measured time of the soak test")
    parser.add_argument("--overload-seconds", type=float, help="time at three times the capacity")
    parser.add_argument(
        "--in-flight", type=_numbers, help="open transactions at the crash, for recovery"
    )
    parser.add_argument("--backlogs", type=_numbers, help="events that wait for the relay")
    parser.add_argument("--journal-rows", type=int, help="usual size of the journal, for features")
    parser.add_argument(
        "--out", type=Path, help="page to write, with the figures and plots in the same folder; "
        f"default if the loads are unchanged: {PAGE.relative_to(ROOT)}"
    )  # fmt: skip
    parser.add_argument(
        "--draw",
        action="store_true",
        help="write the page again from its figures, without measuring",
    )
    return parser.parse_args()


def plan_for(options: argparse.Namespace) -> Plan:
    fields = [field.name for field in dataclasses.fields(Plan)]
    given = {name: value for name in fields if (value := getattr(options, name, None)) is not None}
    return dataclasses.replace(QUICK_PLAN if options.quick else DEFAULT_PLAN, **given)


def run(cases: tuple[str, ...], plan: Plan, console: Console) -> BenchmarkResults:
    """Run the cases in order. A failed step is reported, and the next one runs.

    The case of a failed step is missing from `runs`, so that the page keeps its earlier figures.
    """
    steps = [(case, step) for case in cases for step in CASES[case](plan)]
    machine = describe_host()
    conditions = f"{time.strftime('%Y-%m-%d', time.gmtime())}, {machine.describe()}."
    conditions += BUSY_NOTE if machine.load > machine.cores / 2 else ""
    console.print(conditions, style="dim")
    results = BenchmarkResults(dict.fromkeys(cases, conditions))
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
    )
    with Processes() as processes, Progress(*columns, console=console) as progress:
        bar = progress.add_task("starting", total=sum(step.seconds for _, step in steps))
        for case, step in steps:
            progress.update(bar, description=step.name)
            try:
                progress.print(f"{step.name}: {step.run(processes, results)}")
            except Exception as error:
                console.print_exception()
                results.failed.append(f"{step.name}: {type(error).__name__}")
                results.runs.pop(case, None)
            progress.advance(bar, step.seconds)
    return results


def with_other_cases(results: BenchmarkResults, page: Path) -> BenchmarkResults:
    """Return the saved results of a page, with the cases of a new run."""
    saved = page.with_suffix(".json")
    earlier = results_file.load(saved) if saved.exists() else results
    fields = {field: getattr(results, field) for case in results.runs for field in PUBLISHED[case]}
    rounds = earlier.rounds | {case: results.rounds.get(case, {}) for case in results.runs}
    return replace(earlier, runs=earlier.runs | results.runs, rounds=rounds, **fields)


def write(results: BenchmarkResults, page: Path) -> None:
    page.parent.mkdir(parents=True, exist_ok=True)
    results_file.save(results, page.with_suffix(".json"))
    # The results are loaded again, so that the page shows the saved figures, which are rounded.
    results = results_file.load(page.with_suffix(".json"))
    plots.draw(results, page.parent)
    page.write_text(render(results))


def rich_table(table: Table) -> PrintedTable:
    shown = PrintedTable(title=table.title, title_justify="left")
    for column, right in zip(table.columns, table.numeric_columns, strict=True):
        shown.add_column(column, justify="right" if right else "left")
    for row in table.rows:
        shown.add_row(*row)
    return shown


def main() -> int:
    options = parse_arguments()
    console = Console(stderr=True)
    if options.draw:
        page = options.out or PAGE
        write(results_file.load(page.with_suffix(".json")), page)
        return 0
    usual_cases = QUICK_CASES if options.quick else DEFAULT_CASES
    cases = options.cases or (PEER_CASES if options.peers else usual_cases)
    plan = plan_for(options)
    results = run(cases, plan, console)
    terminal = Console(width=None if sys.stdout.isatty() else 160)
    for table in report.tables(results):
        terminal.print(rich_table(table))
    has_usual_loads = dataclasses.replace(plan, peers=False) == DEFAULT_PLAN
    if options.out:
        write(results, options.out)
    elif has_usual_loads and PUBLISHED.keys() >= set(cases) and results.runs:
        write(with_other_cases(results, PAGE), PAGE)
        console.print(f"{', '.join(results.runs)}: written to {PAGE}", style="dim")
    crept = [one for one in budgets(results) if one.is_count and one.is_unexplained]
    for one in crept:
        console.print(f"over budget: {one.name}", style="red")
    return 1 if results.failed or crept else 0


def _words(text: str) -> tuple[str, ...]:
    return tuple(text.split(","))


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(int(word) for word in text.split(","))


if __name__ == "__main__":
    sys.exit(main())
