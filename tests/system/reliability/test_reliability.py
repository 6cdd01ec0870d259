"""The page with the figures of the fault suites."""

import pytest

from tests.system.reliability.page import PAGE, load, render
from tests.system.soak.parts import SUITES
from tests.system.soak.results import current_version

pytestmark = pytest.mark.long


def test_reliability_page_contains_the_stored_figures() -> None:
    assert PAGE.read_text() == render(load())


def test_reliability_page_belongs_to_the_version_that_is_released() -> None:
    """The README cites this page, so a new version needs a new run of every suite."""
    version = current_version()
    outdated = [name for name in SUITES if load().versions.get(name) != version]

    assert not outdated, f"run `make reliability` for {version}: {outdated}"
