"""The sources of the previous release, which must be able to share a journal with this one."""

import io
import subprocess
import tarfile
from pathlib import Path

from tests.repo_rules.repository import ROOT


def newest_release_tag(repository: Path = ROOT) -> str | None:
    """Return the highest tag `v<version>` before the current commit; None if there is none."""
    # A commit that is being released has a tag already, and must not be compared with itself.
    before = ["--merged", "HEAD", "--no-contains", "HEAD"]
    # Without the suffix, git sorts v1.0.0rc1 after v1.0.0.
    order = ["-c", "versionsort.suffix=rc", "tag", "--sort=-version:refname"]
    tags = _git(repository, *order, *before, "--list", "v[0-9]*").decode().split()
    return tags[0] if tags else None


def extract_release(tag: str, folder: Path) -> dict[str, str]:
    """Extract the sources of a release; return the environment in which Python imports them."""
    archive = _git(ROOT, "archive", tag, "coordinator", "sdk")
    with tarfile.open(fileobj=io.BytesIO(archive)) as sources:
        sources.extractall(folder, filter="data")
    return {"PYTHONPATH": f"{folder}/coordinator:{folder}/sdk"}


def _git(repository: Path, *arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=repository)
