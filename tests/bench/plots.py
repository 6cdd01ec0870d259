"""Draws the plots of a run as reproducible SVG files."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.ticker import StrMethodFormatter

from tests.bench.peers import by_hand
from tests.bench.results import BenchmarkResults

# From a colour-blind safe palette (Okabe and Ito, 2008).
BLUE, SKY_BLUE, GREY = "#0072B2", "#56B4E9", "#999999"
RC_PARAMS: Any = {
    "svg.hashsalt": "trypact",
    "svg.fonttype": "none",
    "font.size": 10,
    "axes.titlesize": 10,
    "axes.titlelocation": "left",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "legend.frameon": False,
    "figure.facecolor": "white",
    "savefig.facecolor": "white",
}
_THOUSANDS = StrMethodFormatter("{x:,.0f}")


def draw(results: BenchmarkResults, folder: Path, form: str = "svg") -> list[str]:
    """Draw each plot that has results; return the names of the files."""
    drawn = []
    with mpl.rc_context(RC_PARAMS):
        for name, plot in PLOTS.items():
            figure = Figure(layout="constrained")
            plot(figure, results)
            if figure.axes:
                path = folder / f"{name}.{form}"
                metadata = {"Date": None, "Creator": None} if form == "svg" else None
                figure.savefig(path, format=form, metadata=metadata, dpi=110)
                drawn.append(path.name)
    return drawn


def alternatives(figure: Figure, results: BenchmarkResults) -> None:
    """Draw the throughput of many clients beside the latency of one, with a bar for each system."""
    figure.set_size_inches(7.5, 2.1)
    counts = dict.fromkeys(one.clients for one in results.sagas)
    for number, clients in enumerate(counts, 1):
        found = [one for one in results.sagas if one.clients == clients]
        axes = figure.add_subplot(1, len(counts), number)
        bars = axes.barh(
            [one.system for one in found],
            [one.rate if clients > 1 else one.p50_ms for one in found],
            color=[BLUE if one.system.startswith("trypact") else GREY for one in found],
            height=0.65,
        )
        if clients > 1:
            axes.set_title(f"Sagas per second, {clients} clients\n(more is better)")
        else:
            axes.set_title("Median latency, 1 client\n(less is better)")
        axes.bar_label(bars, fmt="{:,.0f}" if clients > 1 else "{:.1f} ms", padding=4)
        axes.invert_yaxis()
        axes.margins(x=0.25)
        axes.set_xticks([])
        axes.spines["bottom"].set_visible(False)
        axes.tick_params(left=False, labelleft=number == 1)


def dtm_and_seata(figure: Figure, results: BenchmarkResults) -> None:
    """Draw the rates that were measured by hand, which the page shows with the other peers."""
    if not results.sagas:
        return
    figure.set_size_inches(8.5, 3.2)
    figure.suptitle(f"Transfers per second with trypact {by_hand.VERSION} (more is better)")
    rates = {(one.load, one.system): one.rate for one in by_hand.measurements()}
    systems = [system for load, system in rates if load == "TCC"]
    loads = ["TCC", "hot row", "sold out", "saga", "TCC, 1 client"]
    for load, axes in zip(loads, figure.subplots(1, len(loads), sharex=True), strict=True):
        bars = axes.barh(
            [system if system in by_hand.PEERS else f"trypact: {system}" for system in systems],
            [rates.get((load, system), 0) for system in systems],
            color=[_colour_of(system) for system in systems],
            height=0.7,
        )
        labels = [str(rates.get((load, system), "not measured")) for system in systems]
        axes.bar_label(bars, labels, padding=3)
        name, _, clients = load.partition(", ")
        axes.set_title(f"{name}\n{clients or '64 clients'}")
        axes.invert_yaxis()
        axes.set(xlim=(0, 1.35 * max(rates.values())), xticks=[])
        axes.spines["bottom"].set_visible(False)
        axes.tick_params(left=False, labelleft=load == loads[0])


def _colour_of(system: str) -> str:
    if system in by_hand.PEERS:
        return GREY
    return SKY_BLUE if "plain" in system else BLUE


def overload(figure: Figure, results: BenchmarkResults) -> None:
    """Draw confirmed against offered load, with a panel for each bottleneck."""
    figure.set_size_inches(7.5, 3.2)
    subjects = dict.fromkeys(one.subject for one in results.overloads)
    for number, subject in enumerate(subjects, 1):
        found = [one for one in results.overloads if one.subject == subject]
        axes = figure.add_subplot(1, len(subjects), number)
        offered = [one.offered for one in found]
        capacities = [one.capacity for one in found]
        axes.plot(offered, capacities, color=GREY, linestyle=":", label="closed-loop capacity")
        axes.plot(offered, [one.rate for one in found], "o-", color=BLUE, label="measured")
        axes.set_title(f"Overloaded {subject}")
        axes.set(xlabel="offered per second", ylabel="confirmed per second")
        axes.set(xlim=(0, None), ylim=(0, 1.15 * axes.get_ylim()[1]))
        axes.xaxis.set_major_formatter(_THOUSANDS)
        axes.yaxis.set_major_formatter(_THOUSANDS)
        axes.grid(color="#DDDDDD", linewidth=0.6)
        axes.legend(loc="lower right")


PLOTS: dict[str, Callable[[Figure, BenchmarkResults], None]] = {
    "alternatives": alternatives,
    "dtm-and-seata": dtm_and_seata,
    "overload": overload,
}
