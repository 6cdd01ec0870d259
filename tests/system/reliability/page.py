"""Writes docs/reliability.md from the figures in docs/reliability.json."""

import textwrap
from collections.abc import Mapping

import msgspec

from tests.support.repository import ROOT
from tests.system.soak.parts import SUITES, Part
from tests.system.soak.results import Results
from tests.system.soak.runner import run_parts
from tests.system.soak.suites import Table

FIGURES = ROOT / "docs/reliability.json"
PAGE = ROOT / "docs/reliability.md"
_INTRODUCTION = """\
# Reliability test results

Results of the fault injection test suites, written by `make reliability`. [Failure
modes](explanation/protocol.md#failures) describes how each fault is handled, and [Kinds of
tests](../CONTRIBUTING.md#kinds-of-tests) how to run a suite. The suites for clusters shorten the
lease, so with [the default `--lease`](reference/configuration.md), a takeover that waits for the
end of a lease takes longer by that difference.
"""


class Figures(msgspec.Struct):
    """The latest table of each suite, the machine and date of its run, and the tested version."""

    tables: dict[str, Table] = {}
    runs: dict[str, str] = {}
    versions: dict[str, str] = {}


def current_figures(suites: Mapping[str, Part], results: Results) -> Figures:
    """Return the figures of the working tree, after running the suites that have no result for it.

    Raises SystemExit unless each suite has passed.
    """
    missing = {name: suite for name, suite in suites.items() if results.current(name) is None}
    print(f"reusing the results of {len(suites) - len(missing)} of {len(suites)} suites")
    if missing:
        run_parts(missing, results)
    figures = Figures()
    for name in suites:
        result = results.current(name)
        if result is None:
            raise SystemExit(f"the page is unchanged, because {name} has not passed on this code")
        figures.tables[name] = result.table
        figures.runs[name] = result.conditions
        figures.versions[name] = result.version
    return figures


def load() -> Figures:
    """Return the stored figures."""
    return msgspec.json.decode(FIGURES.read_bytes(), type=Figures)


def save(figures: Figures) -> None:
    """Store the figures, and write the page."""
    FIGURES.write_bytes(msgspec.json.format(msgspec.json.encode(figures)) + b"\n")
    PAGE.write_text(render(figures))


def render(figures: Figures) -> str:
    """Return the page."""
    sections = [_section(figures, name) for name in SUITES if name in figures.tables]
    return "\n".join([_INTRODUCTION, *sections])


def _section(figures: Figures, name: str) -> str:
    table = figures.tables[name]
    return "\n".join(
        [
            f"## {table.title}",
            "",
            _wrap(table.description),
            "",
            *table.lines(),
            "",
            _wrap(f"Run of trypact {figures.versions[name]}: {figures.runs[name]}."),
            "",
        ]
    )


def _wrap(text: str) -> str:
    return textwrap.fill(text, 100, break_on_hyphens=False)
