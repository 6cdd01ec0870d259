"""Runs pytest so that no selected test can be left out unnoticed."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree

from tests.support.repository import ROOT
from tests.support.servers.process import command_prefix

_OPTIONS = ("-q", "--dist=worksteal", "--require-all", "--keep-logs=build/test-logs")


def run_pytest(*arguments: str, workers: int = 1, is_dry_run: bool = False) -> int:
    """Run tests, and return their number. Raises SystemExit if one fails or is skipped.

    `--require-all` alone would still skip tests that lack a namespace or the last release. A dry
    run only collects the tests, and checks that their programs and namespaces are available.
    """
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "junit.xml"
        command = [*command_prefix(), sys.executable, "-m", "pytest", *_OPTIONS, f"-n{workers}"]
        command += ["--setup-plan" if is_dry_run else "--durations=10", f"--junit-xml={report}"]
        # The caller's options could deselect tests.
        environment = {**os.environ, "PYTEST_ADDOPTS": ""}
        if code := subprocess.call([*command, *arguments], cwd=ROOT, env=environment):
            raise SystemExit(f"pytest has exited with code {code}")
        cases = ElementTree.parse(report)
    if skipped := cases.findall(".//skipped"):
        raise SystemExit(f"every test of a part must run, but pytest has skipped {len(skipped)}")
    return len(cases.findall(".//testcase"))
