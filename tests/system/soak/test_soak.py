"""`make reliability` publishes only figures of the current code, from suites that have passed."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.git import git
from tests.system.reliability.page import current_figures
from tests.system.soak.pytest_run import run_pytest
from tests.system.soak.results import Results
from tests.system.soak.sample_parts import TABLE, fails, passes
from tests.system.soak.suites import DRY_RUN, FULL, Extent, Table, shop_simulation, simulation

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.linux]


@pytest.fixture
def results(tmp_path: Path) -> Results:
    """The results of a clone in `tmp_path`, in which the suite `first` has passed."""
    git(tmp_path, "init", "--quiet")
    (tmp_path / ".gitignore").write_text("/build/")
    for name in ("sdk/fence.py", "docs/reliability.md"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    git(tmp_path, "add", ".")
    created = Results(tmp_path)
    created.record("first", passes, FULL)
    assert created.current("first")
    return created


@pytest.mark.parametrize(
    ("changed", "is_current"),
    [
        ("sdk/fence.py", False),
        ("sdk/untracked.py", False),
        ("pyproject.toml", False),
        ("docs/reliability.md", True),
        ("README.md", True),
    ],
)
def test_result_is_current_until_the_code_changes(
    results: Results, tmp_path: Path, changed: str, is_current: bool
) -> None:
    (tmp_path / changed).write_text("changed")

    assert (results.current("first") is not None) is is_current


def test_result_of_an_untouched_suite_outlasts_a_change_but_not_its_version(
    results: Results, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pyproject.toml").write_text("changed")
    assert results.current("first") is None
    assert Results(tmp_path, frozenset({"second"})).current("first") is None
    assert Results(tmp_path, frozenset({"first"})).current("first") is not None

    monkeypatch.setattr("tests.system.soak.results.current_version", lambda: "99.0.0")

    assert Results(tmp_path, frozenset({"first"})).current("first") is None


def test_result_is_not_kept_when_the_code_changes_during_the_run(
    results: Results, tmp_path: Path
) -> None:
    def edits(extent: Extent) -> Table:
        (tmp_path / "sdk/fence.py").write_text("changed")
        return TABLE

    results.record("second", edits, FULL)
    git(tmp_path, "restore", "sdk")

    assert results.current("first")
    assert results.current("second") is None


def test_result_is_not_kept_when_the_run_is_shortened(results: Results) -> None:
    results.record("second", passes, replace(FULL, seeds=FULL.seeds - 1))

    assert results.current("second") is None


def test_reliability_runs_only_the_suites_without_a_result(results: Results) -> None:
    figures = current_figures({"first": fails, "second": passes}, results)

    assert figures.tables == {"first": TABLE, "second": TABLE}


def test_reliability_has_no_figures_when_a_suite_fails(results: Results) -> None:
    with pytest.raises(SystemExit, match="second has not passed"):
        current_figures({"first": passes, "second": fails}, results)


@pytest.mark.parametrize(
    ("body", "message"), [("pytest.skip()", "has skipped 1"), ("assert False", "with code 1")]
)
def test_part_fails_unless_each_of_its_tests_passes(
    tmp_path: Path, body: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k first")
    module = tmp_path / "test_sample.py"
    module.write_text(f"import pytest\ndef test_first(): pass\ndef test_second(): {body}\n")
    options = ("-c", "pyproject.toml", "--noconftest", "-p", "tests.reports", "-p", "tests.tiers")

    with pytest.raises(SystemExit, match=message):
        run_pytest(str(module), *options, f"--keep-logs={tmp_path}", workers=0)


def test_simulation_suite_counts_runs() -> None:
    table = simulation(DRY_RUN)

    assert [row[:2] for row in table.rows] == [
        ["one coordinator", "4"],
        ["three coordinators", "1"],
        ["three coordinators, and a failover that loses commits", "1"],
        ["one coordinator, and a participant that is restored", "1"],
        ["three coordinators, and orders that are paid later", "1"],
    ]
    assert all(len(row) == len(table.header) for row in table.rows)


def test_shop_simulation_suite_counts_runs_orders_and_sums() -> None:
    table = shop_simulation(DRY_RUN)

    figures = dict(zip(table.header, table.rows[0], strict=True))
    assert figures["runs"] == "1"
    assert "0" not in (figures["orders"], figures["sums checked"])
