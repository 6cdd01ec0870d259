"""The examples of the last release never run with another meaning on today's libraries.

Each example prints the output and the rows that its release has documented. If it has a break in
`breaks/VERSION.toml`, it must fail as declared there, and print all that after its repair. The
second run matters most, because a loud break can hide a silent change in the same program.

With the libraries of their own release, the unchanged services must work with today's coordinator.

The cases also run on the working tree's examples, so that they still fit after the next release.
"""

import os
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from tests.sdk.languages.wallet import QUICK_JVM
from tests.support.language_services import TOOL_SECONDS_MAX, execute
from tests.support.pages import Block
from tests.support.repository import read
from tests.support.sessions import documented_session
from tests.support.tutorials import check_commands
from tests.system.examples.released import (
    BREAKS,
    FAILURES,
    RELEASED_FILES,
    RELEASED_PROGRAMS,
    Edit,
    copy_examples,
    copy_working_tree,
    repair,
)
from tests.system.examples.released_services import SERVICES, Example, with_built_jar, with_ending
from tests.system.examples.terminal import CommandFailed, Terminal, program_case

pytestmark = pytest.mark.long

RELEASED_SERVICES = [name for name in SERVICES if SERVICES[name].is_among(RELEASED_FILES)]
# These always import the installed SDK.
IN_PYTHON = ("after-checkout", "file", "fastapi", "python-payment", "stripe-checkout")


@pytest.fixture
def tree(release: Path, tmp_path: Path) -> Path:
    """A folder with the examples and pages of the release, and with today's libraries."""
    copy_examples(release, tmp_path)
    return tmp_path


@pytest.fixture
def next_tree(tmp_path: Path) -> Path:
    """The same folder as `tree` will be once the working tree is released."""
    copy_working_tree(tmp_path / "release")
    copy_examples(tmp_path / "release", tmp_path / "tree")
    return tmp_path / "tree"


@pytest.fixture
def examples(tree: Path) -> Path:
    """Replaces the folder of the fixture `terminal`."""
    return tree / "examples"


def marks_of(name: str) -> list[pytest.MarkDecorator]:
    return [getattr(pytest.mark, marker) for marker in SERVICES[name].markers]


def service_cases() -> list[object]:
    """Return a case for each unchanged example, and a second case if it needs a repair."""
    return [
        pytest.param(name, state, marks=marks_of(name))
        for name in RELEASED_SERVICES
        for state in (("unchanged", "repaired") if name in FAILURES else ("unchanged",))
    ]


def check_service(
    example: Example, blocks: list[Block], tree: Path, request: pytest.FixtureRequest
) -> None:
    """Build an example, run commands on the servers that it needs, and compare their output."""
    example.build(tree)
    blocks = with_built_jar(blocks, tree)
    mysql_url, postgres_url = (
        request.getfixturevalue(f"{server}_url") if server in example.markers else ""
        for server in ("mysql", "postgres")
    )
    if "zookeeper" in example.markers:
        port = request.getfixturevalue("zookeeper_server").port
        blocks = [replace(block, text=block.text.replace(":2181", f":{port}")) for block in blocks]

    def drop_databases() -> None:
        for url in filter(None, (mysql_url, postgres_url)):
            execute(url, *(f"DROP DATABASE IF EXISTS {name}" for name in example.databases))

    # The tests of today's pages create databases with the same names.
    drop_databases()
    request.addfinalizer(drop_databases)
    variables = {
        "EXAMPLES": str(tree / "examples"),
        # Dubbo locks the files of its caches, which are in the home folder.
        "JAVA_TOOL_OPTIONS": " ".join([*QUICK_JVM, f"-Duser.home={tree}"]),
        # The Spring tutorial runs Maven, which needs its settings and jars from the real home.
        "MAVEN_OPTS": f"-Duser.home={Path.home()} {os.environ.get('MAVEN_OPTS', '')}",
        "JAVA_HOME": os.environ.get("JAVA_HOME", ""),
    }
    check_commands(blocks, mysql_url, postgres_url, tree, **variables)


@pytest.mark.reads_repository
def test_each_project_of_the_working_tree_has_a_case(next_tree: Path) -> None:
    examples = next_tree / "examples"
    folders = {path for path in examples.iterdir() if path.is_dir()}
    for manifest in ("pom.xml", "go.mod", "main.go", "package.json"):
        folders |= {path.parent for path in examples.rglob(manifest)}
    covered = {name for example in SERVICES.values() for name in example.folders}

    missing = {str(folder.relative_to(examples)) for folder in folders} - covered
    assert not missing, "add a case to SERVICES in released_services.py"
    paths = [str(path.relative_to(examples)) for path in examples.rglob("*")]
    for example in SERVICES.values():
        assert example.is_among(paths)
        assert {"sh", "text"} <= {block.language for block in example.blocks(next_tree)}


@pytest.mark.reads_repository
def test_cases_and_breaks_fit_the_examples_of_the_release(examples: Path) -> None:
    assert set(RELEASED_PROGRAMS) == {program.name for program in examples.glob("*.py")}
    assert BREAKS.keys() <= {*RELEASED_SERVICES, *RELEASED_PROGRAMS}
    checkouts = {"fastapi", "go-checkout", "spring", "typescript-checkout"}
    assert checkouts | {name for name in SERVICES if "payment" in name} <= set(RELEASED_SERVICES)
    for name in RELEASED_SERVICES:
        assert {"sh", "text"} <= {each.language for each in SERVICES[name].blocks(examples.parent)}


@pytest.mark.reads_repository
def test_changelog_shows_each_repair_as_code_before_and_after() -> None:
    newest = read("CHANGELOG.md").text.split("\n## ")[1]
    diffs = "".join(re.findall(r"(?ms)^```diff\n(.*?)^```", newest)).splitlines()
    before = "\n".join(line[1:] for line in diffs if not line.startswith("+"))
    after = "\n".join(line[1:] for line in diffs if not line.startswith("-"))
    edits = [edit for each in BREAKS.values() for edit in each.edits if not edit.is_output]

    assert [edit for edit in edits if edit.before not in before or edit.after not in after] == []


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize(("name", "state"), service_cases())
def test_released_service_keeps_its_meaning_or_fails_at_once(
    name: str, state: str, tree: Path, request: pytest.FixtureRequest
) -> None:
    example = SERVICES[name]
    known = FAILURES.get(name)

    if known is None or state == "repaired":
        repair(name, tree)
        check_service(example, example.blocks(tree), tree, request)
    elif known.commands:
        blocks = with_ending(example.blocks(tree), known.instead_of, known.commands, known.output)
        check_service(example, blocks, tree, request)
        assert known.error in "".join(log.read_text() for log in tree.glob("*.log"))
    else:
        with pytest.raises(AssertionError, match=re.escape(known.error)):
            example.build(tree)


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=marks_of(name))
        for name in RELEASED_SERVICES
        if name not in IN_PYTHON
    ],
)
def test_service_with_a_released_library_works_with_the_new_coordinator(
    name: str, release: Path, tree: Path, request: pytest.FixtureRequest
) -> None:
    (tree / "sdk").unlink()
    shutil.copytree(release / "sdk", tree / "sdk")

    check_service(SERVICES[name], SERVICES[name].blocks(tree), tree, request)


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in SERVICES])
def test_case_fits_the_service_of_the_working_tree(
    name: str, next_tree: Path, request: pytest.FixtureRequest
) -> None:
    check_service(SERVICES[name], SERVICES[name].blocks(next_tree), next_tree, request)


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.maven
@pytest.mark.mysql
@pytest.mark.mariadb
@pytest.mark.processes
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_check_of_services_finds_a_confirm_that_releases_the_goods(
    tree: Path, request: pytest.FixtureRequest
) -> None:
    """Confirm and Cancel have the same type, so the shop compiles if they change places."""
    repair("spring", tree)
    Edit(
        "examples/java/shop/src/main/java/shop/storage/StorageApplication.java",
        before="storage::ship, storage::release",
        after="storage::release, storage::ship",
    ).apply(tree)
    first_order = with_ending(SERVICES["spring"].blocks(tree), "buy b", "", "")

    with pytest.raises(AssertionError, match=r"(?s)1620\s+placed\s+tea\s+100\s+held\s+0"):
        check_service(SERVICES["spring"], first_order, tree, request)


def test_check_of_programs_finds_a_comparison_that_is_always_false(
    tree: Path, examples: Path, coordinator: str
) -> None:
    repair("tcc.py", tree)
    Edit("examples/tcc.py", before=".rowcount == 0", after='.rowcount == "0"').apply(tree)

    with pytest.raises(AssertionError, match="confirmed: 10 free, -11 held"):
        Terminal(examples, coordinator, {}).check(documented_session("tcc.py", examples))


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.parametrize("program", [program_case(name) for name in RELEASED_PROGRAMS])
def test_released_program_keeps_its_meaning_or_fails_at_once(
    program: str, tree: Path, examples: Path, terminal: Terminal
) -> None:
    if known := FAILURES.get(program):
        steps = documented_session(program, examples)
        first_call = next(at for at, step in enumerate(steps) if not step.in_background)
        with pytest.raises(CommandFailed, match=re.escape(known.error)) as failure:
            terminal.check(steps[: first_call + 1])
        assert failure.value.stdout == known.output
        terminal.stop()
        for database in examples.glob("*.db*"):
            database.unlink()

    repair(program, tree)
    terminal.check(documented_session(program, examples))
