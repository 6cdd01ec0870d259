"""A migration that needs a stop is atomic, and excludes the coordinators of the last release.

The working tree may have no such migration, so these tests add two to a copy of it.
"""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.servers.process import ServerProcess, start_coordinator
from tests.support.servers.sql import execute
from tests.system.upgrade import killed_migration
from tests.system.upgrade.edits import JOURNAL
from tests.system.upgrade.last_release import environment_of, run_command

pytestmark = pytest.mark.processes

END_SESSIONS = """
SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


@pytest.fixture
def newer(other: Path) -> Path:
    """A tree with two further migrations, which are not additive."""
    for database in ("sqlite", "postgres", "mysql"):
        for number in (998, 999):
            statement = f"CREATE TABLE IF NOT EXISTS other_{number} (n INT PRIMARY KEY);\n"
            (other / JOURNAL / database / f"0{number}_other.sql").write_text(statement)
    return other


def test_killed_migration_keeps_the_version_and_can_be_repeated(
    release: Path, newer: Path, journal: str
) -> None:
    migrate, verify = (f"journal {each} --journal {journal}" for each in ("migrate", "verify"))
    run_command(release, migrate)

    command = [sys.executable, killed_migration.__file__, journal]
    killed = ServerProcess(command, environment_of(newer))

    assert killed.wait() == -signal.SIGKILL, killed.output
    run_command(release, verify)
    assert "to 999" in run_command(newer, migrate)
    assert "SCHEMA_MISMATCH" in run_command(release, verify, exit_code=5)


@pytest.mark.soak
def test_migration_excludes_a_running_or_frozen_coordinator(
    release: Path, newer: Path, journal: str
) -> None:
    migrate = f"journal migrate --journal {journal}"
    coordinator, _ = start_coordinator(journal, environment=environment_of(release))
    with ExitStack() as stack:
        stack.callback(coordinator.kill)
        assert "JOURNAL_LOCKED" in run_command(newer, migrate, exit_code=1)

        coordinator.signal(signal.SIGSTOP)
        if journal.startswith("sqlite"):
            assert "JOURNAL_LOCKED" in run_command(newer, migrate, exit_code=1)
            return
        if journal.startswith("postgres"):
            # The server does so when the coordinator's machine is frozen or unreachable.
            execute(journal, END_SESSIONS)
        run_command(newer, migrate)
        coordinator.signal(signal.SIGCONT)

        assert coordinator.wait() != 0
