"""The quick start of the last release runs unchanged, and prints what that release has shown."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.pages import Block, sections
from tests.support.sandbox import Sandbox
from tests.system.docs.quick_start import QuickStart
from tests.system.upgrade.last_release import environment_of

pytestmark = [
    pytest.mark.processes,
    pytest.mark.curl,
    pytest.mark.sqlite3,
    pytest.mark.timeout(300),
]


@pytest.fixture
def blocks(release: Path) -> list[Block]:
    return sections(str(release / "README.md"))["Quick start"]


@pytest.fixture
def sandbox(blocks: list[Block], tmp_path: Path, processes: None) -> Iterator[Sandbox]:
    """A folder with the programs of the released quick start."""
    with closing(Sandbox(tmp_path)) as sandbox:
        sandbox.save(blocks)
        yield sandbox


def test_released_quick_start_runs_unchanged(sandbox: Sandbox, blocks: list[Block]) -> None:
    quick_start = QuickStart(sandbox, blocks)
    quick_start.start()

    quick_start.check_output()


@pytest.mark.soak
def test_released_quick_start_finishes_an_interrupted_order_after_an_upgrade(
    sandbox: Sandbox, blocks: list[Block], release: Path
) -> None:
    sandbox.environment = environment_of(release)
    quick_start = QuickStart(sandbox, blocks)
    quick_start.start()
    with quick_start.between_tries(quick_start.first_order):
        quick_start.kill()

    sandbox.environment = {}
    quick_start.start()
    quick_start.wait_until_closed()

    quick_start.check_output()
