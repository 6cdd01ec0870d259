"""Draws the plots of a run as reproducible SVG files."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import StrMethodFormatter

from tests.bench.peers import by_hand
from tests.bench.results import BenchmarkResults

# From a colour-blind safe palette (Okabe and Ito, 2008).
BLUE, SKY_BLUE, ORANGE, VERMILION, GREY = "#0072B2", "#56B4E9", "#E69F00", "#D55E00", "#999999"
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
_FASTER_PEER_LINE: Any = {"color": "black", "linestyle": ":", "linewidth": 1}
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
    figure.set_size_inches(8.5, 5.4)
    figure.suptitle(f"Transfers per second with trypact {by_hand.VERSION} (more is better)")
    found = by_hand.measurements()
    grid = figure.add_gridspec(2, 4, height_ratios=(10, 6))
    for row, has_one_client in enumerate((False, True)):
        shown = [one for one in found if ("1 client" in one.load) == has_one_client]
        for column, load in enumerate(dict.fromkeys(one.load for one in shown)):
            axes = figure.add_subplot(grid[row, column])
            _draw_load(axes, load, shown)
            axes.tick_params(left=False, labelleft=column == 0)
    legend = figure.add_subplot(grid[1, 2:])
    legend.set_axis_off()
    handles = [
        Line2D([], [], label="faster peer", **_FASTER_PEER_LINE),
        Patch(color=BLUE, label="trypact is ahead of it"),
        Patch(color=SKY_BLUE, label="level, or no clear result"),
        Patch(color=ORANGE, label="behind it in most rounds"),
        Patch(color=VERMILION, label="behind it in every round"),
        Patch(color=GREY, label="peers (* participants written by us)"),
    ]
    legend.legend(handles=handles, loc="center")


def _draw_load(axes: Axes, load: str, shown: Sequence[by_hand.Measurement]) -> None:
    """Draw one load, with the systems and the scale of all measurements in its row of panels."""
    systems = list(dict.fromkeys(one.system for one in shown))
    found = {one.system: one for one in shown if one.load == load}
    cells = [found.get(system) for system in systems]
    bars = axes.barh(
        [_label_of(system) for system in systems],
        [one.rate if one else 0 for one in cells],
        color=[_colour_of(one) if one else GREY for one in cells],
        height=0.7,
    )
    labels = [str(one.rate) if one else "not measured" for one in cells]
    # The background keeps a label legible where the faster peer's line crosses it.
    axes.bar_label(bars, labels, padding=3, bbox={"color": "white", "pad": 0})
    faster_peer = max(found[peer].rate for peer in by_hand.NATIVE_PEERS if peer in found)
    axes.axvline(faster_peer, **_FASTER_PEER_LINE)
    axes.set_title(load if "1 client" in load else f"{load}, 64 clients")
    axes.invert_yaxis()
    axes.set(xlim=(0, 1.3 * max(one.rate for one in shown)), xticks=[])
    axes.spines["bottom"].set_visible(False)


def _label_of(system: str) -> str:
    if system == by_hand.PYTHON_PEER:
        return f"{system}*"
    return system if system in by_hand.PEERS else f"trypact: {system}"


def _colour_of(measurement: by_hand.Measurement) -> str:
    if measurement.system in by_hand.PEERS:
        return GREY
    ratio = measurement.of_faster_peer
    if ratio.median < 1:
        return ORANGE if ratio.is_inconclusive else VERMILION
    return SKY_BLUE if ratio.is_inconclusive else BLUE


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
        axes.locator_params(axis="x", nbins=5)
        axes.xaxis.set_major_formatter(_THOUSANDS)
        axes.yaxis.set_major_formatter(_THOUSANDS)
        axes.grid(color="#DDDDDD", linewidth=0.6)
        axes.legend(loc="lower right")


PLOTS: dict[str, Callable[[Figure, BenchmarkResults], None]] = {
    "alternatives": alternatives,
    "dtm-and-seata": dtm_and_seata,
    "overload": overload,
}
