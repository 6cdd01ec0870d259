"""The two distributions: their files, their versions and their dependencies."""

import ast
import importlib.metadata
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.repository import PACKAGES, ROOT, python, texts
from tests.support.requirements import GROUPS, SHOP, TRYPACT, expanded, pins_of

pytestmark = pytest.mark.reads_repository

# The requirements that each package may import, including those of optional features.
MAY_IMPORT = {
    "trypact": [
        "trypact[django,mongodb,msgspec,otel,psycopg,redis,testing,tls]",
        "trypact[kafka,nats,rabbitmq,rocketmq]",
        # For `trypact participant serve` and `trypact outbox relay`, which come with the extra
        # `server`.
        "jsonschema",
        "prometheus-client",
        # An application that imports the integration for its framework has installed it.
        "flask",
        "starlette",
        "werkzeug",
    ],
    "trypact_coordinator": ["trypact[server]"],
    "trypact_shop": ["trypact-shop", "trypact[kafka,nats,rabbitmq,rocketmq]"],
}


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


def test_extras_repeat_the_extra_sqlalchemy_instead_of_naming_it() -> None:
    extras = TRYPACT["optional-dependencies"]

    for extra, lines in extras.items():
        names = {Requirement(line).name for line in lines}
        assert "trypact" not in names, extra
        assert "sqlalchemy" not in names or {*extras["sqlalchemy"]} <= {*lines}, extra


@pytest.mark.parametrize("package", PACKAGES)
def test_package_imports_only_declared_dependencies(package: str) -> None:
    providers = importlib.metadata.packages_distributions()

    def declared(path: str) -> set[str]:
        is_suite = "/journal_conformance/" in path
        lines = ["trypact[server,testing]"] if is_suite else MAY_IMPORT[package]
        return {canonicalize_name(found.name) for found in expanded(lines)}

    # Only type checkers import these.
    builtin = {*sys.stdlib_module_names, "psycopg_pool", "requests"}
    # The SDK extends Alembic only if the application has installed it.
    builtin.add("alembic")
    undeclared = {
        f"{source.path} imports {module}"
        for source in python()
        if source.path.startswith(f"{PACKAGES[package]}/")
        for module in set(imported_modules(source.tree)) - builtin - set(PACKAGES)
        if declared(source.path).isdisjoint(map(canonicalize_name, providers.get(module, [])))
    }

    assert undeclared == set()


def versions_of(group: str) -> set[tuple[str, str]]:
    return {(pin.name, str(pin.specifier).removeprefix("==")) for pin in pins_of(group)}


def test_larger_groups_only_add_to_the_pinned_versions() -> None:
    assert versions_of("shop") <= versions_of("test") <= versions_of("dev")
    assert versions_of("coordinator") <= versions_of("shop")
    assert versions_of("build") <= versions_of("shop")


@pytest.mark.parametrize("group", ["build", "coordinator", "shop", "test", "dev"])
def test_pinned_versions_satisfy_the_dependency_group(group: str) -> None:
    pins = versions_of(group)

    unsatisfied = [
        str(requirement)
        for requirement in expanded(GROUPS[group])
        if not any(name == requirement.name and pin in requirement.specifier for name, pin in pins)
    ]

    assert unsatisfied == [], "run `make requirements`"


# The texts that precede the current version. Other mentions of a version are about that release.
BEFORE_VERSION = (
    r"\btrypact(?:-shop)?[:-]",
    r"<artifactId>trypact</artifactId>\s*<version>",
    r"<groupId>example</groupId>\s*<artifactId>.+\s*<version>",
    r'"name": "trypact",\s*"version": "',
    r"(?m:^Version )(?=\S+ is \[tested)",
    r"(?m:^app\d:7000 +app\d:7000 +)",
)


def test_manifests_and_pages_name_the_current_version() -> None:
    mention = re.compile(rf"(?:{'|'.join(BEFORE_VERSION)})(\d+\.\d+\.\d+)")
    outdated = {
        f"{source.path}:{len(source.text[: found.end()].splitlines())}"
        for source in texts(".md", "pom.xml", ".yaml", "Dockerfile", "package-lock.json")
        if not source.is_test and source.path != "CHANGELOG.md"
        for found in mention.finditer(source.text)
        if found[1] != TRYPACT["version"]
    }

    assert not outdated, "\n".join([f"write {TRYPACT['version']} in:", *sorted(outdated)])
