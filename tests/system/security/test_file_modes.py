"""Files with secrets or payloads can be read by their owner only, with the usual umask."""

import os
import shutil
import stat
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from trypact.fence import async_sqlite_engine, sqlite_engine
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.journal import copying, maintenance
from trypact_coordinator.journal.sqlite.file_check import rescued_path
from trypact_shop.demo.processes import Children
from trypact_shop.runtime.persistence.redis_storage import RedisStorage
from trypact_shop.runtime.web.gateway_keys import load_secret
from trypact_shop.sandbox.trade_store import open_trades

# Creates files in a folder, and keeps them open.
Writer = Callable[[Path], AbstractAsyncContextManager[object]]


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    previous = os.umask(0o022)
    yield
    os.umask(previous)


def journal(folder: Path) -> AbstractAsyncContextManager[object]:
    return maintenance.opened(f"sqlite:///{folder}/journal.db", "test", create=True)


def journal_behind_link(folder: Path) -> AbstractAsyncContextManager[object]:
    (folder / "journal.db").symlink_to("target.db")
    return journal(folder)


@asynccontextmanager
async def migrated_and_copied_journal(folder: Path) -> AsyncIterator[None]:
    source = f"sqlite:///{folder}/journal.db"
    await maintenance.migrate(source)
    await copying.copy(source, f"sqlite:///{folder}/copy.db", "test")
    yield


@asynccontextmanager
async def rescued_journal(folder: Path) -> AsyncIterator[None]:
    path = folder / "journal.db"
    with suppress(JournalError):
        async with maintenance.opened(f"sqlite:///{path}", "test", create=True) as (opened, _):
            path.unlink()
            await opened.append([])
    assert rescued_path(path).exists()
    yield


@asynccontextmanager
async def sdk_databases(folder: Path) -> AsyncIterator[None]:
    plain = sqlite_engine(folder / "plain.db")
    by_uri = sqlite_engine(f"sqlite:///file:{folder}/uri.db?uri=true")
    asynchronous = async_sqlite_engine(folder / "async.db")
    with plain.connect(), by_uri.connect():
        async with asynchronous.connect():
            yield
    plain.dispose()
    by_uri.dispose()
    await asynchronous.dispose()


@asynccontextmanager
async def certificates(folder: Path) -> AsyncIterator[None]:
    (folder / "server.key").write_text("an earlier key")
    write_certificates(folder, ("localhost",), ("operator/ada",))
    yield


@asynccontextmanager
async def sandbox_files(folder: Path) -> AsyncIterator[None]:
    load_secret(folder / "keys")
    with open_trades(folder / "data" / "gateway.db", 1):
        yield


@asynccontextmanager
async def shop_logs(folder: Path) -> AsyncIterator[None]:
    command = [sys.executable, "-c", "import sys; sys.exit('listening on 127.0.0.1:1')"]
    with Children(folder / "shop-data") as children:
        children.add("child", command, "").start()
        yield


@asynccontextmanager
async def embedded_redis(folder: Path) -> AsyncIterator[None]:
    storage = RedisStorage()
    with storage.open(storage.embedded(folder, "checkout")):
        yield


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def accessible_to_others(folder: Path) -> list[str]:
    """The files and folders below a folder that are not private, except certificates."""
    found = [path for path in folder.rglob("*") if path.suffix != ".pem"]
    assert found
    return [path.name for path in found if not path.is_symlink() and mode_of(path) & 0o077]


@pytest.mark.one_case
@pytest.mark.parametrize(
    "writer",
    [
        journal,
        journal_behind_link,
        migrated_and_copied_journal,
        rescued_journal,
        sdk_databases,
        certificates,
        sandbox_files,
        pytest.param(shop_logs, marks=pytest.mark.processes),
        pytest.param(embedded_redis, marks=pytest.mark.processes),
    ],
)
async def test_files_are_private_from_their_creation(writer: Writer, tmp_path: Path) -> None:
    with capture_logs() as logs:
        async with writer(tmp_path):
            assert accessible_to_others(tmp_path) == []
    assert "all users" not in str(logs)


@pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o640, 0o640)])
async def test_journal_is_restricted_when_all_users_can_read_it(
    tmp_path: Path, before: int, after: int
) -> None:
    path = tmp_path / "journal.db"
    await maintenance.migrate(f"sqlite:///{tmp_path}/backup.db")
    shutil.copyfile(tmp_path / "backup.db", path)
    path.chmod(before)

    with capture_logs() as logs:
        async with journal(tmp_path):
            assert {mode_of(Path(f"{path}{end}")) for end in ("", "-wal", "-shm")} == {after}

    assert ("all users" in str(logs)) == (before != after)


def test_sqlite_engine_keeps_the_mode_of_an_existing_database(tmp_path: Path) -> None:
    path = tmp_path / "own.db"
    path.touch(0o644)
    engine = sqlite_engine(path)
    with engine.connect():
        assert mode_of(path) == 0o644
    engine.dispose()
