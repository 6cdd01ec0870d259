"""Importing the SDK changes no other library."""

import subprocess
import sys

import pytest

from tests.support.repository import ROOT

pytestmark = pytest.mark.processes


def run_program(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.sdk.import_effects", *arguments]
    process = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    assert process.returncode == 0, process.stderr
    return process.stdout


def test_importing_every_module_of_the_sdk_changes_no_other_library() -> None:
    libraries = run_program().split()
    assert {"pymongo", "sqlalchemy.orm", "django.db", "psycopg", "redis", "grpc"} <= set(libraries)
    # This client reconfigures logging when it is imported, unless one of its modules is replaced.
    assert [name for name in libraries if name.startswith("rocketmq")] == []

    assert run_program(*libraries).splitlines() == []
