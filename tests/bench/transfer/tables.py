"""The tables of the cases that run the transfer."""

from collections.abc import Sequence

from msgspec.structs import replace

from tests.bench.results import (
    PROCESSES,
    BenchmarkResults,
    LibraryTransfer,
    Table,
    Transfer,
)
from tests.bench.transfer.loads import describe, title

_COSTS = ["handler", "load", "per second", "p50 ms", "p99 ms", *PROCESSES]


def costs(transfers: Sequence[Transfer]) -> Table:
    """Return a row for each load."""
    return Table("Transfer", _COSTS, [_row(one) for one in transfers])


def references(transfers: Sequence[Transfer]) -> Table:
    """Return a row for each load that also ran with the reference banks."""
    rates = {one.load: one.rate for one in transfers}
    rows = [
        [title(load), describe(load), f"{rate / rates[reference]:.0%}"]
        for load, rate in rates.items()
        if not load.reference and (reference := replace(load, reference=True)) in rates
    ]
    return Table("SDK overhead", ["handler", "load", "of the reference"], rows)


def ratios(results: BenchmarkResults) -> Table:
    """Return a row for each counter of the case `handlers`."""
    rows = [[describe(one.load), f"{one.rate:.2f} x", f"{one.cpu:.2f} x"] for one in results.ratios]
    return Table("Counters and statements", ["load", "rate / statement", "CPU / statement"], rows)


def libraries(results: BenchmarkResults) -> Table:
    """Return a row for each load of the case `libraries`."""
    return _batch_gains("Go and Java", results.libraries)


def typescript(results: BenchmarkResults) -> Table:
    return _batch_gains("TypeScript", results.typescript)


def _batch_gains(heading: str, transfers: Sequence[LibraryTransfer]) -> Table:
    rows = [
        [
            title(one.plain.load),
            describe(one.plain.load),
            *(f"{each.rate:,.0f}" for each in (one.plain, one.batch)),
            f"{one.batch_to_plain:.2f} x",
        ]
        for one in transfers
    ]
    return Table(heading, ["handler", "load", "plain", "batch", "batch / plain"], rows)


def library_comparisons(results: BenchmarkResults) -> Table:
    """Return a row for each load of the case `libraries`, with the rates of the last release."""
    rows = []
    for one in results.library_comparisons:
        row = [title(one.plain.now.load), describe(one.plain.now.load)]
        for each in (one.plain, one.batch):
            row += [f"{each.released.rate:,.0f} → {each.now.rate:,.0f}", f"{each.ratio:.2f} x"]
        rows.append(row)
    release = results.library_comparisons[0].release
    columns = ["handler", "load", "plain", f"plain / {release}", "batch", f"batch / {release}"]
    return Table("Go and Java, compared with the last release", columns, rows)


def refusals(results: BenchmarkResults) -> Table:
    """Return a row for each load of the case `refusals`."""
    rows = [
        [
            title(one.now.load),
            *(f"{each.rate:,.0f}" for each in (one.released, one.now)),
            f"{one.ratio:.2f} x",
        ]
        for one in results.refusals
    ]
    return Table("Refusals", ["handler", "0.7.0", "now", "now / 0.7.0"], rows)


def plain_handlers(results: BenchmarkResults) -> Table:
    """Return a row for each load of the case `plain`."""
    rows = [
        [
            title(one.now.load),
            describe(one.now.load),
            *(f"{each.rate:,.0f}" for each in (one.released, one.now)),
            f"{one.ratio:.2f} x",
        ]
        for one in results.plain_handlers
    ]
    columns = ["handler", "load", "0.8.0", "now", "now / 0.8.0"]
    return Table("Hot rows and lone sagas", columns, rows)


def interactive_blocks(results: BenchmarkResults) -> Table:
    """Return a row for each load of the case `blocks`."""
    found = {one.load: [f"{one.rate:.2f} x", f"{one.cpu:.2f} x"] for one in results.block_ratios}
    rows = [
        [
            title(one.transfer.load),
            *found.get(one.transfer.load, ["-", "-"]),
            str(one.requests),
            str(one.statements),
        ]
        for one in results.blocks
    ]
    columns = ["handler", "rate / one-shot", "CPU / one-shot", "requests", "statements"]
    return Table("Interactive transactions", columns, rows)


def _row(one: Transfer) -> list[str]:
    return [
        title(one.load),
        describe(one.load),
        f"{one.rate:,.0f}",
        *(f"{ms:.1f}" for ms in (one.p50_ms, one.p99_ms)),
        *(f"{one.cpu_ms[name]:.2f}" for name in PROCESSES),
    ]
