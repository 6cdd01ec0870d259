"""Pytest plugin: the fixture `trypact_env`, and timelines in the reports of failed tests.

    async def test_an_order_is_placed(trypact_env):
        async with trypact_env(inventory, balance) as env:
            ...

pytest loads the plugin automatically; `-p no:trypact` disables it. The coordinator is imported only
when a test uses the fixture.
"""

from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from trypact._participant.participant import Participant
    from trypact.testing import Environment

_environments: "pytest.StashKey[list[Environment]]" = pytest.StashKey()


@pytest.fixture
def trypact_env(request: pytest.FixtureRequest) -> "Iterator[Callable[..., Environment]]":
    """Return a function that creates an `Environment`, for `async with` or `with`.

    Its arguments are the participants, and the keyword arguments of `Environment`. If the test
    fails, its report shows the timelines of all transactions. From its first fixture to its last,
    the test neither calls a real coordinator nor registers a participant there.
    """
    from trypact._client.redirection import isolated
    from trypact.testing import Environment

    environments = request.node.stash.setdefault(_environments, [])

    def make(*participants: "Participant", **options: Any) -> Environment:
        env = Environment(participants, **options)
        environments.append(env)
        return env

    # For `request.getfixturevalue`, which `item.fixturenames` does not show in advance.
    with isolated():
        yield make


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Isolate a test that uses `trypact_env`, including fixtures that start before that fixture."""
    if "trypact_env" not in getattr(item, "fixturenames", ()):
        return (yield)
    from trypact._client.redirection import isolated

    with isolated():
        return (yield)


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
