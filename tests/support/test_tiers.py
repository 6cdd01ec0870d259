"""The plugin of tests/tiers.py, in a run of sample tests on a machine without servers."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.repository import ROOT
from tests.tiers import quick_files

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
    (folder / "quick.txt").write_text("# A comment.\n\ntest_sample.py\n")
    (folder / "test_sample.py").write_text(SAMPLE)
    (folder / "test_unlisted.py").write_text("def test_unlisted(): ...")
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


def test_quick_tier_does_not_import_an_unlisted_file(run: Run, tmp_path: Path) -> None:
    (tmp_path / "tests/test_unlisted.py").write_text("import a_missing_package")

    assert names_with("PASSED", run("-m", "quick", "-k", "plain")) == {"plain"}


def test_quick_list_is_rejected_when_a_file_is_missing(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/quick.txt").write_text("test_renamed.py")

    with pytest.raises(pytest.UsageError, match="no file matches test_renamed"):
        quick_files(tmp_path)


def test_combinations_tier_has_the_driver_that_is_not_selected(run: Run) -> None:
    assert names_with("PASSED", run("-m", "combinations")) == {"driver[aiosqlite]"}


def test_extended_tier_names_missing_programs(run: Run) -> None:
    output = run("-m", "extended")

    assert names_with("PASSED", output) == {"long", "unlisted"}
    assert (
        "2  missing redis\nTo run them on Debian or Ubuntu: sudo apt-get install redis-" in output
    )


def test_require_all_fails_tests_of_missing_programs(run: Run) -> None:
    output = run("-m", "extended or lint", "--require-all")

    assert names_with("PASSED", output) == {"long", "unlisted", "files"}
    assert names_with("ERROR", output) == {"fixture", "parameter[redis]"}
