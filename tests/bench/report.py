"""Writes the benchmark page and its tables from the results of a run."""

from collections.abc import Iterator, Sequence

from tests.bench.budgets import at_most, budgets
from tests.bench.participant_isolation import ARRIVALS, CLIENTS, RATE, SLOW_PARTICIPANTS
from tests.bench.results import PROCESSES, BenchmarkResults, Load, Soak, Table
from tests.bench.slowdown import OTHER_RATE, OWN_RATE
from tests.bench.transfer import tables as transfer_tables

COLUMNS = [
    "system",
    "clients",
    "tx/s",
    "p50 ms",
    "p99 ms",
    "p99.9 ms",
    *PROCESSES,
    "commits/tx",
    "records/tx",
    "bytes/tx",
]
DESCRIPTIONS = {
    "tcc": "TCC of 4 branches at 4 no-op participants (one process, no database), all confirmed.",
    "saga": "Saga of 4 sequential steps, all successful.",
    "rollback": "TCC of 4 branches. The third one refuses, so the others are cancelled.",
    "interactive": "TCC of 4 branches in the interactive form: each Try is a separate request.",
    "shop": (
        "An order in the sample application: three tcc branches, a message and a notice, and its "
        "parcel in dispatch and warehouse. The order is submitted without a cart, and the balance "
        "pays it. Each participant has a database of the same type as the journal. *participant* "
        "is the CPU of all their processes."
    ),
}
PAGE = """\
# Benchmark

Written by `make bench` on {date}. {machine}.
{note}
The client, one coordinator process, the participants and the database run on this machine. Unless
stated otherwise, the load is a closed loop: each client waits until its transaction is settled
before it starts the next one. Journals are durable: SQLite with `synchronous=FULL`, PostgreSQL with
`fsync` on. In the tables of loads, CPU is in milliseconds per 1,000 transactions. *client* is the
sum of all clients. SQLite runs inside the coordinator process. *bytes* is the size of PostgreSQL's
WAL or of the writes to SQLite's files.

Figures vary by machine and by day. Compare only within one table.

{tables}

## Plots

{plots}
"""


def tables(results: BenchmarkResults) -> Iterator[Table]:
    """Return all results of a run as tables."""
    if results.transfers:
        yield transfer_tables.main_rates(results.transfers, results.transfers_run)
        yield transfer_tables.rates(results.transfers)
        yield transfer_tables.costs(results.transfers)
    if results.comparisons:
        yield _release_table(results)
    if checked := budgets(results):
        rows = [[one.name, one.budget, one.measured, one.verdict] for one in checked]
        description = "On PostgreSQL unless stated otherwise."
        yield Table("Budgets", description, ["figure", "budget", "measured", ""], rows)
    for case in dict.fromkeys(load.case for load in results.loads):
        loads = [load for load in results.loads if load.case == case]
        yield Table(
            f"Load: {case}",
            DESCRIPTIONS.get(case, ""),
            COLUMNS,
            [_load_row(load) for load in loads],
        )
    if results.bursts:
        yield _burst_table(results)
    if results.overloads:
        yield _overload_table(results)
    if results.isolation:
        yield _isolation_table(results)
    if results.slowdowns:
        yield _slowdown_table(results)
    if results.recoveries:
        yield _recovery_table(results)
    for soak in results.soaks:
        yield _soak_table(soak)
    yield from results.tables
    if results.failed:
        rows = [[failure] for failure in results.failed]
        yield Table("Failed steps", "These steps have no results.", ["step"], rows)


def page(results: BenchmarkResults, plots: Sequence[str]) -> str:
    """Return the page; `plots` are file names in the same folder."""
    sections = [
        f"## {table.title}\n\n{table.description}\n\n{table.markdown}" for table in tables(results)
    ]
    return PAGE.format(
        date=results.date,
        machine=results.machine,
        note=f"\n**{results.note}**\n" if results.note else "",
        plots="\n\n".join(f"![{name.removesuffix('.svg')}]({name})" for name in plots),
        tables="\n\n".join(sections),
    )


def _release_table(results: BenchmarkResults) -> Table:
    rows = []
    for one in sorted(results.comparisons, key=lambda one: one.is_count):
        ratio = at_most(one.figure, one.now / one.released, one.ratio_max, "{:.2f}")
        values = (f"{value:,.{0 if one.is_count else 2}f}" for value in (one.released, one.now))
        rows.append([one.load, one.figure, *values, ratio.measured, ratio.budget, ratio.verdict])
    about = (
        "The cost of one transaction [beside that in the last "
        f"release](../how-to/benchmark.md#last-release). Measured on {results.comparisons_run}"
    )
    columns = ["load", "figure", "last release", "now", "ratio", "budget", ""]
    return Table("Last release", about, columns, rows)


def _load_row(load: Load) -> list[str]:
    return [
        load.system,
        str(load.clients),
        f"{load.rate:,.0f}",
        f"{load.p50_ms:.1f}",
        f"{load.p99_ms:.1f}",
        f"{load.p999_ms:.1f}",
        *(f"{load.cpu_ms[name]:,.0f}" if name in load.cpu_ms else "-" for name in PROCESSES),
        "-" if load.commits is None else f"{load.commits:.2f}",
        "-" if load.records is None else f"{load.records:.2f}",
        "-" if load.journal_bytes is None else f"{load.journal_bytes:,.0f}",
    ]


def _burst_table(results: BenchmarkResults) -> Table:
    return Table(
        "Bursts",
        "The SDK's client starts all transactions at once, and repeats those that are rejected. "
        "The rate is the size of the burst divided by the time until all are settled.",
        ["journal", "transactions", "tx/s"],
        [[one.journal, f"{one.size:,}", f"{one.rate:,.0f}"] for one in results.bursts],
    )


def _overload_table(results: BenchmarkResults) -> Table:
    return Table(
        "Overload",
        "An open-loop client offers multiples of the capacity that closed-loop clients have "
        f"measured, each for {results.overloads[0].seconds:.0f} s. The deadline of a transaction "
        "is 60 s. Latency covers admitted transactions and starts at the scheduled time. "
        f"{results.overloads_run}",
        [
            "bottleneck",
            "load",
            "offered/s",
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
                *(f"{n:,.0f}" for n in (one.times * one.capacity, one.rate, one.failed)),
                *(f"{ms:,.0f}" for ms in (one.p50_ms, one.p99_ms, one.rejection_ms)),
            ]
            for one in results.overloads
        ],
    )


def _isolation_table(results: BenchmarkResults) -> Table:
    return Table(
        "Participant isolation",
        "A load on no-op participants, first alone, then beside transactions of two other "
        f"participants at {RATE:.0f} per second each. The others first respond at once. Then one "
        f"never responds, and one responds after {SLOW_PARTICIPANTS['slow']} seconds. "
        f"{CLIENTS} clients saturate the coordinator; {ARRIVALS:,.0f} arrivals per second do not.",
        ["journal", "load", "other participants", "tx/s", "p50 ms", "p99 ms", "rejected"],
        [
            [
                one.journal,
                one.load,
                one.other_load,
                f"{one.rate:,.0f}",
                f"{one.p50_ms:.1f}",
                f"{one.p99_ms:.1f}",
                f"{one.rejected:,}",
            ]
            for one in results.isolation
        ],
    )


def _slowdown_table(results: BenchmarkResults) -> Table:
    rows = []
    for one in results.slowdowns:
        before = (one.rate_before, one.p50_ms_before, one.p99_ms_before)
        during = (one.rate, one.p50_ms, one.p99_ms)
        slow = f"ten times slower for {one.seconds:.0f} s"
        for state, (rate, p50_ms, p99_ms), rejected, settled in (
            ("normal", before, "-", "-"),
            (slow, during, f"{one.rejected:,}", f"{one.settled_s:.1f}"),
        ):
            figures = [f"{rate:,.0f}", f"{p50_ms:.1f}", f"{p99_ms:.1f}", rejected, settled]
            rows.append([one.journal, state, *figures])
    return Table(
        "Slowdown of a participant",
        f"One participant has {OWN_RATE:.0f} transactions per second. It can process 400, and 40 "
        "while it is ten times slower. The figures are those of "
        f"{OTHER_RATE:.0f} transactions per second of other participants. The last column is the "
        "time from the end of the slowdown until all transactions are settled.",
        ["journal", "participant", "tx/s", "p50 ms", "p99 ms", "rejected", "settled after s"],
        rows,
    )


def _recovery_table(results: BenchmarkResults) -> Table:
    return Table(
        "Recovery",
        "`kill -9` of the coordinator with open transactions, half of them in Try and half in "
        "Confirm. Times are seconds since the restart; memory is that of the coordinator in MiB.",
        [
            "journal",
            "open transactions",
            "serving after s",
            "all closed after s",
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
    return Table("Soak test", description, columns, rows)
