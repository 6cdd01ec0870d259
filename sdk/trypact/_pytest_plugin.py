"""Pytest plugin: the fixture `trypact_env`, and timelines in the reports of failed tests.

    async def test_an_order_is_placed(trypact_env):
        async with trypact_env(inventory, balance) as env:
            ...

pytest loads the plugin automatically; `-p no:trypact` disables it. The coordinator is imported only
when a test uses the fixture.
"""

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from trypact._participant.participant import Participant
    from trypact.testing import Environment

_environments: "pytest.StashKey[list[Environment]]" = pytest.StashKey()


@pytest.fixture
def trypact_env(request: pytest.FixtureRequest) -> "Callable[..., Environment]":
    """Return a function that creates an `Environment`, for `async with` or `with`.

    Its arguments are the participants, and the keyword arguments of `Environment`. If the test
    fails, its report shows the timelines of all transactions.
    """
    from trypact.testing import Environment

    environments = request.node.stash.setdefault(_environments, [])

    def make(*participants: "Participant", **options: Any) -> Environment:
        env = Environment(participants, **options)
        environments.append(env)
        return env

    return make


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the timelines to the report of a failed test."""
    report = yield
    if report.failed:
        for env in item.stash.get(_environments, []):
            report.sections.append(("trypact timeline", env.timeline() or "no transactions"))
    return report
