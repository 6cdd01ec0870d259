"""The files of the last release.

The first section of the changelog describes the working tree, and the second names the last
release.
"""

import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from configparser import ConfigParser
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.repository import ROOT
from tests.support.servers.process import BIN, ServerProcess

# The commit of each release that the tests extract by its version. Many clones lack the tags.
COMMITS = {"0.9.0": "1c222423c47856f1269ed325f97324be61d5cd8d"}


class Release(NamedTuple):
    version: str
    commit: str


class ReleaseUnavailable(Exception):
    """This copy of the repository does not contain the release."""


def last_version() -> str:
    """Return the version that precedes the working tree. This needs no history."""
    return str(re.findall(r"(?m)^## (.+)", (ROOT / "CHANGELOG.md").read_text())[1])


def find_release(version: str) -> Release:
    """Return the release of a version. Raises ValueError if its commit is not recorded."""
    if version not in COMMITS:
        raise ValueError(f"add the commit of release {version} to COMMITS in {__file__}")
    return Release(version, COMMITS[version])


def _git(*arguments: str) -> str:
    """Return the output of a command, which is empty if its commit or file does not exist."""
    if not (shutil.which("git") and (ROOT / ".git").exists()):
        raise ReleaseUnavailable("a release can be read only from a clone, with git")
    command = ["git", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout


def released_files(folder: str) -> list[str]:
    """Return the paths below a folder of the last release, or none if it is unavailable."""
    try:
        commit = find_release(last_version()).commit
        return _git("ls-tree", "-r", "--name-only", f"{commit}:{folder}").splitlines()
    except ReleaseUnavailable, ValueError:
        # This runs while pytest collects tests. The fixture `release` reports the error.
        return []


def extract_release(folder: Path, release: Release | None = None) -> None:
    """Write the files of a release, by default of the last one, into a folder.

    Raises:
        ReleaseUnavailable: the copy is an archive or a shallow clone.
        ValueError: the commit of the release is wrong or not recorded.
    """
    version, commit = release or find_release(last_version())
    if not _git("cat-file", "-t", commit):
        if _git("rev-parse", "--is-shallow-repository").strip() == "true":
            raise ReleaseUnavailable(f"this clone lacks release {version}: git fetch --unshallow")
        raise ValueError(f"the history lacks the commit {commit} of release {version}")
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder)
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    if (found := project["version"]) != version:
        raise ValueError(f"the commit {commit} of release {version} has version {found}")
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


def run_python(
    tree: Path, script: Path, folder: Path, *arguments: str, stdin: bytes = b""
) -> bytes:
    """Run a script with the packages of a tree, and return its output."""
    done = subprocess.run(
        [sys.executable, script, *arguments],
        input=stdin,
        cwd=folder,
        env={**os.environ, **environment_of(tree)},
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout
