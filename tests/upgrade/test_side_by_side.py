"""Processes of the last release and of the working tree work together.

Each scenario also runs against a copy of the working tree with a planted incompatibility.
"""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import sqlalchemy as sa
from trypact_coordinator.core.errors import SchemaMismatch
from trypact_coordinator.journal.codec import encode_progress, encode_spec
from trypact_coordinator.journal.maintenance import migrate

from tests.cluster.orders import Orders
from tests.servers.process import ServerProcess, free_address, start_coordinator
from tests.support.repository import ROOT
from tests.support.sandbox import SHOWN
from tests.support.waiting import SECONDS_MAX
from tests.upgrade.edits import JOURNAL, edit
from tests.upgrade.last_release import environment_of, recorded_transaction

pytestmark = pytest.mark.processes

BUYERS = 4
DRIVERS = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql", "mariadb": "mysql+pymysql"}
COUNT_OPEN = sa.text("SELECT count(*) FROM transactions WHERE due_at IS NOT NULL")


@pytest.fixture
def other(tmp_path: Path) -> Path:
    """A copy of the working tree, which takes the place of a release."""
    for folder in ("coordinator", "sdk/trypact"):
        shutil.copytree(ROOT / folder, tmp_path / "other" / folder)
    shutil.copy(ROOT / "README.md", tmp_path / "other")
    return tmp_path / "other"


def run_python(tree: Path, script: Path, folder: Path, stdin: bytes = b"") -> bytes:
    """Run a script with the packages of a tree, and return its output."""
    done = subprocess.run(
        [sys.executable, script],
        input=stdin,
        cwd=folder,
        env={**os.environ, **environment_of(tree)},
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


# ---------------------------------------------------------------- stored transactions


def reencode_transaction(release: Path) -> None:
    tx = recorded_transaction()
    rows = msgspec.msgpack.encode([(tx.xid, encode_spec(tx), encode_progress(tx))])

    assert run_python(release, Path(__file__).with_name("reencode.py"), release, rows) == rows


def test_release_keeps_every_field_of_a_transaction(release: Path) -> None:
    """Otherwise a takeover by a coordinator of the release would lose data."""
    reencode_transaction(release)


@pytest.mark.soak
def test_reencoding_fails_when_the_release_has_other_fields(other: Path) -> None:
    edit(
        other / "coordinator/trypact_coordinator/journal/codec.py", "    doubt: Doubt | None\n", ""
    )

    with pytest.raises(AssertionError, match="UnreadableRow"):
        reencode_transaction(other)


# ---------------------------------------------------------------- the SDK


def run_quick_start(release: Path, sdk: Path, folder: Path) -> None:
    """Run the quick start of a release with an SDK, against the working tree's coordinator."""
    readme = (release / "README.md").read_text().partition("## Quick start")[2]
    program, output = (
        re.findall(rf"(?s)```{kind}\n(.*?)```", readme)[0] for kind in ("python", "text")
    )
    coordinator, address = start_coordinator(f"sqlite:///{folder}/journal.db")
    try:
        (script := folder / "quickstart.py").write_text(program.replace(SHOWN, address))
        assert run_python(sdk, script, folder).decode() == output
    finally:
        coordinator.kill()


def test_released_sdk_works_with_the_new_coordinator(release: Path, tmp_path: Path) -> None:
    run_quick_start(release, release, tmp_path)


@pytest.mark.soak
def test_quick_start_fails_when_the_sdk_calls_a_removed_method(other: Path, tmp_path: Path) -> None:
    for file in ("v1/initiator_pb2_grpc.py", "client/_execute_stream.py"):
        path = other / "sdk/trypact" / file
        path.write_text(path.read_text().replace("Service/Execute", "Service/Run"))

    with pytest.raises(AssertionError, match="UNIMPLEMENTED"):
        run_quick_start(other, other, tmp_path)


# ---------------------------------------------------------------- coordinators


class ReleasedOrders(Orders):
    """Orders whose participants use the SDK of a release."""

    def __init__(self, folder: Path, coordinators: str, release: Path) -> None:
        super().__init__(folder, coordinators, BUYERS)
        self._variables = [f"{name}={value}" for name, value in environment_of(release).items()]

    def _command(self, name: str) -> list[str | Path]:
        return ["env", *self._variables, *super()._command(name)]


@contextlib.contextmanager
def killed_at_end() -> Iterator[list[ServerProcess]]:
    processes: list[ServerProcess] = []
    try:
        yield processes
    finally:
        for process in processes:
            process.kill()


def wait_until_closed(journal: str) -> None:
    url = sa.make_url(journal)
    engine = sa.create_engine(url.set(drivername=DRIVERS[url.drivername]), poolclass=sa.NullPool)
    rest, deadline = threading.Event(), time.monotonic() + 2 * SECONDS_MAX
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        while count := connection.scalar(COUNT_OPEN):
            assert time.monotonic() < deadline, f"{count} transactions are still open"
            rest.wait(0.05)


async def upgrade_and_roll_back(release: Path, journal: str, folder: Path) -> None:
    """Let each version take over from the other one under load, and check every order."""
    addresses = {release: free_address(), ROOT: free_address()}
    orders = ReleasedOrders(folder, ",".join(addresses.values()), release)
    with killed_at_end() as coordinators:

        async def start(tree: Path) -> None:
            arguments = (journal, addresses[tree], environment_of(tree), ("--lease", "2s"))
            coordinators.append((await asyncio.to_thread(start_coordinator, *arguments))[0])

        await start(release)
        async with orders.running():
            async with orders.sending():
                await migrate(journal)
                for tree in (ROOT, release):
                    await start(tree)
                    await orders.progress()
                    await asyncio.to_thread(coordinators[-2].kill)
                    await orders.progress()
            await asyncio.to_thread(wait_until_closed, journal)
            await orders.check()
    assert not orders.errors


@pytest.fixture(params=["postgres", "mariadb"])
def journal(request: pytest.FixtureRequest) -> str:
    """The URL of an empty database."""
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.mark.soak
async def test_coordinators_of_both_versions_share_a_journal(
    release: Path, journal: str, tmp_path: Path
) -> None:
    await upgrade_and_roll_back(release, journal, tmp_path)


@pytest.mark.soak
async def test_upgrade_fails_when_the_release_has_another_schema(
    other: Path, journal: str, tmp_path: Path
) -> None:
    for database in ("postgres", "mysql"):
        (other / JOURNAL / database / "0999_other.sql").write_text("CREATE TABLE other (n INT);")

    with pytest.RaisesGroup(SchemaMismatch):
        await upgrade_and_roll_back(other, journal, tmp_path)
