"""Writes the benchmark page: the method of each case, followed by its table from a run."""

from collections import Counter, defaultdict
from pathlib import Path

import msgspec

from tests.bench import report
from tests.bench.budgets import budgets
from tests.bench.misses import reason_for
from tests.bench.results import BenchmarkResults, Table


class _Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A case of the page. Its title is also that of its table."""

    title: str
    method: str
    # The arguments of `make bench`; empty if the figures were measured by hand.
    arguments: str = ""


class _Text(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of methods.toml."""

    introduction: str
    budgets: str
    sections: list[_Section]


def render(results: BenchmarkResults) -> str:
    """Return the page as Markdown. A case without results has only its method."""
    text = msgspec.toml.decode(Path(__file__).with_name("methods.toml").read_text(), type=_Text)
    tables = list(report.main_tables(results))
    by_title = {one.title: one for one in tables}
    parts = [text.introduction]
    for section in text.sections:
        parts += _case(section, by_title.get(section.title))
    # Tables without a section follow, such as the soak test's, which only `--out` writes.
    published = {one.title for one in text.sections}
    for table in (one for one in tables if one.title not in published):
        parts += [f"## {table.title}", *_figures(table)]
    parts += ["## Performance budgets", text.budgets, *_verdicts(results)]
    parts += ["## Dates and machines", "The cases were measured in these runs:", _runs(results)]
    return "\n\n".join(part.strip() for part in parts if part) + "\n"


def _case(section: _Section, table: Table | None) -> list[str]:
    command = f'```sh\nmake bench ARGS="{section.arguments}"\n```' if section.arguments else ""
    figures = _figures(table) if table else ["This case has no published figures."]
    return [f"## {section.title}", command, section.method, *figures]


def _figures(table: Table) -> list[str]:
    return [table.description, table.markdown, table.notes]


def _verdicts(results: BenchmarkResults) -> list[str]:
    """Return the number of budgets with each verdict, and the missed budgets with their reasons."""
    found = budgets(results, with_releases=False)
    counts = Counter(one.verdict for one in found)
    summary = (
        f"Of the {len(found)} measured budgets, {counts['met']} are met, {counts['inconclusive']} "
        f"are inconclusive, and {counts['missed']} are missed."
    )
    missed = [one for one in found if one.verdict == "missed"]
    if not missed:
        return [summary]
    reasons = [reason_for(one.name) or "Not examined." for one in missed]
    numbers = {reason: number for number, reason in enumerate(dict.fromkeys(reasons), start=1)}
    table = report.budget_table(missed)
    rows = [[*row, str(numbers[reason])] for row, reason in zip(table.rows, reasons, strict=True)]
    return [
        f"{summary} The table has each miss, with the number of its reason.",
        Table(table.title, [*table.columns, "reason"], rows).markdown,
        "\n".join(f"{number}. {reason}" for reason, number in numbers.items()),
    ]


def _runs(results: BenchmarkResults) -> str:
    cases = defaultdict(list)
    for case, run in results.runs.items():
        cases[run].append(f"`{case}`")
    return "\n".join(f"* {', '.join(names)}: {run}" for run, names in cases.items())
