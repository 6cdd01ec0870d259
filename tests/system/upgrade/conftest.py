"""The trees whose processes run beside those of the working tree."""

import shutil
from pathlib import Path

import pytest

from tests.support.repository import ROOT
from tests.system.upgrade.last_release import last_release


@pytest.fixture
def other(tmp_path: Path) -> Path:
    """A copy of the working tree, which takes the place of a release."""
    for folder in ("coordinator", "sdk/trypact"):
        shutil.copytree(ROOT / folder, tmp_path / "other" / folder)
    (tmp_path / "other/examples").mkdir()
    shutil.copy(ROOT / "examples/tcc.py", tmp_path / "other/examples")
    return tmp_path / "other"


@pytest.fixture
def predecessor(request: pytest.FixtureRequest) -> Path:
    """The last release, if the working tree must run beside it.

    Otherwise it is a copy of the working tree. A test then shows only that its steps work.
    """
    name = "release" if last_release().runs_beside_successor else "other"
    tree: Path = request.getfixturevalue(name)
    return tree
