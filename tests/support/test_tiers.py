"""The plugin of tests/tiers.py, in a run of sample tests on a machine without servers."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.repository import ROOT

pytestmark = pytest.mark.long

SAMPLE = """
import subprocess, sys
import pytest
from tests.support.servers.nats import NatsServer

@pytest.fixture(scope="session")
def redis_server(): ...

def test_plain(): ...
def test_fixture(redis_server): ...
@pytest.mark.parametrize("store", ["sqlite", ("redis", "in a batch")], ids=["sqlite", "redis"])
def test_parameter(store, request): ...
@pytest.mark.parametrize("driver", ["sqlite", "aiosqlite"])
def test_driver(driver, request): ...
@pytest.mark.reads_repository
def test_files(): ...
@pytest.mark.long
def test_long(): ...
@pytest.mark.smoke
def test_smoke(processes): subprocess.run([sys.executable, "-S", "-c", ""])

def test_undeclared_class(): NatsServer()
def test_undeclared_fixture(request): request.getfixturevalue("redis_server")
def test_undeclared_process(): subprocess.run([sys.executable, "-S", "-c", ""])
"""

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, processes: None) -> Run:
    """Runs the sample with an empty PATH, and returns the output."""
    folder = tmp_path / "tests"
    folder.mkdir()
    (folder / "test_sample.py").write_text(SAMPLE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.tiers", "-q", "--tb=line", "-rpfE"]
    variables = {"PATH": "", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run(*arguments: str) -> str:
        return subprocess.run(
            [*command, *arguments], cwd=tmp_path, env=variables, capture_output=True, text=True
        ).stdout

    return run


def names_with(outcome: str, output: str) -> set[str]:
    lines = (line for line in output.splitlines() if line.startswith(outcome))
    return {line.split()[1].partition("::test_")[2] for line in lines}


def test_quick_tier_fails_tests_with_undeclared_needs(run: Run) -> None:
    output = run("-m", "quick")

    assert names_with("PASSED", output) == {"plain", "parameter[sqlite]", "driver[sqlite]", "smoke"}
    assert len(names_with("FAILED", output)) == 3
    for marker in ("nats", "redis", "processes"):
        assert f"the test needs `@pytest.mark.{marker}`" in output


@pytest.mark.parametrize("name", ["test_new.py", "new_test.py", "new_folder/test_new.py"])
def test_quick_tier_runs_a_new_file(run: Run, tmp_path: Path, name: str) -> None:
    file = tmp_path / "tests" / name
    file.parent.mkdir(exist_ok=True)
    file.write_text("def test_added(): assert False")

    assert names_with("FAILED", run("-m", "quick", "-k", "added")) == {"added"}


@pytest.mark.parametrize(("tier", "name"), [("quick", "plain"), ("lint", "files")])
def test_tier_does_not_import_the_files_of_other_tiers(
    run: Run, tmp_path: Path, tier: str, name: str
) -> None:
    marks = ["pytest.mark.long", "[\n    pytest.mark.timeout(9),\n    pytest.mark.redis,\n]"]
    for number, mark in enumerate(marks):
        file = tmp_path / f"tests/test_{number}.py"
        file.write_text(f"import a_missing_package\npytestmark = {mark}\n")

    assert names_with("PASSED", run("-m", tier, "-k", name)) == {name}


def test_combinations_tier_has_the_driver_that_is_not_selected(run: Run) -> None:
    assert names_with("PASSED", run("-m", "combinations")) == {"driver[aiosqlite]"}


def test_extended_tier_names_missing_programs(run: Run) -> None:
    output = run("-m", "extended")

    assert names_with("PASSED", output) == {"long"}
    assert (
        "2  missing redis\nTo run them on Debian or Ubuntu: sudo apt-get install redis-" in output
    )


def test_require_all_fails_tests_of_missing_programs(run: Run) -> None:
    output = run("-m", "extended or lint", "--require-all")

    assert names_with("PASSED", output) == {"long", "files"}
    assert names_with("ERROR", output) == {"fixture", "parameter[redis]"}
