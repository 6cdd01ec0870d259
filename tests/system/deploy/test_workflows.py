"""The hosted workflows: their syntax, the tests of each job, and the checks of a release."""

import os
import re
import shlex
import shutil
import subprocess
import tomllib
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.metadata.spec import get_core_metadata_constructors
from ruamel.yaml import YAML

from tests.support.repository import ROOT, files, read
from tests.support.servers.programs import require
from tests.system.soak.parts import PARTS, PYTEST_PARTS
from tests.system.soak.suites import CRASH_TESTS
from tools import check_release, library_versions, release_sources

pytestmark = pytest.mark.reads_repository

REPORTS = "ARGS=--folder-times --keep-logs=build/test-logs"
CHOSEN = {
    "PUBLISH_PYPI": "acme-trypact",
    "PUBLISH_IMAGE": "ghcr.io/acme/trypact",
    "PUBLISH_CHART": "ghcr.io/acme/charts",
    "PUBLISH_MAVEN": "io.github.acme",
    "PUBLISH_NPM": "@acme/trypact",
    "PUBLISH_SITE": "https://acme.test/docs/",
}
ADDRESS = "https://acme.test/acme/trypact"
TAG = "v" + tomllib.loads(read("pyproject.toml").text)["project"]["version"]


def jobs_of(workflow: str) -> dict[str, Any]:
    return dict(YAML(typ="safe").load(ROOT / ".github/workflows" / workflow)["jobs"])


@pytest.mark.actionlint
def test_actionlint_accepts_the_workflows() -> None:
    # Without these options, the result would depend on the other linters of the machine.
    command = [*require("actionlint"), "-shellcheck=", "-pyflakes="]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert result.returncode == 0, result.stdout + result.stderr


# ---------------------------------------------------------------- CI


def make_calls(folder: Path, *arguments: str) -> list[str]:
    """Run a copy of `.ci/run` with a `make` that only prints, and return its arguments."""
    (folder / ".ci").mkdir(exist_ok=True)
    script = shutil.copy(ROOT / ".ci/run", folder / ".ci")
    (folder / "make").write_text('#!/bin/sh\necho "make $*"\n')
    (folder / "make").chmod(0o755)
    environment = {"PATH": f"{folder}:{os.environ['PATH']}"}
    output = subprocess.check_output([script, *arguments], env=environment, text=True)
    return re.findall(r"^make (.*)", output, re.MULTILINE)


def is_selected(path: str, pytest_arguments: list[str]) -> bool:
    def covers(prefix: str) -> bool:
        folders = [each for each in pytest_arguments if each.startswith(f"{prefix}tests")]
        return any(Path(path).is_relative_to(each.removeprefix(prefix)) for each in folders)

    return covers("") and not covers("--ignore=")


def test_each_test_file_belongs_to_exactly_one_job(tmp_path: Path) -> None:
    names = jobs_of("ci.yml")["check"]["strategy"]["matrix"]["job"]
    calls = {name: make_calls(tmp_path, name)[-1] for name in names}
    # This job runs the tier `lint` of all files, and the other jobs run the two other tiers.
    assert calls.pop("lint") == f"lint {REPORTS}"
    start = f"test-all {REPORTS} --require-all -m 'quick or extended' "
    assert all(call.startswith(start) for call in calls.values())

    jobs_of_file = {
        path: [name for name, call in calls.items() if is_selected(path, shlex.split(call))]
        for path in files()
        if path.startswith("tests/") and Path(path).match("test_*.py")
    }

    assert jobs_of_file["tests/system/deploy/test_workflows.py"] == ["system"]
    assert {path: jobs for path, jobs in jobs_of_file.items() if len(jobs) != 1} == {}


def test_daily_job_upgrades_each_library_with_an_upper_bound_on_its_minor_version() -> None:
    projects = read("pyproject.toml").text + read("participants/pyproject.toml").text
    bounded = set(re.findall(r'"([\w-]+)(?:\[\w+\])?>=[\d.]+,<\d+\.\d+"', projects))

    assert "sqlalchemy" in bounded
    assert bounded <= set(library_versions.libraries())
    assert library_versions.with_extras("psycopg") == "psycopg[binary]"


# ---------------------------------------------------------------- soak


def test_scheduled_workflow_runs_each_part_of_soak() -> None:
    job = jobs_of("soak.yml")["soak"]

    assert job["strategy"]["matrix"] == {"part": list(PARTS)}
    assert {"run": "make soak PART=${{ matrix.part }}"} in job["steps"]


def test_each_test_file_belongs_to_exactly_one_part_of_soak() -> None:
    selections = {name: part.selection() for name, part in PYTEST_PARTS.items()}
    selections["crashes"] = [CRASH_TESTS]

    parts_of_file = {
        path: [name for name, selection in selections.items() if is_selected(path, selection)]
        for path in files()
        if path.startswith("tests/") and Path(path).match("test_*.py")
    }

    assert parts_of_file["tests/sdk/fence/test_rules.py"] == ["fence-tests"]
    assert {path: parts for path, parts in parts_of_file.items() if len(parts) != 1} == {}


def test_parts_of_soak_name_only_existing_paths() -> None:
    paths = [CRASH_TESTS, *(path for part in PYTEST_PARTS.values() for path in part.paths)]

    assert [path for path in paths if not (ROOT / path).exists()] == []


# ---------------------------------------------------------------- release


def test_publishing_jobs_need_their_variable_and_the_check() -> None:
    jobs = jobs_of("release.yml")
    checked = jobs.pop("check")["steps"][-1]["env"]

    assert checked == {name: f"${{{{ vars.{name} }}}}" for name in check_release.FORMS}
    assert jobs.pop("build")["needs"] == "check"
    assert all("build" in job["needs"] for job in jobs.values())
    del jobs["draft"]
    assert [job["if"] for job in jobs.values()] == [f"vars.{name} != ''" for name in checked]


def rewrite(path: str, pattern: str, replacement: str, count: int = 1) -> None:
    Path(path).write_text(re.sub(pattern, replacement, Path(path).read_text(), count=count))


@pytest.fixture
def renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes to a copy of the packages' metadata, with the names of `CHOSEN`."""
    monkeypatch.chdir(tmp_path)
    for path, name_field, name in [
        (check_release.PYPROJECT, 'name = ".*"', 'name = "acme-trypact"'),
        (check_release.SHOP_PYPROJECT, 'name = ".*"', 'name = "acme-trypact-shop"'),
        (check_release.CHART, "name: .*", "name: trypact"),
        (check_release.VALUES, "repository: .*", "repository: ghcr.io/acme/trypact"),
        (check_release.POM, "<groupId>.*<", "<groupId>io.github.acme<"),
        (check_release.PACKAGE_JSON, '"name": ".*"', '"name": "@acme/trypact"'),
    ]:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, path)
        rewrite(path, name_field, name)
    rewrite(check_release.PYPROJECT, "repository-url = .*", f'repository-url = "{ADDRESS}"')


def test_release_check_accepts_this_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)

    assert list(check_release.errors(TAG, dict.fromkeys(CHOSEN, ""))) == []


@pytest.mark.usefixtures("renamed")
@pytest.mark.parametrize(
    ("path", "pattern", "replacement", "named"),
    [
        (check_release.PYPROJECT, 'version = "', 'version = "9', "version is 9"),
        (check_release.SHOP_PYPROJECT, 'version = "', 'version = "9', "version is 9"),
        (check_release.CHART, "version: ", "version: 9", "version is 9"),
        (check_release.CHART, "appVersion: ", "appVersion: 9", "appVersion is 9"),
        (check_release.POM, "<version>", "<version>9", "version is 9"),
        (check_release.PACKAGE_JSON, '"version": "', '"version": "9', "version is 9"),
        (check_release.PYPROJECT, "acme-", "", "PUBLISH_PYPI needs acme-trypact"),
        (check_release.SHOP_PYPROJECT, "acme-", "", "PUBLISH_PYPI needs acme-trypact-shop"),
        (check_release.VALUES, "ghcr.io/acme/", "", "PUBLISH_IMAGE needs"),
        (check_release.POM, "io.github.acme", "trypact", "PUBLISH_MAVEN needs"),
        (check_release.PACKAGE_JSON, "@acme/", "", "PUBLISH_NPM needs"),
        (check_release.PYPROJECT, ADDRESS, "", "repository-url is empty"),
        (check_release.PYPROJECT, ADDRESS, f"{ADDRESS}.git", "must have the form https://"),
        (check_release.PYPROJECT, ADDRESS, "acme/trypact", "must have the form https://"),
    ],
)
def test_release_check_names_the_file_with_a_wrong_version_or_name(
    path: str, pattern: str, replacement: str, named: str
) -> None:
    rewrite(path, pattern, replacement)

    (error,) = check_release.errors(TAG, CHOSEN)

    assert error.startswith(f"{path}: ")
    assert named in error


@pytest.mark.usefixtures("renamed")
@pytest.mark.parametrize(
    ("variable", "value", "named"),
    [
        *((variable, "true", "a name that you own") for variable in CHOSEN),
        ("PUBLISH_IMAGE", "trypact", "a name that you own"),
        ("PUBLISH_MAVEN", "trypact", "a name that you own"),
        ("PUBLISH_NPM", "trypact", "a name that you own"),
        ("PUBLISH_IMAGE", "", "Set both"),
        ("PUBLISH_CHART", "ghcr.io/acme", "would replace the image"),
    ],
)
def test_release_check_rejects_a_wrong_variable(variable: str, value: str, named: str) -> None:
    (error,) = check_release.errors(TAG, {**CHOSEN, variable: value})

    assert variable in error
    assert named in error


def prepare_sources(folder: Path, address: str) -> Path:
    """Run `tools.release_sources` on the packages' metadata alone, and return the copy."""
    metadata = [*release_sources.READMES, *release_sources.PYPROJECTS, "LICENSE"]
    for path in [*metadata, *release_sources.WITH_PLACEHOLDER, "participants/LICENSE"]:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, folder / path)
    rewrite(f"{folder}/pyproject.toml", "repository-url = .*", f'repository-url = "{address}"')
    subprocess.run(["git", "init", "--quiet"], cwd=folder, check=True)
    with chdir(folder):
        release_sources.main(Path("copy"))
    return folder / "copy"


@pytest.mark.parametrize("package", [".", "participants"])
def test_python_package_links_to_existing_files_of_the_tag(package: str, tmp_path: Path) -> None:
    copy = prepare_sources(tmp_path, ADDRESS)

    metadata = get_core_metadata_constructors()["2.4"](ProjectMetadata(str(copy / package), None))

    assert f"\nProject-URL: Source, {ADDRESS}\n" in metadata
    assert re.findall(r"\]\((?!https?://|#)[^)]*\)", metadata) == []
    paths = re.findall(rf"{ADDRESS}/(?:blob|raw)/{TAG}/([^\s)#]+)", metadata)
    assert len(paths) > 2
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_release_sources_show_pictures_and_have_no_placeholder(tmp_path: Path) -> None:
    copy = prepare_sources(tmp_path, ADDRESS)

    assert re.search(rf"!\[.*\]\({ADDRESS}/raw/{TAG}/docs/", (copy / "README.md").read_text())
    for path in release_sources.WITH_PLACEHOLDER:
        assert f"{ADDRESS}.git" in (copy / path).read_text()
        assert "trypact.example" not in (copy / path).read_text()


def test_release_sources_are_unchanged_without_an_address(tmp_path: Path) -> None:
    copy = prepare_sources(tmp_path, "")

    for path in ("README.md", "pyproject.toml"):
        assert (copy / path).read_text() == (tmp_path / path).read_text()


def test_release_guide_lists_the_files_of_each_name() -> None:
    """Each name has a search in the guide, and the search finds only the paths of its section."""
    names = read("docs/how-to/release.md").text.partition("\n## Names to choose\n")[2]
    sections = [each for each in names.partition("\n## ")[0].split("\n### ") if "git grep" in each]
    unlisted = []
    for section in sections:
        command = shlex.split(re.findall(r"^git grep .*", section, re.MULTILINE)[0])
        found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        assert found.stderr == ""
        listed = ["docs/how-to/release.md", *re.findall(r"(?<!`)`([\w./-]+)`", section)]
        unlisted += [
            f"{section.splitlines()[0]}: {path}"
            for path in found.stdout.split()
            if not any(map(Path(path).is_relative_to, listed))
        ]

    assert sections
    assert unlisted == []
