"""The tables of the checkout."""

from collections.abc import Sequence

from tests.bench.checkout.loads import PROCESSES, WALLETS, baseline, describe
from tests.bench.results import Checkout, Table


def rates(checkouts: Sequence[Checkout]) -> Table:
    by_load = {one.load: one.rate for one in checkouts}
    ours = [one for one in checkouts if one.ratios]
    others = list(ours[0].ratios)
    systems = ["trypact", *others]
    rows = [
        [
            describe(one.load),
            one.load.view,
            WALLETS[one.load.wallet],
            f"{one.rate:,.0f}",
            *(f"{by_load[baseline(one.load, system)]:,.0f}" for system in others),
            *(f"{one.ratios[system]:.2f} x" for system in others),
            *(f"{ms:,.0f}" for ms in (one.p50_ms, one.p99_ms)),
        ]
        for one in ours
    ]
    ratios = [f"trypact / {system}" for system in others]
    columns = ["load", "view", "wallet", *systems, *ratios, "p50 ms", "p99 ms"]
    return Table(_title(checkouts), columns, rows)


def costs(checkouts: Sequence[Checkout]) -> Table:
    rows = [
        [
            describe(one.load),
            one.load.view,
            one.load.system + (", saga step" if one.load.wallet == "saga" else ""),
            *(f"{ms:,.0f}" for ms in (one.p50_ms, one.p99_ms)),
            *(f"{one.cpu_ms[name]:.1f}" if one.cpu_ms[name] else "-" for name in PROCESSES),
            f"{sum(one.cpu_ms.values()):.1f}",
        ]
        for one in checkouts
    ]
    columns = ["load", "view", "system", "p50 ms", "p99 ms", *PROCESSES, "all"]
    return Table(f"{_title(checkouts)}: latency and CPU cost", columns, rows)


def _title(checkouts: Sequence[Checkout]) -> str:
    return "Checkout in one process" if checkouts[0].load.is_one_process else "Checkout"
