"""Repository-wide checks: rules, import layers, generated files."""

import ast
import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repo_rules.__main__ import complaints
from tests.repo_rules.repository import ROOT, files, python

BIN = Path(sys.executable).parent


@pytest.mark.long
def test_repository_follows_its_rules() -> None:
    found = complaints()

    assert not found, "\n".join(["", *found])


def test_import_layers_hold() -> None:
    ran = subprocess.run(
        [BIN / "lint-imports", "--no-logo"], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_top_level_folders_have_no_init_module() -> None:
    """A top-level `proto/__init__.py` would shadow the installed package `proto`."""
    wrong = [path for path in files() if path.count("/") == 1 and path.endswith("__init__.py")]

    assert wrong == []


def test_grpc_options_exist_in_the_library() -> None:
    """gRPC ignores unknown options. Their names often differ from those of its C macros."""
    library = Path(importlib.import_module("grpc._cython.cygrpc").__file__ or "").read_bytes()
    options = {
        node.value
        for source in python()
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Constant)
        and re.fullmatch(r"grpc\.[a-z][a-z0-9_.]+", str(node.value))
    }

    assert "grpc.keepalive_time_ms" in options
    assert {name for name in options if str(name).encode() not in library} == set()


@pytest.mark.parametrize(
    "tool",
    [
        "stubs",
        "diagrams",
        "reference",
        "command_reference",
        "sdk_reference",
        "protocol_reference",
    ],
)
@pytest.mark.long
def test_generated_files_are_fresh(tool: str) -> None:
    command = [sys.executable, f"tools/{tool}.py", "--check"]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert ran.returncode == 0, ran.stdout + ran.stderr
