"""A pytest plugin that assigns each test to one tier, from what the test needs.

* `soak` (`make soak`): the test has this marker, because it takes too long for each commit.
* `combinations` (`make soak`): the case repeats a test with another server, driver or parameter,
  and the rule of combinations.py has not selected it.
* `lint` (`make lint`): the test has the marker `reads_repository`, and needs no program.
* `quick` (`make test`): the test needs no program of `PROGRAMS`. It has none of the markers `SLOW`,
  unless it is also marked `smoke`. This is the default, so a new test runs without further steps.
* `extended` (added by `make test-all`): all other tests.

A test gets its markers from its fixtures and parameters, or declares them itself. The tiers cannot
become wrong, because a test fails if it starts a program without the marker, or a Python process
in the quick tier.

`make test` does not import a file whose `pytestmark` puts all its tests into other tiers, so such a
file may import packages that `make test` does not install.
"""

import os
import re
import sys
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.combinations import DRIVERS, Case, not_selected
from tests.support.servers import programs
from tests.support.servers.names import has_namespaces
from tests.support.servers.process import BIN
from tests.support.servers.programs import (
    PROGRAMS,
    ROCKETMQ_VARIABLE,
    check_marker,
    find,
    install_command,
)

MARKERS = {
    "lint": "tier of `make lint`; assigned by tests/tiers.py",
    "quick": "tier of `make test`; assigned by tests/tiers.py",
    "extended": "tier that `make test-all` adds; assigned by tests/tiers.py",
    "combinations": "tier of `make soak` with the further cases of a test; see combinations.py",
    "soak": "tier of `make soak`: takes too long to run for each commit",
    "reads_repository": "checks files of the repository, as a linter does",
    "processes": "starts Python processes",
    "shares_processes": "uses processes that start once for each database; see combinations.py",
    "one_case": "runs only one case on each database for each commit; see combinations.py",
    "smoke": "runs in `make test` although it starts processes",
    "long": "takes too long for `make test`, or imports a package that it does not install",
    "real_time": "depends on real time, so a very busy machine can make it fail",
    "linux": "needs Linux, for example /proc",
    "namespaces": "needs the right to create a mount namespace of Linux",
    "rocketmq": f"needs the server that {ROCKETMQ_VARIABLE} names; skipped without it",
    **{name: f"needs {program.files[0]}" for name, program in PROGRAMS.items()},
}
MARKER_OF_FIXTURE = {
    "processes": "processes",
    "postgres_server": "postgres",
    "pooler": "pgbouncer",
    "mariadb_server": "mariadb",
    "mysql_server": "mysql",
    "galera_cluster": "galera",
    "redis_server": "redis",
    "redis_sentinel": "redis",
    "redis_cluster": "redis",
    "mongodb_server": "mongodb",
    "mongodb_cluster": "mongodb",
    "nats_server": "nats",
    "rabbitmq_server": "rabbitmq",
    "kafka_server": "kafka",
    "rocketmq_server": "rocketmq",
    "zookeeper_server": "zookeeper",
    "chromium": "chromium",
}
# The values of parameters with which a fixture selects a server at run time.
PARAMETERS_OF_MARKER = {
    **{server: drivers for server, drivers in DRIVERS.items() if server in PROGRAMS},
    "galera": {"galera"},
    "nats": {"jetstream"},
    "rabbitmq": {"rabbitmq"},
    "kafka": {"kafka"},
    "rocketmq": {"rocketmq"},
}
SLOW = {"processes", "long", "real_time"}
_SERVERS_AND_TOOLS = {*PROGRAMS, "rocketmq"}
_AND = " & "
# The statement continues over the indented lines that follow it.
_PYTESTMARK = re.compile(r"^pytestmark = .*(?:\n .*)*", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--require-all",
        action="store_true",
        help="fail the tests whose programs are missing, instead of skipping them",
    )


def pytest_configure(config: pytest.Config) -> None:
    for name, description in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {description}")
    sys.addaudithook(_check_process)


@pytest.fixture(scope="session")
def processes() -> None:
    """A fixture that starts Python processes requests this one, to mark its tests."""


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` and `make lint` from importing the files of which they would run nothing."""
    tier = config.getoption("markexpr")
    if tier not in ("quick", "lint"):
        return None
    return None if collection_path in _paths_of_tier(config, tier) else True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Add the derived markers and the tier, before `-m` selects tests."""
    for item in items:
        for name in {*_markers_of_fixtures(item.fixturenames), *_markers_of_parameters(item)}:
            item.add_marker(name)
    markers = {item: _markers(item) for item in items}
    combinations = not_selected(
        Case(
            item.nodeid,
            _selecting_values(item),
            is_slow=bool(markers[item] & SLOW),
            shares_processes="shares_processes" in markers[item],
            needs_one_case="one_case" in markers[item] and _tier(markers[item]) != "quick",
        )
        for item in items
        if "soak" not in markers[item]
    )
    for item in items:
        tier = _tier(markers[item])
        # `make test` keeps its crash on SQLite, even if the rule selects a server for that test.
        is_kept = tier == "quick" and "smoke" in markers[item]
        item.add_marker("combinations" if item.nodeid in combinations and not is_kept else tier)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Function) -> Generator[None]:
    """Skip or fail a test whose programs are missing."""
    programs.markers_of_test = markers = _markers(item)
    missing = [name for name in PROGRAMS if name in markers and not find(name)]
    if missing and item.config.getoption("require_all"):
        pytest.fail(f"missing {', '.join(missing)}; {install_command(missing)}", pytrace=False)
    if "linux" in markers and sys.platform != "linux":
        missing.append("linux")
    if "namespaces" in markers and not has_namespaces():
        missing.append("namespaces")
    if "rocketmq" in markers and not os.environ.get(ROCKETMQ_VARIABLE):
        missing.append(f"RocketMQ: set {ROCKETMQ_VARIABLE} (see tests/support/servers/rocketmq.py)")
    if missing:
        pytest.skip(_AND.join(f"missing {name}" for name in missing))  # noqa: TID251
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None]:
    """Check `getfixturevalue` too, which starts nothing if an earlier test started the server."""
    yield
    if request := getattr(item, "funcargs", {}).get("request"):
        for name in _markers_of_fixtures(request.fixturenames):
            check_marker(name)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown() -> None:
    """End the checks, because the teardown includes fixtures of earlier tests."""
    programs.markers_of_test = None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print which tests did not run, and the commands that run them."""
    if terminalreporter.config.getoption("markexpr") == "quick":
        terminalreporter.line(
            "Not run: the tests that need a server, start processes or are marked `long`. "
            "`make test-all` runs them."
        )
    reasons = [report.longrepr[2] for report in terminalreporter.stats.get("skipped", ())]
    # A test that needs two missing programs counts for both.
    skipped = Counter(each for one in reasons for each in one.removeprefix("Skipped: ").split(_AND))
    if skipped:
        terminalreporter.section("skipped tests", yellow=True)
    for reason, count in skipped.most_common():
        terminalreporter.line(f"{count:>6}  {reason}")
    if missing := [name for name in PROGRAMS if f"missing {name}" in skipped]:
        terminalreporter.line(f"To run them {install_command(missing)}")


def _tier(markers: set[str]) -> str:
    if "soak" in markers:
        return "soak"
    if markers & _SERVERS_AND_TOOLS:
        return "extended"
    if "reads_repository" in markers:
        return "lint"
    is_slow = markers & SLOW and "smoke" not in markers
    return "extended" if is_slow else "quick"


@cache
def _paths_of_tier(config: pytest.Config, tier: str) -> set[Path]:
    """Return the test files that can have tests of the tier, and the folders that contain them."""
    tests = config.rootpath / "tests"
    files = {file for pattern in config.getini("python_files") for file in tests.rglob(pattern)}
    selected = (file for file in files if _can_have_tier(file.read_text(), tier))
    return {path for file in selected for path in (file, *file.parents)}


def _can_have_tier(source: str, tier: str) -> bool:
    """Judge by the markers in a file's text, because the import is what `make test` must avoid."""
    if tier == "lint":
        return "mark.reads_repository" in source
    markers = set(re.findall(r"mark\.(\w+)", "".join(_PYTESTMARK.findall(source))))
    return _tier(markers) == "quick" or "mark.smoke" in source


def _markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def _markers_of_fixtures(names: Iterable[str]) -> Iterator[str]:
    return (MARKER_OF_FIXTURE[name] for name in names if name in MARKER_OF_FIXTURE)


def _markers_of_parameters(item: pytest.Function) -> Iterator[str]:
    values = set(_selecting_values(item))
    return (name for name, known in PARAMETERS_OF_MARKER.items() if values & known)


def _selecting_values(item: pytest.Function) -> tuple[str, ...]:
    """Return the values of the parameters that can select a server, which needs `request`."""
    if "request" in item.fixturenames and hasattr(item, "callspec"):
        return tuple(_strings(tuple(item.callspec.params.values())))
    return ()


def _strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, tuple):
        for each in value:
            yield from _strings(each)


def _check_process(event: str, arguments: tuple[Any, ...]) -> None:
    """Check the marker when a quick test starts the interpreter or a program beside it."""
    is_watched = event == "subprocess.Popen" and "quick" in (programs.markers_of_test or ())
    if is_watched and any(os.fsdecode(word).startswith(f"{BIN}/") for word in arguments[1]):
        check_marker("processes")
