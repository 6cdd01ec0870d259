"""The tables of the transfer case, and their copies in the README and the sizing page."""

import re
from collections.abc import Mapping, Sequence

from tests.bench.results import PROCESSES, BenchmarkResults, Table, Transfer
from tests.bench.transfer.loads import ACCOUNTS, FURTHER, MAIN, USUAL, describe, title

# The pages with blocks that `make bench` rewrites.
PAGES = ("README.md", "docs/how-to/size-a-deployment.md")
_BLOCK = re.compile(r"(<!-- make bench: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)


def main_rates(transfers: Sequence[Transfer], run: str) -> Table:
    """Return the README's table, with a column for each database and number of clients."""
    cells = {
        (title(one.load), describe(one.load)): (
            f"{one.rate:,.0f}/s" if one.load.clients > 1 else f"{one.p50_ms:.1f} ms"
        )
        for one in transfers
        if one.load in MAIN
    }
    about = (
        f"Transfers between two banks of {ACCOUNTS:,} accounts: the throughput of 64 clients, and "
        "the median latency of one. [Run the benchmarks](../how-to/benchmark.md#transfer) "
        f"describes the loads and the reference banks. Measured on {run}"
    )
    return _grid("Transfer", about, "handlers", cells)


def rates(transfers: Sequence[Transfer]) -> Table:
    """Return the transfers per second, with a row for each load and a column for each handler."""
    found = {one.load: f"{one.rate:,.0f}" for one in transfers}
    cells = {(describe(load), title(load)): found[load] for load in FURTHER if load in found}
    return _grid("Further loads", "Transfers per second, from the same turns.", "load", cells)


def costs(transfers: Sequence[Transfer]) -> Table:
    """Return the latency and the CPU of a transfer, with a row for each handler and load."""
    rows = [
        [
            title(one.load),
            describe(one.load),
            *(f"{ms:.1f}" for ms in (one.p50_ms, one.p99_ms)),
            *(f"{one.cpu_ms[name]:.2f}" for name in PROCESSES),
        ]
        for one in transfers
    ]
    about = (
        "Latency and CPU of one transfer, in milliseconds. *participant* is both banks, and "
        "*database* includes the journal."
    )
    return Table("Cost of a transfer", about, ["handler", "load", "p50", "p99", *PROCESSES], rows)


def with_figures(page: str, results: BenchmarkResults) -> str:
    """Return one of PAGES with the figures of a run in its blocks."""
    ours = [one for one in results.transfers if not one.load.reference]
    usual = [one for one in ours if one.load in MAIN and one.load.database == USUAL.database]
    run = results.transfers_run
    blocks = {
        "rates": f"{rates(ours).markdown}\n\nMeasured on {run}",
        "main rates": f"{main_rates(ours, run).markdown}\n\nMeasured on {run}",
        "costs": costs([one for one in usual if not one.load.form]).markdown,
    }
    return _BLOCK.sub(lambda block: f"{block[1]}\n{blocks[block[2]]}\n\n{block[3]}", page)


def _grid(name: str, about: str, corner: str, cells: Mapping[tuple[str, str], str]) -> Table:
    rows, columns = (dict.fromkeys(key[side] for key in cells) for side in (0, 1))
    lines = [[row, *(cells.get((row, column), "-") for column in columns)] for row in rows]
    return Table(name, about, [corner, *columns], lines)
