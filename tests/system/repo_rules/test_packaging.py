"""The two distributions: their files, their versions and their dependencies."""

import ast
import importlib.metadata
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.repository import PACKAGES, ROOT, python

pytestmark = pytest.mark.reads_repository

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
TRYPACT = PYPROJECT["project"]
SHOP = tomllib.loads((ROOT / "participants/pyproject.toml").read_text())["project"]
# The requirements that each package may import, including those of optional features.
MAY_IMPORT = {
    "trypact": [
        "trypact[django,mongodb,msgspec,otel,psycopg,redis,testing]",
        "trypact[kafka,nats,rabbitmq,rocketmq]",
    ],
    "trypact_coordinator": ["trypact[server]"],
    "trypact_shop": ["trypact-shop", "trypact[kafka,nats,rabbitmq,rocketmq]"],
}


def expanded(lines: list[Any]) -> Iterator[Requirement]:
    """Return the requirements on other projects, through our own distributions and extras."""
    for requirement in (Requirement(line) for line in lines if isinstance(line, str)):
        project = {"trypact": TRYPACT, "trypact-shop": SHOP}.get(requirement.name)
        if project is None:
            yield requirement
            continue
        yield from expanded(project["dependencies"])
        for extra in requirement.extras:
            yield from expanded(project["optional-dependencies"][extra])


def imported_modules(tree: ast.Module) -> Iterator[str]:
    """Return the top-level names of the modules that a module imports."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


@pytest.mark.parametrize(
    ("folder", "packages"),
    [(".", ["trypact", "trypact_coordinator"]), ("participants", ["trypact_shop"])],
)
def test_wheel_has_exactly_the_files_of_its_packages(
    folder: str, packages: list[str], tmp_path: Path
) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "--target=wheel", "-d", tmp_path]
    subprocess.run(build, cwd=ROOT / folder, capture_output=True, check=True)
    (path,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(path) as wheel:
        packed = {name for name in wheel.namelist() if ".dist-info/" not in name}
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT)

    assert packed == {
        package + path.removeprefix(PACKAGES[package])
        for package in packages
        for path in listed.decode().splitlines()
        if path.startswith(f"{PACKAGES[package]}/")
    }


def test_shop_requires_trypact_of_its_own_version() -> None:
    (required,) = (line for line in SHOP["dependencies"] if line.startswith("trypact["))

    assert SHOP["version"] == TRYPACT["version"]
    assert Requirement(required).specifier == f"=={TRYPACT['version']}"


@pytest.mark.parametrize("package", PACKAGES)
def test_package_imports_only_declared_dependencies(package: str) -> None:
    providers = importlib.metadata.packages_distributions()

    def declared(path: str) -> set[str]:
        is_suite = "/journal_conformance/" in path
        lines = ["trypact[server,testing]"] if is_suite else MAY_IMPORT[package]
        return {canonicalize_name(found.name) for found in expanded(lines)}

    # Only type checkers import these.
    builtin = {*sys.stdlib_module_names, "psycopg_pool", "typing_extensions"}
    undeclared = {
        f"{source.path} imports {module}"
        for source in python()
        if source.path.startswith(f"{PACKAGES[package]}/")
        for module in set(imported_modules(source.tree)) - builtin - set(PACKAGES)
        if declared(source.path).isdisjoint(map(canonicalize_name, providers.get(module, [])))
    }

    assert undeclared == set()


def pins_of(group: str) -> dict[str, str]:
    text = (ROOT / f"requirements/{group}.txt").read_text()
    return dict(line.split()[0].split("==") for line in text.splitlines() if line[:1].isalpha())


def test_larger_groups_only_add_to_the_pinned_versions() -> None:
    assert pins_of("shop").items() <= pins_of("test").items() <= pins_of("dev").items()
    assert pins_of("coordinator").items() <= pins_of("shop").items()
    assert pins_of("build").items() <= pins_of("shop").items()


@pytest.mark.parametrize("group", ["build", "coordinator", "shop", "test", "dev"])
def test_pinned_versions_satisfy_the_dependency_group(group: str) -> None:
    pins = pins_of(group)
    groups = PYPROJECT["dependency-groups"]

    unsatisfied = [
        str(requirement)
        for requirement in expanded(groups[group])
        if (pin := pins.get(canonicalize_name(requirement.name))) is None
        or pin not in requirement.specifier
    ]

    assert unsatisfied == [], "run `make requirements`"
