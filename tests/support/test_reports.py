"""The plugin of tests/reports.py, in a run of sample tests with a worker process, as in CI."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository import ROOT
from tests.support.servers.process import MINIMAL_ENVIRONMENT

pytestmark = pytest.mark.processes

SAMPLE = """
import logging, os
import pytest
from tests.support.servers.process import ServerProcess

@pytest.fixture
def broken():
    ServerProcess(["echo", "port in use"]).wait()
    raise OSError

def test_passes(tmp_path):
    ServerProcess(["echo", "unrelated"]).wait()
    (tmp_path / "old.log").write_text("unrelated")
    os.utime(tmp_path / "old.log", (0, 0))

def test_fails(tmp_path):
    ServerProcess(["seq", "1001", "1100"]).wait()
    (tmp_path / "order.log").write_text("order lost")
    logging.warning("%s retries", 3)
    assert 1 + 1 == 3

def test_setup(broken): ...
"""


@pytest.mark.processes
def test_run_keeps_the_logs_of_failed_tests_and_prints_folder_times(tmp_path: Path) -> None:
    (tmp_path / "sample").mkdir()
    (tmp_path / "sample/test_sample.py").write_text(SAMPLE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.reports", "-p", "xdist.plugin", "-n1"]
    options = ["--keep-logs=kept", "--folder-times", f"--basetemp={tmp_path}/temporary"]
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    output = subprocess.run(
        [*command, *options],
        cwd=tmp_path,
        env=MINIMAL_ENVIRONMENT | variables,
        capture_output=True,
        text=True,
    ).stdout

    fails, setup = (
        {re.sub(r"-\d+$", "", log.stem): log.read_text() for log in folder.iterdir()}
        for folder in sorted((tmp_path / "kept").iterdir())
    )
    assert fails.keys() == {"pytest", "seq", "test_fails0-order"}
    assert "assert (1 + 1) == 3" in fails["pytest"]
    assert "3 retries" in fails["pytest"]
    assert len(fails["seq"].splitlines()) == 100
    assert fails["test_fails0-order"] == "order lost"
    assert setup["echo"] == "port in use\n"
    assert "1099\n1100\n" in output
    assert re.search(r"\d s +2 tests  sample\n", output)
