"""The documented builds of the Java library and its examples work, and run no linter."""

import re
import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.sdk.languages import wallet
from tests.support.language_services import TOOL_SECONDS_MAX, run_tool
from tests.support.repository import ROOT

pytestmark = pytest.mark.long

PROJECTS = [
    "sdk/java",
    "examples/java",
    "examples/java/shop",
    "examples/java/dubbo",
    "examples/java/payment",
]
PAGES = [
    "sdk/java/README.md",
    "examples/README.md",
    "docs/how-to/payment-providers.md",
]
# A formatter rejects this class, and the compiler warns about it.
UNTIDY = "class Untidy{Object one=new Integer(1);}"


def documented_arguments(project: str) -> list[str]:
    pages = "\n".join((ROOT / page).read_text() for page in PAGES)
    command = re.search(rf"mvn (?:-q )?(-f {project} (?:install|package)(?: -D[\w.]+)*)", pages)
    assert command, f"no page builds {project}"
    return command[1].split()


def copy_projects(target: Path) -> None:
    """Give the copied library its own version, because other tests use the installed jar."""
    for folder in ("sdk/java", "sdk/go/sql", "examples/java"):
        shutil.copytree(ROOT / folder, target / folder, ignore=shutil.ignore_patterns("target"))
    version = re.compile(r"<artifactId>trypact</artifactId>\s*<version>[^<]+")
    for project in PROJECTS:
        pom = target / project / "pom.xml"
        pom.write_text(version.sub(r"\g<0>-untidy", pom.read_text()))


@pytest.mark.maven
@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_java_projects_build_as_documented_without_a_linter(tmp_path: Path) -> None:
    wallet.build()  # Two runs of Maven must not download the same files at once.
    copy_projects(tmp_path)

    for project in PROJECTS:
        (tmp_path / project / "src/main/java/Untidy.java").write_text(UNTIDY)
        wallet.maven(tmp_path, *documented_arguments(project))

    # This run ends before it connects to a database.
    options = ("-Dspring.context.exit=onRefresh", "-Dspring.sql.init.mode=never")
    command = [*wallet.java(), *options, "-jar", "examples/java/target/wallet.jar"]
    run_tool(command, tmp_path, {"DATABASE_URL": "mysql://unused"})


@pytest.mark.reads_repository
@pytest.mark.parametrize("project", PROJECTS)
def test_java_project_adds_no_linter_to_the_default_build(project: str) -> None:
    pom = (ROOT / project / "pom.xml").read_text()
    goals = ElementTree.fromstring(pom).findall("{*}build//{*}execution//{*}goal")

    # That goal only compares the versions of Java and Maven.
    assert {goal.text for goal in goals} <= {"enforce"}
    assert not re.search("Werror|failOnWarning", pom)
