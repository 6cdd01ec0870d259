"""Times each feature through each interface, at a usual size and at ten times that size."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import NamedTuple

from trypact._shared.protocol.limits import BRANCHES_MAX
from trypact_coordinator.core.events import Answered, Ok, Refused
from trypact_coordinator.core.step import step
from trypact_coordinator.core.transaction import BranchSpec, Kind, State
from trypact_coordinator.core.transaction import Operation as CallOperation
from trypact_coordinator.journal_conformance.sample_transactions import POLICY, T0, created

from tests.bench import events
from tests.bench.baselines import RELEASE_0_8
from tests.bench.budgets import record_rounds
from tests.bench.features import embedded, names, operations, transactions
from tests.bench.features.initiators import Initiator, initiator
from tests.bench.features.site import Site
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, temporary_folder
from tests.bench.results import BenchmarkResults, Cost, Scaling
from tests.support.repository import ROOT
from tests.support.servers.programs import find
from tests.system.upgrade.last_release import extract_release

FACTOR = 10
_BOTH = ("Python SDK", "HTTP API")


class Feature(NamedTuple):
    """A load of transactions. Its size is the number of its items."""

    name: str
    item: str
    size: int
    load: Callable[[Site, Initiator, int], Awaitable[None]]
    services: Sequence[str] = ("shop",)
    interfaces: Sequence[str] = _BOTH
    # What the size counts, if that differs from the item.
    unit: str = ""
    # The coordinator's options.
    options: Sequence[str] = ()


FEATURES = (
    Feature("one-shot TCC", "branch", 25, transactions.one_shot),
    Feature("chain of saga steps", "step", 25, transactions.saga_chain),
    Feature("cancelled chain", "step", 25, transactions.cancelled_chain),
    Feature(names.BLOCK, "branch", 20, transactions.block_with_payloads),
    Feature("interactive, results of 5 kB", "branch", 20, transactions.block_with_results),
    Feature("large payload", "kB", 24, transactions.large_payload),
    Feature("topic", "delivery", 10, transactions.topic, ["readers"], unit="subscribers"),
    Feature("delayed messages", "message", 200, transactions.delayed_messages),
    Feature("payment step", "unpaid order", 50, transactions.payments, ["shop", "payments"]),
    Feature("refund", "refund", 50, transactions.refunds, ["shop", "payments"]),
    Feature("rate limit", "queued call", 100, transactions.rate_limit, ["payments"]),
    Feature(
        "check after a restart, changed rows",
        "fence row",
        100,
        transactions.check_of_changed_rows,
        ["payments"],
        interfaces=["Python SDK"],
    ),
    Feature(
        "check after a restart, old rows",
        "1,000 fence rows",
        20,
        transactions.check_of_old_rows,
        interfaces=["Python SDK"],
        unit="thousand rows",
    ),
    Feature(names.TENANTS, "saga", 20, transactions.tenants, ["tenants"], unit="tenants"),
    Feature(
        names.BULK,
        "transaction",
        300,
        transactions.bulk_retry,
        interfaces=["command line"],
        # The command must find all transactions still stuck. Any other load would hang for this
        # long if a busy machine made one of its branches stuck.
        options=["--stuck-retry-interval", "1h"],
    ),
)


class Operation(NamedTuple):
    """A read of a large journal. `run` receives the journal's size in thousands of transactions."""

    name: str
    interface: str
    item: str
    run: Callable[[Site, float], None]


def _search(name: str, filter_: str, **expected: int) -> Operation:
    return Operation(
        name, "admin API", "page", lambda site, _: operations.search(site, filter_, **expected)
    )


def _console(name: str, path: str, counts: bool = False) -> Operation:
    def run(site: Site, thousands: float) -> None:
        operations.page(site, site.console_url + path, thousands if counts else 1)

    return Operation(name, "console", _THOUSAND if counts else "page", run)


def _command(words: str, reads_all: bool = False) -> Operation:
    def run(site: Site, thousands: float) -> None:
        operations.command(site, words, thousands if reads_all else 1)

    return Operation(f"`{words}`", "command line", _THOUSAND if reads_all else "command", run)


_THOUSAND = "1,000 transactions"
SEARCHES = (
    _search(names.FREQUENT_LABEL, "label.shop=1"),
    _search(names.OLD_LABEL, "label.old=yes"),
    _search("search for a unique label", "label.order=77", found=1),
    _search(names.ORDER_NUMBER, "text=77", found=1),
)
OPERATIONS = (
    *SEARCHES,
    Operation(names.METRICS, "HTTP API", _THOUSAND, operations.metrics),
    _console("overview", "/"),
    _console("list of transactions", "/transactions"),
    _console("list of coordinators", "/coordinators", counts=True),
    _command("tx list"),
    _command("tx causes", reads_all=True),
    _command("tx stuck", reads_all=True),
)
# These operations are long enough to be measured in one turn. The last one empties the journal.
MAINTENANCE = (
    _command("journal verify", reads_all=True),
    Operation("`journal prune`", "command line", _THOUSAND, operations.prune),
)
# These reads are measured while calls wait for a rate limit. Their item does not grow with the
# queue.
QUEUE_READS = (
    _command("participant list"),
    _console("list of participants", "/participants"),
    Operation("metrics", "HTTP API", "page", lambda site, _: operations.metrics(site, 1)),
)


def features(plan: Plan) -> Iterator[Step]:
    for feature in FEATURES:
        seconds = 8 + 4 * plan.rounds * len(feature.interfaces)
        yield Step(feature.name, seconds, partial(_transactions, plan, feature))
    # A single round cannot compare two rates.
    if plan.rounds > 1:
        yield Step("bulk retry of 0.8.0", 40 * plan.rounds, partial(_bulk_rate, plan))
    yield Step("queue of a rate limit", 20 + 8 * plan.rounds, partial(_queue, plan))
    for framework, workers in embedded.SETUPS:
        name = f"embedded coordinator, {workers} worker{'s' * (workers > 1)}"
        run = partial(_embedded, plan, name, framework, workers)
        yield Step(f"{name}, {framework}", 10 + 10 * plan.rounds, run)
    yield Step(names.CORE, 1, partial(_core, plan))
    yield Step("events", 15 * plan.rounds, partial(_events, plan))
    seconds = 20 + plan.journal_rows / 300
    yield Step("journal on PostgreSQL", seconds, partial(_journal, plan, "postgresql"))
    if find("mysql"):
        yield Step("journal on MySQL", seconds, partial(_journal, plan, "mysql"))


def _record(
    results: BenchmarkResults, row: tuple[str, str, str, str, int], turns: Sequence[Sequence[Cost]]
) -> str:
    """Add the turns at both sizes, after the feature, its interface, item, unit and size."""

    def scaling(rounds: Sequence[Sequence[Cost]]) -> Scaling:
        usual, large = (median_turn(each, "cpu_ms") for each in zip(*rounds, strict=True))
        ratio = median(large.cpu_ms / usual.cpu_ms for usual, large in rounds)
        return Scaling(*row, usual, large, ratio)

    rounds = by_round(turns)
    results.features.append(found := scaling(rounds))
    record_rounds(results, "features", (BenchmarkResults(features=[scaling([r])]) for r in rounds))
    return f"{found.usual.cpu_ms:.3g} → {found.large.cpu_ms:.3g} ms"


def _turn(feature: Feature, interface: str, site: Site, size: int) -> Cost:
    async def run() -> None:
        async with initiator(site, interface) as client:
            await feature.load(site, client, size)

    asyncio.run(run())
    return site.costs[-1]


def _start(feature: Feature, site: Site, size: int) -> Site:
    """Start the participants of a load, and open their connections."""
    for name in feature.services:
        site.start_service(name, size)
    _turn(feature, feature.interfaces[0], site, size if feature.unit else feature.size)
    return site


def _transactions(
    plan: Plan, feature: Feature, processes: Processes, results: BenchmarkResults
) -> str:
    summaries = []
    with contextlib.ExitStack() as stack:
        sizes = (feature.size, FACTOR * feature.size)
        # Each size needs its own services only if the size counts subscribers or tenants.
        sites = [
            _start(feature, Site(processes, stack, options=feature.options), size)
            for size in sizes[: 1 + bool(feature.unit)]
        ]
        cells = list(zip(cycle(sites), sizes))
        for interface in feature.interfaces:
            turn = partial(_turn, feature, interface)
            turns = in_turns(cells, lambda cell, turn=turn: turn(*cell), plan.rounds)
            row = (feature.name, interface, feature.item, feature.unit, feature.size)
            summaries.append(_record(results, row, turns))
    return ", ".join(summaries)


def _bulk_rate(plan: Plan, processes: Processes, results: BenchmarkResults) -> str:
    (feature,) = (each for each in FEATURES if each.name == names.BULK)
    size = FACTOR * feature.size
    with contextlib.ExitStack() as stack:
        tree = Path(stack.enter_context(temporary_folder()))
        extract_release(tree, release=RELEASE_0_8)
        sites = [
            Site(processes, stack, tree=each, options=feature.options) for each in (tree, ROOT)
        ]
        turn = partial(_turn, feature, feature.interfaces[0], size=size)
        turns = in_turns([_start(feature, each, size) for each in sites], turn, plan.rounds)
    gains = [now.rate / released.rate for released, now in by_round(turns)]
    results.bulk_gain = median(gains)
    each_round = (BenchmarkResults(bulk_gain=gain) for gain in gains)
    record_rounds(results, "features", each_round)
    return f"{median(gains):.2f} times its rate"


def _queue(plan: Plan, processes: Processes, results: BenchmarkResults) -> str:
    async def fill(site: Site, size: int) -> None:
        site.start_service("payments")
        site.set_rate("payments", 0)
        async with initiator(site, "Python SDK") as client:
            await transactions.queue_calls(client, size)

    with contextlib.ExitStack() as stack:
        size, sites = 500, [Site(processes, stack) for _ in range(2)]
        for site, calls in zip(sites, (size, FACTOR * size), strict=True):
            asyncio.run(fill(site, calls))
        summaries = []
        for read in QUEUE_READS:
            turns = _read_turns(read, [(site, 0) for site in sites], plan.rounds)
            row = (f"{read.name}, during a pause", read.interface, read.item, "queued calls", size)
            summaries.append(_record(results, row, turns))
    return ", ".join(summaries)


def _embedded(
    plan: Plan,
    name: str,
    framework: str,
    workers: int,
    processes: Processes,
    results: BenchmarkResults,
) -> str:
    size = 30
    with contextlib.ExitStack() as stack:
        shop = embedded.Shop(processes, stack, framework, workers)
        turns = in_turns((size, FACTOR * size), shop.turn, plan.rounds)
    return _record(results, (name, framework, "order", "", size), turns)


def _core(plan: Plan, _: Processes, results: BenchmarkResults) -> str:
    usual = BRANCHES_MAX // FACTOR
    turns = in_turns((usual, FACTOR * usual), _cancel_in_core, 3 * plan.rounds)
    return _record(results, (names.CORE, "none", "step", "", usual), turns)


def _cancel_in_core(size: int) -> Cost:
    """Measure only the Cancels of a chain whose last step refuses."""
    ids = [f"s{number}" for number in range(size)]
    chain = [
        BranchSpec(each, Kind.SAGA, "a.b", after=tuple(ids[:n][-1:])) for n, each in enumerate(ids)
    ]
    tx = created("chain", branches=tuple(chain)).transaction
    for each in ids:
        answer = Refused("sold_out") if each == ids[-1] else Ok(b"")
        result = step(tx, Answered(each, CallOperation.TRY, 1, answer), T0, POLICY)
        tx = result.transaction
    began = time.process_time()
    while result.calls:
        (call,) = result.calls
        answered = Answered(call.branch_id, call.operation, 1, Ok(b""))
        result = step(result.transaction, answered, T0, POLICY)
    seconds = time.process_time() - began
    assert result.transaction.state is State.CANCELLED
    return Cost(seconds * 1000 / size, size / seconds)


def _events(plan: Plan, processes: Processes, results: BenchmarkResults) -> str:
    def turn(size: int) -> Cost:
        one = events.measure(processes, size, size // events.EVENTS_PER_KEY)
        return Cost(one.relay_ms + one.coordinator_ms + one.database_ms, one.rate)

    size = 500
    turns = in_turns((size, FACTOR * size), turn, plan.rounds)
    return _record(results, ("backlog of events", "SQL and relay", "event", "", size), turns)


def _read_turns(
    operation: Operation, cells: Sequence[tuple[Site, int]], rounds: int
) -> list[list[Cost]]:
    def turn(cell: tuple[Site, int]) -> Cost:
        site, size = cell
        operation.run(site, size / 1000)
        return site.costs[-1]

    # The first turn is dropped, because it opens connections and compiles templates.
    return [each[-rounds:] for each in in_turns(cells, turn, rounds + 1)]


def _journal(plan: Plan, server: str, processes: Processes, results: BenchmarkResults) -> str:
    is_usual = server == "postgresql"
    reads = [(each, plan.rounds) for each in (OPERATIONS if is_usual else SEARCHES)]
    with contextlib.ExitStack() as stack:
        sizes = (plan.journal_rows, FACTOR * plan.journal_rows)
        cells = [(Site(processes, stack, server), size) for size in sizes]
        for site, size in cells:
            asyncio.run(operations.fill_journal(site, size))
        for operation, rounds in reads + [(each, 0) for each in MAINTENANCE if is_usual]:
            turns = _read_turns(operation, cells, rounds)
            name = operation.name if is_usual else f"{operation.name}, on MySQL"
            row = (name, operation.interface, operation.item, "transactions", plan.journal_rows)
            _record(results, row, turns)
    return f"{sizes[0]:,} and {sizes[1]:,} transactions"
