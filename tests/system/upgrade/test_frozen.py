"""The contracts and the stored formats of the last release have changed only compatibly."""

import shutil
from pathlib import Path

import pytest
import yaml

from tests.support.repository import ROOT
from tests.system.upgrade import frozen
from tests.system.upgrade.edits import JOURNAL, edit
from tests.system.upgrade.frozen import Check
from tests.system.upgrade.openapi_changes import incompatible_changes

pytestmark = pytest.mark.reads_repository

DJANGO = "sdk/trypact/django/migrations/0001_initial.py"
REVOCATION = "sdk/trypact/django/migrations/0002_revoke_public_roles.py"
ROUTINES = "sdk/trypact/fence/_routines"
FORMATS = "tests/system/upgrade/formats"
OPENAPI = (ROOT / "proto/openapi.yaml").read_text()
# libyaml is ten times as fast, which matters for so many cases.
LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@pytest.mark.parametrize("check", frozen.CHECKS)
def test_working_tree_is_compatible_with_the_release(release: Path, check: Check) -> None:
    complaints = list(check(release, ROOT))

    assert not complaints, "\n".join(["see docs/how-to/upgrade.md", *complaints])


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of the frozen files, in which a test plants a change."""
    for folder in ("proto", JOURNAL, Path(DJANGO).parent, ROUTINES, FORMATS):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    changelog = "# Changelog\n\n## Unreleased\n\n## 1.0.0\n\nRun `trypact fence sql`.\n"
    (tmp_path / "CHANGELOG.md").write_text(changelog)
    return tmp_path


@pytest.mark.parametrize(
    ("check", "path", "old", "new", "complaint"),
    [
        (
            frozen.grpc_contract,
            "proto/trypact/v1/initiator.proto",
            "string xid",
            "bytes xid",
            "type",
        ),
        (frozen.http_contract, "proto/openapi.yaml", "/commit:", "/confirm:", "is removed"),
        *(
            (frozen.migrations, f"{JOURNAL}/{name}/0001_initial.sql", " NOT NULL,", ",", "released")
            for name in ("sqlite", "postgres", "mysql")
        ),
        (frozen.migrations, DJANGO, "max_length=128", "max_length=200", "released"),
        (frozen.migrations, REVOCATION, ".public_roles import", ".urls import", "released"),
        (frozen.stored_formats, f"{FORMATS}/transaction_1.txt", "01", "02", "released"),
        (frozen.stored_formats, f"{FORMATS}/participant_1.txt", "(128)", "(200)", "released"),
        (frozen.fence_routines, f"{ROUTINES}/mysql.sql", "(128)", "(200)", "no longer has"),
        (frozen.fence_routines, f"{ROUTINES}/mysql.sql", "ok(body L", "ok(call L", "no longer has"),
        (frozen.fence_routines, f"{ROUTINES}/postgresql.sql", "ok(body text", "ok(b", "no longer"),
    ],
)
def test_check_reports_an_incompatible_change(
    tree: Path, check: Check, path: str, old: str, new: str, complaint: str
) -> None:
    edit(tree / path, old, new)

    assert complaint in "\n".join(check(ROOT, tree))


def test_checks_accept_additions_comments_and_changes_of_the_shop(tree: Path) -> None:
    edit(tree / "proto/trypact/v1/initiator.proto", "string xid", "bool new = 99; string xid")
    edit(tree / "proto/trypact_shop/v1/order.proto", "  string ", "  bytes ")
    edit(tree / JOURNAL / "mysql/0001_initial.sql", "CREATE", "-- A comment.\nCREATE")
    (tree / JOURNAL / "mysql/0999_add_table.sql").write_text("CREATE TABLE new (n INT);")
    (tree / FORMATS / "transaction_999.txt").write_text("02")

    assert [complaint for check in frozen.CHECKS for complaint in check(ROOT, tree)] == []


def test_migration_check_reports_a_number_that_is_released(tree: Path) -> None:
    (tree / JOURNAL / "sqlite/0001_add_table.sql").write_text("CREATE TABLE new (n INT);")

    (complaint,) = frozen.migrations(ROOT, tree)

    assert "needs a higher number" in complaint


def test_routine_check_accepts_a_new_body_only_with_a_note_in_the_changelog(tree: Path) -> None:
    edit(tree / ROUTINES / "postgresql.sql", "BEGIN\n", "BEGIN\n  PERFORM 1;\n")
    edit(tree / "CHANGELOG.md", "## Unreleased\n", "## Unreleased\n\nSkip `trypact fence sql`.\n")
    (complaint,) = frozen.fence_routines(ROOT, tree)
    edit(tree / "CHANGELOG.md", "## Unreleased\n", "## Unreleased\n\nRun `trypact fence sql`.\n")

    assert "the changelog must tell users" in complaint
    assert list(frozen.fence_routines(ROOT, tree)) == []


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        # Requests of initiators.
        ("required: [name]", "required: [name, branches]", False),
        ("required: [name]", "required: []", True),
        ("pivot: {type: boolean}", "pivot: {type: string}", False),
        ("pivot: {type: boolean}", "turn: {type: boolean}", False),
        ("pivot: {type: boolean}", "pivot: {type: boolean}\n        new: {type: string}", True),
        ("pending, decided, settled]", "pending, settled]", False),
        ("pending, decided, settled]", "pending, decided, settled, closed]", True),
        ("maximum: 1000", "maximum: 999", False),
        ("maximum: 1000", "maximum: 1001", True),
        ("minItems: 1", "minItems: 2", False),
        ("name: until\n", "name: until\n      required: true\n", False),
        ("required: [operation, ok]", "required: [operation, ok, expires_at]", False),
        ("    get:\n", "    delete:\n", False),
        ("    get:\n", "    delete: {responses: {}}\n    get:\n", True),
        ("scheme: bearer", "scheme: basic", False),
        ("example: t-1", "example: t-2", True),
        # Responses to initiators.
        ("required: [status, title, code, detail]", "required: [status, title, detail]", False),
        ("[status, title, code, detail]", "[status, title, code, detail, reason]", True),
        ("[undecided, confirm, cancel]", "[undecided, confirm, cancel, both]", False),
        # Calls of participants, and their responses.
        ("[confirm, cancel, null]", "[confirm, cancel, both, null]", False),
        ("initiator, metadata, payload]", "metadata, payload]", False),
        ("required: [refused]", "required: [refused, failed]", False),
        ("[handler_failed, ", "[handler_failed, new, ", True),
        ('/Databases"\n', f'/Databases"\n{" " * 18}- type: string\n', True),
        ('- $ref: "#/components/schemas/Databases"', "", False),
        (" cursor: {type: string}", ' cursor: {oneOf: [{type: "null"}, {type: string}]}', False),
    ],
)
def test_openapi_comparison_depends_on_the_direction_of_the_data(
    old: str, new: str, is_compatible: bool
) -> None:
    assert old in OPENAPI
    documents = (yaml.load(text, LOADER) for text in (OPENAPI, OPENAPI.replace(old, new, 1)))

    complaints = list(incompatible_changes(*documents))

    assert (not complaints) == is_compatible, complaints
