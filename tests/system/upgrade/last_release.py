"""The files of the release that `last-release.toml` names."""

import io
import os
import re
import shutil
import subprocess
import tarfile
import tomllib
from configparser import ConfigParser
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.repository import ROOT
from tests.support.servers.process import BIN, ServerProcess

RECORD = "last-release.toml"


class Release(NamedTuple):
    version: str
    commit: str


class ReleaseUnavailable(Exception):
    """No release is recorded, or this copy of the repository does not contain it."""


def last_release(repository: Path = ROOT) -> Release:
    """Return the release that precedes the working tree. Raises ValueError if the record is wrong.

    The first section of the changelog describes the working tree, so the record must name the
    second. Otherwise the tests would compare a release with itself, or skip a release.
    """
    release = Release(**tomllib.loads((repository / RECORD).read_text()))
    changelog = (repository / "CHANGELOG.md").read_text()
    current, previous, *_ = re.findall(r"(?m)^## (.+)", changelog)
    if release.version != previous:
        raise ValueError(
            f"{RECORD}: names {release.version}, but the release before the changelog's section"
            f" {current!r} is {previous}; see docs/how-to/release.md"
        )
    return release


def extract_release(folder: Path, repository: Path = ROOT, release: Release | None = None) -> None:
    """Write the files of a release, by default of the last one, into a folder.

    Raises ReleaseUnavailable, or ValueError if the record is wrong.
    """
    version, commit = release or last_release(repository)
    if not commit:
        raise ReleaseUnavailable(f"{RECORD} names no commit")
    # A branch or a tag could move.
    if not re.fullmatch(r"[0-9a-f]{40}", commit):
        raise ValueError(f"{RECORD}: {commit!r} is not the full hash of a commit")
    if not (shutil.which("git") and (repository / ".git").exists()):
        raise ReleaseUnavailable(f"release {version} can be read only from a clone, with git")
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=repository, check=False).returncode:
        if not (repository / ".git/shallow").exists():
            raise ValueError(f"{RECORD}: the history has no commit {commit}")
        raise ReleaseUnavailable(f"this clone lacks release {version}: git fetch origin {commit}")
    archive = subprocess.check_output(["git", "archive", commit], cwd=repository)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        # Python has filters since 3.11.4, and Debian 12 has 3.11.2.
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(folder)
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    if (found := project["version"]) != version:
        raise ValueError(f"{RECORD}: the commit has version {found}, not {version}")
    _write_metadata(folder / f"sdk/trypact-{version}.dist-info", project)


def _write_metadata(folder: Path, project: dict[str, Any]) -> None:
    """Hide the installed entry points, which may name modules that the release does not have."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "METADATA").write_text(f"Name: trypact\nVersion: {project['version']}\n")
    entry_points = ConfigParser()
    entry_points.read_dict(project.get("entry-points", {}))
    with (folder / "entry_points.txt").open("w") as file:
        entry_points.write(file)


def environment_of(tree: Path) -> dict[str, str]:
    """Return the variables with which Python imports the coordinator and the SDK of a tree."""
    # The inherited value passes the delays of `make test-jitter` on.
    folders = (f"{tree}/coordinator", f"{tree}/sdk", os.environ.get("PYTHONPATH"))
    return {"PYTHONPATH": ":".join(filter(None, folders))}


def run_command(tree: Path, line: str, exit_code: int = 0, **variables: str) -> str:
    """Run the command `trypact` of a tree, and return its output."""
    process = ServerProcess([BIN / "trypact", *line.split()], environment_of(tree) | variables)
    assert process.wait() == exit_code, process.output
    return process.output
