"""The sections of the page about the checkout."""

from collections.abc import Sequence

from msgspec.structs import replace

from tests.bench.checkout.loads import PROCESSES, describe
from tests.bench.results import Checkout, Table

_ABOUT_RATES = """\
Orders per second of [the README's checkout](../how-to/benchmark.md#checkout), from the HTTP request
to the rows of three databases. *unprotected* is two HTTP calls without any recovery. A ratio is the
median of the ratios in each round."""
_ABOUT_COSTS = "The columns of the processes are their milliseconds of CPU for one order."


def rates(checkouts: Sequence[Checkout]) -> Table:
    by_load = {one.load: one.rate for one in checkouts}
    ours = [one for one in checkouts if one.ratios]
    others = list(ours[0].ratios)
    systems = ["trypact", *others]
    rows = [
        [
            describe(one.load),
            one.load.view,
            *(f"{by_load[replace(one.load, system=system)]:,.0f}" for system in systems),
            *(f"{one.ratios[system]:.2f} x" for system in others),
        ]
        for one in ours
    ]
    columns = ["load", "view", *systems, *(f"trypact / {system}" for system in others)]
    return Table("Checkout", _ABOUT_RATES, columns, rows)


def costs(checkouts: Sequence[Checkout]) -> Table:
    rows = [
        [
            describe(one.load),
            one.load.view,
            one.load.system,
            *(f"{ms:,.0f}" for ms in (one.p50_ms, one.p99_ms)),
            *(f"{one.cpu_ms[name]:.1f}" if one.cpu_ms[name] else "-" for name in PROCESSES),
            f"{sum(one.cpu_ms.values()):.1f}",
        ]
        for one in checkouts
    ]
    columns = ["load", "view", "system", "p50 ms", "p99 ms", *PROCESSES, "all"]
    return Table("Checkout latency and CPU cost", _ABOUT_COSTS, columns, rows)
