"""Draws the plots of a run as reproducible SVG files."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, NullLocator

from tests.bench.results import PROCESSES, BenchmarkResults, Load, Sample

# Colour-blind safe palette (Okabe and Ito, 2008).
LINE_STYLES: dict[str, dict[str, Any]] = {
    "postgresql": {"color": "#0072B2", "marker": "o", "label": "trypact on PostgreSQL"},
    "sqlite": {"color": "#009E73", "marker": "s", "label": "trypact on SQLite"},
}
PROCESS_COLOURS = dict(zip(PROCESSES, ("#0072B2", "#56B4E9", "#E69F00", "#999999"), strict=True))
RC_PARAMS: Any = {
    "svg.hashsalt": "trypact",
    "svg.fonttype": "none",
    "font.size": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "#DDDDDD",
    "grid.linewidth": 0.6,
    "lines.linewidth": 1.8,
    "lines.markersize": 5,
    "legend.frameon": False,
    "figure.facecolor": "white",
    "savefig.facecolor": "white",
}
SIZE = (7.5, 4.2)
_OVERLOAD: dict[str, Any] = {"color": "#0072B2", "marker": "o"}
_PLAIN = FuncFormatter(lambda value, _: f"{value:,.0f}" if value >= 1 else f"{value:g}")


def draw(results: BenchmarkResults, folder: Path, form: str = "svg") -> list[str]:
    """Draw each plot that has results; return the names of the files."""
    drawn = []
    with mpl.rc_context(RC_PARAMS):
        for name, plot in PLOTS.items():
            figure = Figure(figsize=SIZE, layout="constrained")
            if plot(figure, results):
                path = folder / f"{name}.{form}"
                metadata = {"Date": None, "Creator": None} if form == "svg" else None
                figure.savefig(path, format=form, metadata=metadata, dpi=110)
                drawn.append(path.name)
    return drawn


def throughput(figure: Figure, results: BenchmarkResults) -> bool:
    """Draw transactions per second by number of clients."""
    series = _series(results)
    if not series:
        return False
    axes = figure.add_subplot()
    for system, loads in series.items():
        axes.plot(_clients(loads), [load.rate for load in loads], **LINE_STYLES[system])
    axes.set_title("Throughput: TCC of 4 branches, no-op participants", loc="left")
    _log_axes(axes, "clients", "transactions per second", _ticks(series))
    axes.legend(loc="lower right")
    return True


def latency(figure: Figure, results: BenchmarkResults) -> bool:
    """Draw p50 and p99 by number of clients, in two panels."""
    series = _series(results)
    if not series:
        return False
    panels: Sequence[Axes] = figure.subplots(1, 2, sharey=True)
    values: tuple[tuple[str, Callable[[Load], float]], ...] = (
        ("p50", lambda load: load.p50_ms),
        ("p99", lambda load: load.p99_ms),
    )
    for axes, (name, value) in zip(panels, values, strict=True):
        for system, loads in series.items():
            axes.plot(_clients(loads), [value(load) for load in loads], **LINE_STYLES[system])
        axes.set_title(f"Latency, {name}", loc="left")
        _log_axes(axes, "clients", "milliseconds" if name == "p50" else "", _ticks(series))
    panels[0].legend(loc="upper left", fontsize=8)
    return True


def cpu(figure: Figure, results: BenchmarkResults) -> bool:
    """Draw the CPU per transaction as bars, stacked by process."""
    series = _series(results)
    loads = [
        (system, load)
        for system, all_loads in series.items()
        for load in _with_many_clients(all_loads)
    ]
    axes = figure.add_subplot()
    names = [f"{_display_name(system)}\n{load.clients} clients" for system, load in loads]
    bottom = [0.0] * len(loads)
    for process, colour in PROCESS_COLOURS.items():
        heights = [load.cpu_ms.get(process, 0.0) for _, load in loads]
        axes.barh(names, heights, left=bottom, color=colour, label=process, height=0.65)
        bottom = [low + height for low, height in zip(bottom, heights, strict=True)]
    for at, total in enumerate(bottom):
        axes.annotate(f"{total:,.0f}", (total, at), xytext=(4, 0), textcoords="offset points",
                      va="center", fontsize=9)  # fmt: skip
    axes.invert_yaxis()
    axes.grid(visible=False, axis="y")
    axes.margins(x=0.08)
    axes.set_xlabel("microseconds of CPU per transaction")
    axes.set_title("CPU of a TCC transaction of 4 branches, by process", loc="left")
    axes.legend(loc="lower right")
    return bool(loads)


def overload(figure: Figure, results: BenchmarkResults) -> bool:
    """Draw confirmed against offered load, with a panel for each bottleneck."""
    subjects = dict.fromkeys(one.subject for one in results.overloads)
    for number, subject in enumerate(subjects, 1):
        found = [one for one in results.overloads if one.subject == subject]
        axes, capacity = figure.add_subplot(1, len(subjects), number), found[0].capacity
        offered = [one.times * capacity for one in found]
        ideal = [0, capacity, offered[-1]], [0, capacity, capacity]
        axes.plot(*ideal, color="#999999", linestyle=":", label="closed-loop capacity")
        axes.plot(offered, [one.rate for one in found], label="measured", **_OVERLOAD)
        axes.set_title(f"Overloaded {subject}", loc="left")
        axes.set(xlabel="offered per second", ylabel="confirmed per second")
        axes.set(xlim=(0, None), ylim=(0, 1.15 * axes.get_ylim()[1]))
        axes.xaxis.set_major_formatter(_PLAIN)
        axes.yaxis.set_major_formatter(_PLAIN)
        axes.legend(loc="lower right")
    return bool(subjects)


def recovery(figure: Figure, results: BenchmarkResults) -> bool:
    """Draw the time until a restarted coordinator serves and until all transactions are closed."""
    found = results.recoveries
    axes = figure.add_subplot()
    names = [f"{_display_name(one.journal)}\n{one.in_flight:,} open transactions" for one in found]
    serving = [one.serving_s for one in found]
    rest = [one.closed_s - one.serving_s for one in found]
    axes.barh(names, serving, color="#0072B2", label="until it accepts requests", height=0.55)
    axes.barh(names, rest, left=serving, color="#E69F00", height=0.55,
              label="until all transactions are closed")  # fmt: skip
    for at, one in enumerate(found):
        axes.annotate(f"{one.closed_s:.2f} s", (one.closed_s, at), xytext=(4, 0),
                      textcoords="offset points", va="center", fontsize=9)  # fmt: skip
    axes.invert_yaxis()
    axes.grid(visible=False, axis="y")
    axes.margins(x=0.12)
    axes.set_xlabel("seconds since the restart")
    axes.set_title("Recovery after kill -9", loc="left")
    axes.legend(loc="upper right")
    return bool(found)


def soak(figure: Figure, results: BenchmarkResults) -> bool:
    """Draw memory and latency over time."""
    upper, lower = figure.subplots(2, 1, sharex=True)
    for one in results.soaks:
        moments = one.samples
        memory = [moment.coordinator_mib for moment in moments]
        _over_time(upper, moments, memory, "coordinator", "#0072B2")
        _over_time(lower, moments, [moment.p50_ms for moment in moments], "p50", "#009E73")
        _over_time(lower, moments, [moment.p99_ms for moment in moments], "p99", "#D55E00")
        where = f"{one.clients} clients on {_display_name(one.journal)}, {one.seconds:,.0f} s"
        upper.set_title(f"Soak test: {where}", loc="left")
    for axes, label in ((upper, "memory, MiB"), (lower, "latency, ms")):
        axes.set_ylabel(label)
        axes.set_ylim(0, axes.get_ylim()[1] * 1.15)
        axes.margins(x=0.02)
    lower.set_xlabel("seconds")
    return bool(results.soaks)


def _over_time(
    axes: Axes, moments: Sequence[Sample], values: Sequence[float], label: str, colour: str
) -> None:
    at = [moment.at_s for moment in moments]
    axes.plot(at, values, color=colour)
    axes.annotate(label, (at[-1], values[-1]), xytext=(6, 0), textcoords="offset points",
                  va="center", color=colour, annotation_clip=False)  # fmt: skip


PLOTS: dict[str, Callable[[Figure, BenchmarkResults], bool]] = {
    "throughput": throughput,
    "latency": latency,
    "cpu": cpu,
    "overload": overload,
    "recovery": recovery,
    "soak": soak,
}


def _series(results: BenchmarkResults) -> dict[str, list[Load]]:
    found: dict[str, list[Load]] = {}
    for system in LINE_STYLES:
        loads = [load for load in results.loads if (load.case, load.system) == ("tcc", system)]
        if loads:
            found[system] = sorted(loads, key=lambda load: load.clients)
    return found


def _clients(loads: Sequence[Load]) -> list[int]:
    return [load.clients for load in loads]


def _ticks(series: dict[str, list[Load]]) -> list[int]:
    return sorted({load.clients for loads in series.values() for load in loads})


def _with_many_clients(loads: Sequence[Load]) -> list[Load]:
    """Return the loads of at least 64 clients. With fewer clients, idle time dominates."""
    return [load for load in loads if load.clients >= 64] or list(loads[-1:])


def _display_name(system: str) -> str:
    return {"postgresql": "PostgreSQL", "sqlite": "SQLite"}.get(system, system)


def _log_axes(axes: Axes, x: str, y: str, ticks: Sequence[int]) -> None:
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    axes.set_xticks(ticks, labels=[f"{tick:,}" for tick in ticks])
    axes.xaxis.set_minor_locator(NullLocator())
    axes.yaxis.set_major_formatter(_PLAIN)
    axes.yaxis.set_minor_formatter(FuncFormatter(_format_minor_tick))
    axes.tick_params(axis="y", which="both", labelsize=9)
    axes.set_xlabel(x)
    axes.set_ylabel(y)


def _format_minor_tick(value: float, _: object) -> str:
    leading = f"{value:e}"[0]
    return str(_PLAIN(value)) if leading in "25" else ""
