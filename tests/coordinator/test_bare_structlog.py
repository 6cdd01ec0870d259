"""A coordinator spends no memory on the optional libraries of structlog."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from trypact_coordinator.cli import serve
serve._run = lambda settings, ready, **_: None
serve.serve(["--journal", "memory:"], standalone_mode=False)
import trypact_coordinator.bootstrap, trypact_coordinator.server.http_server
print(sorted({"structlog", "rich", "greenlet"} & sys.modules.keys()))
import rich.console
"""


@pytest.mark.processes
def test_serve_imports_structlog_without_rich_which_can_still_be_imported_later():
    ran = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)

    assert (ran.stdout, ran.stderr) == ("['structlog']\n", "")
