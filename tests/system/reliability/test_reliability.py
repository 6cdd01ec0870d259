"""The page with the figures of the fault suites."""

import pytest

from tests.system.reliability.page import PAGE, current_version, load, render
from tests.system.reliability.suites import SUITES, Extent, shop_simulation, simulation

pytestmark = pytest.mark.long


def test_reliability_page_contains_the_stored_figures() -> None:
    assert PAGE.read_text() == render(load())


def test_reliability_page_belongs_to_the_version_that_is_released() -> None:
    """The README cites this page, so a new version needs a new run of every suite."""
    version = current_version()
    outdated = [name for name in SUITES if load().versions.get(name) != version]

    assert not outdated, f"run `make reliability` for {version}: {outdated}"


def test_simulation_suite_counts_runs() -> None:
    table = simulation(Extent(seeds=2))
    assert [row[:2] for row in table.rows] == [
        ["one coordinator", "2"],
        ["three coordinators", "2"],
        ["three coordinators, and a failover that loses commits", "2"],
    ]
    assert all(len(row) == len(table.header) for row in table.rows)


def test_shop_simulation_suite_counts_runs_orders_and_sums() -> None:
    table = shop_simulation(Extent(shop_simulation_seconds=0))
    figures = dict(zip(table.header, table.rows[0], strict=True))
    assert figures["runs"] == "1"
    assert "0" not in (figures["orders"], figures["sums checked"])
