"""Repository-wide checks: rules, import layers, dependencies, generated files."""

import ast
import importlib.metadata
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.repo_rules.__main__ import complaints
from tests.repo_rules.repository import PACKAGES, ROOT, files, python

BIN = Path(sys.executable).parent
# Extras of pyproject.toml that each package may import, in addition to the dependencies.
EXTRAS_OF = {
    "trypact": (
        "django",
        "msgspec",
        "nats",
        "otel",
        "psycopg",
        "rabbitmq",
        "redis",
        "server",
        "sqlalchemy",
        "testing",
    ),
    "trypact_coordinator": ("server",),
    "trypact_shop": ("nats", "rabbitmq", "redis", "sqlalchemy", "server", "shop"),
}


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


def test_imports_are_declared_in_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    providers = importlib.metadata.packages_distributions()
    undeclared = []
    for package, folder in PACKAGES.items():
        lines = list(project["dependencies"])
        for extra in EXTRAS_OF[package]:
            lines += project["optional-dependencies"][extra]
        declared = {canonicalize_name(Requirement(line).name) for line in lines}
        for source in python():
            if not source.path.startswith(f"{folder}/"):
                continue
            foreign = imported_modules(source.tree) - set(sys.stdlib_module_names) - set(PACKAGES)
            for module in foreign:
                names = {canonicalize_name(name) for name in providers.get(module, ["nothing"])}
                if not names & declared:
                    undeclared.append(f"{source.path}: imports {module} of {sorted(names)}")

    assert not undeclared, "\n".join(["", *undeclared])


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


def imported_modules(tree: ast.Module) -> set[str]:
    """Return the top-level names of the modules that a module imports."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found.add(node.module.partition(".")[0])
    return found


@pytest.mark.parametrize(
    "tool",
    [
        "stubs",
        "diagrams",
        "reference",
        "command_reference",
        "sdk_reference",
        "protocol_reference",
        "requirements",
    ],
)
@pytest.mark.long
def test_generated_files_are_fresh(tool: str) -> None:
    command = [sys.executable, f"tools/{tool}.py", "--check"]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert ran.returncode == 0, ran.stdout + ran.stderr
