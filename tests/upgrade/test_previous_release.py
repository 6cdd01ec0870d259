"""The choice of the release that the tests run beside this one."""

from pathlib import Path

import pytest

from tests.repo_rules.test_rules import git
from tests.upgrade.previous_release import newest_release_tag


@pytest.mark.processes
def test_previous_release_is_the_highest_tag_before_the_current_commit(tmp_path: Path) -> None:
    git(tmp_path, "init", "--quiet")
    found = []
    for tag in ("v0.9.0", "v0.10.0rc1", "v0.10.0", "wip", "v0.11.0"):
        git(tmp_path, "commit", "--quiet", "--allow-empty", "--message", tag)
        git(tmp_path, "tag", tag)
        found.append(newest_release_tag(tmp_path))

    assert found == [None, "v0.9.0", "v0.10.0rc1", "v0.10.0", "v0.10.0"]
