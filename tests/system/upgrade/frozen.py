"""The checks of docs/how-to/upgrade.md that only read files.

Each check compares two trees, and returns a complaint for each incompatible change.
"""

import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import yaml

from tests.support.servers.process import BIN
from tests.system.upgrade.openapi_changes import incompatible_changes

MIGRATIONS = (
    "coordinator/trypact_coordinator/journal/migrations/*/[0-9]*.sql",
    "sdk/trypact/django/migrations/[0-9]*.py",
)
# A database runs each migration only once, so an edit would not reach the existing databases. The
# new path of a module that has only moved changes nothing in a database, and is accepted.
MOVED_MODULES = {"trypact._security.public_roles": "trypact._shared.security.public_roles"}
FORMATS = "tests/system/upgrade/formats"
ROUTINES = "sdk/trypact/fence/_routines"
# The intended changes of the HTTP contract, each with the words of its upgrade step.
CONTRACT_STEPS = {"shared_results > maxItems: was 8": "accept more than eight `shared_results`"}
# The changelog has this instruction if users must install the routines again.
INSTALL_ROUTINES = "Run `trypact fence sql`"

_COMMENT = re.compile(r"(?m)^\s*(--|#).*$")
# The table, and the signatures of the routines without a leading underscore.
_INTERFACE = re.compile(
    r"CREATE TABLE .*?;|(?:FUNCTION|PROCEDURE) trypact_\w+\(.*?(?= LANGUAGE| SQL SECURITY)"
)
# Statements that only remove routines, on MySQL and on PostgreSQL. They install nothing.
_DROP = re.compile(
    r"DROP PROCEDURE IF EXISTS \w+ \$\$ | DO \$\$(?:(?!END \$\$;).)*DROP FUNCTION.*?END \$\$;"
)
_BUF_FOUND_CHANGES = 100

Check = Callable[[Path, Path], Iterator[str]]


def grpc_contract(released: Path, current: Path) -> Iterator[str]:
    command = [BIN / "buf", "breaking", current / "proto", "--against", released / "proto"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode in (0, _BUF_FOUND_CHANGES), done.stderr
    yield from done.stdout.splitlines()


def http_contract(released: Path, current: Path) -> Iterator[str]:
    texts = ((tree / "proto/openapi.yaml").read_text() for tree in (released, current))
    for change in incompatible_changes(*map(yaml.safe_load, texts)):
        steps = (step for keyword, step in CONTRACT_STEPS.items() if keyword in change)
        if not any(step in (current / "CHANGELOG.md").read_text() for step in steps):
            yield change


def migrations(released: Path, current: Path) -> Iterator[str]:
    for pattern in MIGRATIONS:
        yield from _changed_files(released, current, pattern)
        old = _paths(released, pattern)
        for path in _paths(current, pattern) - old:
            if any(one.parent == path.parent and one.name[:4] >= path.name[:4] for one in old):
                yield f"{path}: needs a higher number than the released migrations"


def stored_formats(released: Path, current: Path) -> Iterator[str]:
    return _changed_files(released, current, f"{FORMATS}/*")


def fence_routines(released: Path, current: Path) -> Iterator[str]:
    newest_changes = (current / "CHANGELOG.md").read_text().split("\n## ")[1]
    # CREATE TABLE IF NOT EXISTS changes no existing table, so only a conversion can do that.
    conversion = "sdk/trypact/_database/conversion.py"
    adds_conversion = (current / conversion).exists() and not (released / conversion).exists()
    for path in _paths(released, f"{ROUTINES}/*.sql"):
        old, new = (_DROP.sub("", _code(tree / path)) for tree in (released, current))
        for part in set(_INTERFACE.findall(old)) - set(_INTERFACE.findall(new)):
            if not (adds_conversion and part.startswith("CREATE TABLE")):
                yield f"{path}: no longer has {part}"
        if old != new and INSTALL_ROUTINES not in newest_changes:
            yield f"{path}: is changed, so the changelog must tell users: {INSTALL_ROUTINES}"


CHECKS = (grpc_contract, http_contract, migrations, stored_formats, fence_routines)


def _changed_files(released: Path, current: Path, pattern: str) -> Iterator[str]:
    for path in _paths(released, pattern):
        expected = _code(released / path)
        for old, new in MOVED_MODULES.items():
            expected = expected.replace(f"from {old} import ", f"from {new} import ")
        if _code(current / path) != expected:
            yield f"{path}: is released, and must stay unchanged; add another file"


def _paths(tree: Path, pattern: str) -> set[Path]:
    found = {path.relative_to(tree) for path in tree.glob(pattern)}
    assert found, f"{tree} has no files {pattern}"
    return found


def _code(file: Path) -> str:
    """Return a file without its comment lines and its layout; "" if it does not exist."""
    return " ".join(_COMMENT.sub("", file.read_text()).split()) if file.exists() else ""
