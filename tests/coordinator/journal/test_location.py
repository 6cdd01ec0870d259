"""A journal that was copied to another location, or restored from a backup."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from trypact_coordinator.core.errors import JournalMoved, OwnershipLost
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.location import Location, require_location
from trypact_coordinator.journal.sqlite import watermark
from trypact_coordinator.journal_conformance.sample_transactions import created, write

from tests.support.servers.postgres import PostgresServer
from tests.support.servers.sql import execute


async def open_and_close(url: str, *, moved: bool = False) -> None:
    journal = open_journal(url, moved=moved)
    try:
        await journal.open("test")
    finally:
        await journal.close()


async def loss_at_start(url: str) -> str:
    term = await (journal := open_journal(url)).open("test")
    await journal.close()
    return term.loss


async def test_copied_sqlite_journal_is_rejected_until_it_is_declared_moved(tmp_path: Path) -> None:
    original, copy = tmp_path / "original.db", tmp_path / "copy.db"
    await open_and_close(f"sqlite:///{original}")
    shutil.copy(original, copy)

    with pytest.raises(JournalMoved, match=r"copy\.db is a copy of .*original\.db"):
        await open_and_close(f"sqlite:///{copy}")
    await open_and_close(f"sqlite:///{copy}", moved=True)
    await open_and_close(f"sqlite:///{copy}")
    await open_and_close(f"sqlite:///{original}")


@pytest.mark.parametrize("is_killed", [False, True])
async def test_sqlite_journal_that_was_restored_in_place_records_its_loss(
    tmp_path: Path, is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, backup, lock = (tmp_path / name for name in ("a.db", "backup.db", "a.db.lock"))
    monkeypatch.setattr(watermark, "_INTERVAL_S", 0 if is_killed else 3600)
    await (journal := open_journal(f"sqlite:///{path}")).open("test")
    with closing(sqlite3.connect(path)) as original, closing(sqlite3.connect(backup)) as copy:
        original.backup(copy)
    for xid in ("x", "y"):
        await journal.append([write(created(xid))])
    before_close = lock.read_bytes()
    await journal.close()
    assert await loss_at_start(f"sqlite:///{path}") == ""

    if is_killed:
        lock.write_bytes(before_close)
    shutil.copy(backup, path)
    assert "was it restored from a backup?" in await loss_at_start(f"sqlite:///{path}")

    # A new journal at this path must not be compared with the old lock file.
    path.unlink()
    assert await loss_at_start(f"sqlite:///{path}") == ""


@pytest.mark.parametrize("is_running", [False, True])
async def test_postgres_journal_records_a_loss_after_the_restore_of_a_dump_with_a_lease(
    postgres_server: PostgresServer, postgres_url: str, is_running: bool
) -> None:
    await (journal := open_journal(postgres_url)).open("original")
    if not is_running:
        await journal.close()
    backup = postgres_server.dump(postgres_url)
    await journal.close()
    postgres_server.restore(postgres_url, backup)

    term = await (journal := open_journal(postgres_url)).open("first")
    try:
        assert ("come from a dump" in term.loss) == is_running
        # The next coordinator must not take the new lease for a restored one.
        assert await loss_at_start(postgres_url) == term.loss
        await journal.cluster.renew()
    finally:
        await journal.close()


@pytest.mark.soak
async def test_postgres_journal_records_a_loss_after_each_restore_on_a_new_server(
    postgres_server: PostgresServer, postgres_url: str
) -> None:
    server, url, losses = postgres_server, postgres_url, []
    await open_and_close(url)
    backup = server.dump(url)
    for _ in range(2):
        server = PostgresServer()
        try:
            url = server.admin_url
            server.restore(url, backup)
            term = await (journal := open_journal(url, moved=True)).open("test")
            backup = server.dump(url)
            await journal.close()
            losses.append("come from a dump" in term.loss)
        finally:
            server.remove()

    # Only the second dump has a lease.
    assert losses == [False, True]


@pytest.mark.soak
async def test_coordinator_without_a_lease_does_not_hide_the_restore_of_a_dump(
    postgres_server: PostgresServer, postgres_url: str
) -> None:
    stale, other = open_journal(postgres_url), open_journal(postgres_url)
    try:
        term = await stale.open("stale")
        await other.open("other")
        execute(postgres_url, f"DELETE FROM coordinators WHERE epoch = {term.epoch}")
        postgres_server.restore(postgres_url, postgres_server.dump(postgres_url))
        with pytest.raises(OwnershipLost):
            await stale._writer.reconnect()

        assert "come from a dump" in await loss_at_start(postgres_url)
    finally:
        await stale.close()
        await other.close()


@pytest.mark.soak
async def test_postgres_journal_has_no_loss_when_its_coordinator_has_followed_a_complete_dump(
    postgres_server: PostgresServer, postgres_url: str
) -> None:
    await (journal := open_journal(postgres_url)).open("running")
    try:
        postgres_server.restore(postgres_url, postgres_server.dump(postgres_url))
        await journal._writer.reconnect()

        assert await loss_at_start(postgres_url) == ""
    finally:
        await journal.close()


@pytest.mark.soak
@pytest.mark.postgres
async def test_postgres_journal_has_no_loss_when_its_coordinators_stop_during_pg_upgrade() -> None:
    server = PostgresServer()
    try:
        # The new server will have another timeline than one that has been promoted.
        server.stop()
        server.start_as_standby()
        server.promote()
        journals = {name: open_journal(server.admin_url) for name in ("test", "other")}
        for name, journal in journals.items():
            await journal.open(name)
        server.stop()
        for journal in journals.values():
            await journal.close()
        server.upgrade()
        assert execute(server.admin_url, "SELECT count(*) FROM coordinators") == [(2,)]

        assert await loss_at_start(server.admin_url) == ""
        # A dump of the upgraded journal is still detected.
        server.restore(server.admin_url, server.dump(server.admin_url))
        assert "come from a dump" in await loss_at_start(server.admin_url)
    finally:
        server.remove()


@pytest.mark.parametrize("server", ["postgres", "mariadb", "mysql"])
async def test_copied_database_is_rejected_until_it_is_declared_moved(
    server: str, request: pytest.FixtureRequest
) -> None:
    url = request.getfixturevalue(f"{server}_url")
    await open_and_close(url)
    await open_and_close(url.replace("127.0.0.1", "localhost"))
    execute(url, "UPDATE location SET address = 'db:5432/a', identity = '1/2/a'")

    with pytest.raises(JournalMoved, match="is a copy of db:5432/a"):
        await open_and_close(url)
    await open_and_close(url, moved=True)
    await open_and_close(url)


@pytest.mark.parametrize("current", [Location("a", "2"), Location("b", "1")])
def test_restored_backup_and_renamed_host_are_accepted(current: Location) -> None:
    require_location(Location("a", "1"), current, moved=False)
