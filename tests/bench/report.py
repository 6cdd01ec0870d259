"""Turns the results of a run into tables, for the terminal and for the page."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from tests.bench import coordinators
from tests.bench.budgets import Budget, budgets, release_budgets, scaling_budgets
from tests.bench.checkout import tables as checkout_tables
from tests.bench.participant_isolation import CLIENTS, RATE, SLOW_PARTICIPANTS
from tests.bench.peers.by_hand import dtm_and_seata
from tests.bench.peers.tables import dbos_and_restate
from tests.bench.results import PROCESSES, BenchmarkResults, Checkout, Soak, Table
from tests.bench.transfer import tables as transfer_tables
from tests.bench.transfer.loads import DATABASES

# Case -> the title and the description of its table.
LOAD_TABLES = {
    "tcc": ("One coordinator", ""),
    "shop": ("Shop", "An order in the sample shop. CPU is in microseconds per order."),
}


def tables(results: BenchmarkResults) -> Iterator[Table]:
    """Return all results of a run as tables."""
    yield from main_tables(results)
    yield from map(checkout_tables.costs, _checkouts(results))
    if results.transfers:
        yield transfer_tables.references(results.transfers)
    yield from _release_tables(results)
    yield from _budget_tables(results)


def main_tables(results: BenchmarkResults) -> Iterator[Table]:
    """Return the tables of the page: one for each case that has results."""
    yield from map(checkout_tables.rates, _checkouts(results))
    if results.sagas:
        yield dbos_and_restate(results.sagas)
        yield dtm_and_seata()
    if results.transfers:
        yield transfer_tables.costs(results.transfers)
    for case in dict.fromkeys(load.case for load in results.loads):
        yield _load_table(results, case)
    if results.coordinators:
        yield Table(coordinators.TITLE, coordinators.COLUMNS, results.coordinators)
    for found, table in (
        (results.ratios, transfer_tables.ratios),
        (results.baskets, _basket_table),
        (results.libraries, transfer_tables.libraries),
        (results.typescript, transfer_tables.typescript),
        (results.blocks, transfer_tables.interactive_blocks),
        (results.bursts, _burst_table),
        (results.backlogs, _backlog_table),
        (results.features, _feature_table),
        (results.overloads, _overload_table),
        (results.isolation, _isolation_table),
        (results.recoveries, _recovery_table),
    ):
        if found:
            yield table(results)
    yield from map(_soak_table, results.soaks)
    if results.failed:
        yield Table("Failed steps", ["step"], [[failure] for failure in results.failed])


def _checkouts(results: BenchmarkResults) -> Iterator[list[Checkout]]:
    return filter(None, (results.checkouts, results.one_process_checkouts))


def _release_tables(results: BenchmarkResults) -> Iterator[Table]:
    """Return the comparisons with earlier releases, which the page leaves out."""
    for found, table in (
        (results.library_comparisons, transfer_tables.library_comparisons),
        (results.refusals, transfer_tables.refusals),
        (results.plain_handlers, transfer_tables.plain_handlers),
        (results.rates, _rate_table),
        (results.comparisons, _release_table),
    ):
        if found:
            yield table(results)


def _budget_tables(results: BenchmarkResults) -> Iterator[Table]:
    """Return a table for each verdict, without the met budgets that another table shows."""
    shown = {one.name for one in (*release_budgets(results), *scaling_budgets(results))}
    found = [one for one in budgets(results) if one.verdict != "met" or one.name not in shown]
    for verdict in ("missed", "inconclusive", "met"):
        if same := [one for one in found if one.verdict == verdict]:
            yield budget_table(same)


def budget_table(found: Sequence[Budget]) -> Table:
    """Return the table of budgets that have the same verdict."""
    rows = [[one.name, one.target, one.measured, _range_of_rounds(one)] for one in found]
    columns = ["figure", "budget", "measured", "rounds"]
    return Table(f"Performance budgets: {found[0].verdict}", columns, rows)


def _range_of_rounds(budget: Budget) -> str:
    if not budget.rounds:
        return "a count" if budget.is_count else "none stored"
    if len(budget.rounds) == 1:
        return "only one"
    return " to ".join(map(budget.form.format, (min(budget.rounds), max(budget.rounds))))


def _rate_table(results: BenchmarkResults) -> Table:
    rows = [
        [one.load, f"{one.released:,.0f}", f"{one.now:,.0f}", f"{one.ratio:.2f} x"]
        for one in results.rates
    ]
    release = results.rates[0].release
    return Table("Transactions per second", ["load", release, "now", f"now / {release}"], rows)


def _release_table(results: BenchmarkResults) -> Table:
    cells: dict[str, dict[str, str]] = defaultdict(dict)
    for one in results.comparisons:
        values = (f"{value:,.{0 if one.is_count else 2}f}" for value in (one.released, one.now))
        cells[one.load][one.figure] = " → ".join(values)
    figures = list(dict.fromkeys(figure for row in cells.values() for figure in row))
    loads = sorted(cells, key=lambda load: len(cells[load]) > 1)
    rows = [[load, *(cells[load].get(figure, "-") for figure in figures)] for load in loads]
    return Table(f"One transaction in {results.last_release} → now", ["load", *figures], rows)


def _load_table(results: BenchmarkResults, case: str) -> Table:
    columns = ["journal", "clients", "tx/s", "p50 ms", "p99 ms", *PROCESSES]
    rows = [
        [
            load.system,
            str(load.clients),
            f"{load.rate:,.0f}",
            *(f"{ms:.1f}" for ms in (load.p50_ms, load.p99_ms)),
            *(f"{load.cpu_ms[name]:,.0f}" if name in load.cpu_ms else "-" for name in PROCESSES),
            "-" if load.commits is None else f"{load.commits:.2f}",
            "-" if load.journal_bytes is None else f"{load.journal_bytes:,.0f}",
        ]
        for load in results.loads
        if load.case == case
    ]
    title, description = LOAD_TABLES[case]
    return Table(title, [*columns, "commits/tx", "bytes/tx"], rows, description)


def _backlog_table(results: BenchmarkResults) -> Table:
    rows = [
        [
            f"{one.events:,}",
            f"{one.keys:,}",
            f"{one.rate:,.0f}",
            *(f"{ms:.2f}" for ms in (one.relay_ms, one.coordinator_ms, one.database_ms)),
        ]
        for one in results.backlogs
    ]
    columns = ["events", "keys", "per second", "relay", "coordinator", "database"]
    return Table("Events", columns, rows)


def _feature_table(results: BenchmarkResults) -> Table:
    rows = [
        [
            one.feature,
            one.interface,
            f"{one.size:,} → {10 * one.size:,} {one.unit}".rstrip(),
            one.item,
            " → ".join(f"{each.cpu_ms:,.2f}" for each in (one.usual, one.large)),
            f"{one.ratio:.2f} x",
        ]
        for one in results.features
    ]
    columns = ["feature", "interface", "size", "item", "CPU", "ratio"]
    return Table("Features and sizes", columns, rows)


def _basket_table(results: BenchmarkResults) -> Table:
    columns = ["handler", "database", "lines", "refused", "per second", "round trips", "CPU ms"]
    rows = [
        [
            one.load.handler,
            DATABASES[one.load.database],
            str(one.load.lines),
            f"{one.load.refused_percent} %",
            f"{one.rate:,.0f}",
            f"{one.round_trips:.2f}",
            f"{one.cpu_ms:.2f}",
        ]
        for one in results.baskets
    ]
    return Table("Basket", columns, rows)


def _burst_table(results: BenchmarkResults) -> Table:
    return Table(
        "Bursts",
        ["journal", "transactions", "tx/s"],
        [[one.journal, f"{one.size:,}", f"{one.rate:,.0f}"] for one in results.bursts],
    )


def _overload_table(results: BenchmarkResults) -> Table:
    return Table(
        "Overload",
        [
            "bottleneck",
            "load",
            "seconds",
            "offered/s",
            "capacity/s",
            "confirmed/s",
            "failed",
            "p50 ms",
            "p99 ms",
            "slowest rejection ms",
        ],
        [
            [
                one.subject,
                f"{one.times:g} x",
                f"{one.seconds:.0f}",
                *(f"{n:,.0f}" for n in (one.offered, one.capacity, one.rate, one.failed)),
                *(f"{ms:,.0f}" for ms in (one.p50_ms, one.p99_ms, one.rejection_ms)),
            ]
            for one in results.overloads
        ],
        "![confirmed against offered load](overload.svg)",
    )


def _isolation_table(results: BenchmarkResults) -> Table:
    return Table(
        "Participant isolation",
        ["other participants", "p50 ms", "p99 ms", f"tx/s of {CLIENTS} clients"],
        [
            [one.others, f"{one.p50_ms:.1f}", f"{one.p99_ms:.1f}", f"{one.rate:,.0f}"]
            for one in results.isolation
        ],
        f"Each of the two gets {RATE:.0f} transactions per second, and the slow one responds after "
        f"{SLOW_PARTICIPANTS['slow']} s. The latency is that of "
        f"{results.isolation[0].arrivals:,.0f} arrivals per second, a third of the capacity.",
    )


def _recovery_table(results: BenchmarkResults) -> Table:
    return Table(
        "Recovery",
        [
            "journal",
            "open transactions",
            "serving after s",
            "all closed after s",
            "recovered/s",
            "capacity",
            "MiB idle",
            "MiB at crash",
            "MiB recovered",
        ],
        [
            [
                one.journal,
                f"{one.in_flight:,}",
                f"{one.serving_s:.2f}",
                f"{one.closed_s:.2f}",
                f"{one.rate:,.0f}",
                f"{one.capacity:,.0f}",
                f"{one.idle_mib:.0f}",
                f"{one.in_flight_mib:.0f}",
                f"{one.recovered_mib:.0f}",
            ]
            for one in results.recoveries
        ],
    )


def _soak_table(soak: Soak) -> Table:
    tenth = max(1, len(soak.samples) // 10)
    rows = []
    for name, moments in (("first", soak.samples[:tenth]), ("last", soak.samples[-tenth:])):
        rates = [moment.rate for moment in moments]
        rows.append(
            [
                name,
                f"{sum(rates) / len(rates):,.0f}",
                f"{max(moment.p50_ms for moment in moments):.1f}",
                f"{max(moment.p99_ms for moment in moments):.1f}",
                f"{moments[-1].coordinator_mib:.0f}",
            ]
        )
    description = (
        f"{soak.clients} clients on {soak.journal} for {soak.seconds:.0f} s. The table compares "
        "the first and the last tenth; latencies are those of the slowest second."
    )
    columns = ["tenth", "tx/s", "p50 ms", "p99 ms", "coordinator MiB"]
    return Table("Soak test", columns, rows, description)
