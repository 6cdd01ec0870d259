"""The coordinator cleans the fences of real services through their routes."""

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import structlog
import trypact
from msgspec.structs import replace
from trypact.clock import now_us
from trypact.fence import (
    AsyncSqlAlchemyFence,
    DjangoFence,
    SqlAlchemyFence,
    async_sqlite_engine,
    fence_table,
    sqlite_engine,
)
from trypact.fence.rules import FenceRow
from trypact_coordinator.ports import Cleanup, CleanupProgress, FenceQuery
from trypact_coordinator.runtime.jobs import Stage

from tests.integration.languages.builds import start_limits, start_seats
from tests.integration.languages.wallet import start_wallet
from tests.support.django_stock import add_database
from tests.support.http_participant import Deployment, Service, deployed, response, served
from tests.support.language_services import SECRET, execute, install_fence
from tests.support.metrics_client import scrape
from tests.support.routines import Session
from tests.support.waiting import SECONDS_MAX, last_for

pytestmark = pytest.mark.processes

DAY_US = 24 * 3600 * 1_000_000
TABLE = fence_table(sa.MetaData())
MARKER = ("", "")


class Fence:
    """The table of a participant's fence, with rows that are two days old."""

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        url = url.replace("postgresql:", "postgresql+psycopg:").replace("mysql:", "mysql+pymysql:")
        self._engine = sa.create_engine(url, poolclass=sa.NullPool)

    def row(self, xid: str, branch_id: str, kind: str, status: str) -> FenceRow:
        old = now_us() - 2 * DAY_US
        return FenceRow(xid, branch_id, f"{self.name}.use", kind, status, b"", "", old, old, old)

    def insert(self, rows: list[FenceRow]) -> set[tuple[str, str]]:
        self.run(TABLE.insert(), [row._asdict() for row in rows])
        return {row[:2] for row in rows}

    def run(self, *statement: Any) -> None:
        with self._engine.begin() as connection:
            connection.execute(*statement)

    def changed_at(self) -> dict[tuple[str, str], int]:
        with self._engine.connect() as connection:
            return {(r.xid, r.branch_id): r.updated_at for r in connection.execute(TABLE.select())}


async def write_history(deployment: Deployment, name: str, url: str) -> None:
    """Run a transaction of each sort, and then move the participant to a URL."""
    options = f"--action use:tcc,message --secret-file {deployment.secret_file(SECRET)}"
    client, use = deployment.client, trypact.tcc(f"{name}.use", {})
    async with Service(SECRET) as service:
        for each in (name, "other"):
            await deployment.command(f"participant add {each} --url {service.url} {options}")
        later = response(202, {"pending": True})
        service.script["open", "confirm"] = [later] * 100_000
        service.script["delivering", "deliver"] = [later] * 100_000
        service.script["cancelled", "try"] = [response(200, {"refused": "no"})]
        for xid, branches in {
            "confirmed": [use],
            "cancelled": [use],
            "new": [use],
            "delivering": [use, trypact.message("other.use", {}, id="note")],
            "foreign": [trypact.tcc("other.use", {})],
        }.items():
            with contextlib.suppress(trypact.TransactionCancelled):
                await client.execute("pay", branches, xid=xid, wait_until="settled")
        # Only `other` has unfinished branches, so that the new URL receives no calls.
        unsent = trypact.message(f"{name}.use", {}, id="note", on="cancel")
        branches = [trypact.tcc("other.use", {}), unsent]
        await client.execute("pay", branches, xid="open", wait_until="decided")
    await deployment.command(f"participant add {name} --url {url} {options}")


@contextlib.asynccontextmanager
async def two_days_later(folder: Path, name: str, url: str) -> AsyncIterator[Deployment]:
    """Restart a coordinator whose cleanup is overdue, and wait for its first round."""
    journal, old = folder / "journal.db", now_us() - 2 * DAY_US
    overdue = CleanupProgress(name, due_at=old, completed_at=old)
    async with deployed(folder, journal=f"sqlite:///{journal}") as deployment:
        await write_history(deployment, name, url)
        await deployment.server.coordinator.jobs.stop(Stage.RUNTIME)
        await deployment.server.coordinator.objects.save(overdue)
    with contextlib.closing(sqlite3.connect(journal)) as connection, connection:
        connection.execute("UPDATE transactions SET created_at = ? WHERE xid <> 'new'", [old])
    async with deployed(
        folder, journal=f"sqlite:///{journal}", http_listen="127.0.0.1:0"
    ) as deployment:
        async with asyncio.timeout(SECONDS_MAX):
            while (progress := await progress_of(deployment, name)) == overdue or progress.cursor:
                await last_for(0.02)
        # This round only updates the metrics.
        await deployment.server.coordinator.fence_cleaner.clean()
        yield deployment


async def progress_of(deployment: Deployment, name: str) -> CleanupProgress:
    (progress,) = await deployment.server.coordinator.objects.all(CleanupProgress, name)
    return progress


async def lag_s(deployment: Deployment, name: str) -> Any:
    return (await scrape(deployment.server.http_url))("fence_cleanup_lag_seconds", participant=name)


async def check_cleanup(folder: Path, fence: Fence, url: str) -> None:
    row, began = fence.row, now_us()
    fence.insert(
        [
            *(row("confirmed", str(number), "tcc", "CONFIRMED") for number in range(210)),
            row("confirmed", "step", "saga", "TRIED"),
            row("confirmed", "note", "message", "DELIVERED"),
            row("cancelled", "refused", "tcc", "REFUSED"),
            row("cancelled", "undone", "saga", "CANCELLED"),
            row("delivering", "use", "tcc", "CONFIRMED"),
        ]
    )
    kept = fence.insert(
        [
            # More than a page of unknown transactions precedes the others.
            *(row(f"a{number}", "use", "tcc", "CONFIRMED") for number in range(1100)),
            row("a", "reserved", "tcc", "TRIED"),
            row("confirmed", "reserved", "tcc", "TRIED"),
            row("confirmed", "pending", "tcc", "CONFIRM_PENDING"),
            row("confirmed", "replayable", "tcc", "CONFIRMED")._replace(updated_at=began),
            row("confirmed", "shared", "tcc", "CONFIRMED")._replace(action="other.use"),
            row("cancelled", "late", "tcc", "CANCELLED")._replace(not_after=began),
            row("cancelled", "step", "saga", "TRIED"),
            row("delivering", "note", "message", "DELIVERED"),
            row("open", "reserved", "tcc", "TRIED"),
            *(row(xid, "use", "tcc", "CONFIRMED") for xid in ("open", "new", "foreign")),
        ]
    )

    async with two_days_later(folder, fence.name, url) as deployment:
        left = fence.changed_at()
        assert left.keys() == kept | {MARKER}
        assert began <= left[MARKER] + DAY_US <= now_us()
        assert await lag_s(deployment, fence.name) < 3600
        orphans = await deployment.command(f"participant orphans {fence.name}")
        assert orphans.out.split() == ["a", "cancelled", "confirmed"]
        [ping] = await deployment.server.coordinator.registration.ping(fence.name, 30_000)
        assert ping.error is None


@pytest.mark.parametrize(
    ("name", "database", "start"),
    [
        pytest.param("limits", "postgres", start_limits, marks=pytest.mark.go),
        pytest.param("seats", "postgres", start_seats, marks=pytest.mark.node),
        pytest.param(
            "wallet", "mysql", partial(start_wallet, secret=SECRET), marks=pytest.mark.maven
        ),
    ],
)
async def test_coordinator_cleans_the_fence_of_a_library(
    request: pytest.FixtureRequest, tmp_path: Path, name: str, database: str, start: Any
) -> None:
    url = request.getfixturevalue(f"{database}_url")
    install_fence(url)
    with start(url) as service:
        await check_cleanup(tmp_path, Fence(name, url), f"{service.url}/trypact")


@contextlib.asynccontextmanager
async def mounted(file: Path, kind: str, **options: Any) -> AsyncIterator[str]:
    """Serve the participant `fees`; yield its URL."""
    engine, async_engine = sqlite_engine(file), async_sqlite_engine(file)
    TABLE.create(engine)
    fences: dict[str, Callable[[], Any]] = {
        "engine": lambda: SqlAlchemyFence(engine),
        "async": lambda: AsyncSqlAlchemyFence(async_engine),
        "django": lambda: DjangoFence(add_database(engine.url)),
    }

    async def note(call: Any, connection: Any) -> None: ...

    fees = trypact.Participant("fees", fence=fences[kind](), **options)
    fees.message("note")(note if kind == "async" else lambda call, connection: None)
    try:
        async with served(fees, SECRET) as url:
            yield url
    finally:
        engine.dispose()
        await async_engine.dispose()


@pytest.mark.parametrize("kind", ["engine", "async", "django"])
async def test_coordinator_cleans_a_mounted_fence(tmp_path: Path, kind: str) -> None:
    async with mounted(tmp_path / "fees.db", kind) as url:
        await check_cleanup(tmp_path, Fence("fees", f"sqlite:///{tmp_path}/fees.db"), url)


@pytest.mark.parametrize(("retention", "stays"), [(None, True), (3 * 3600, True), (3600, False)])
async def test_mounted_participant_has_its_own_retention(
    tmp_path: Path, retention: int | None, stays: bool
) -> None:
    fence = Fence("fees", f"sqlite:///{tmp_path}/fees.db")
    async with mounted(tmp_path / "fees.db", "engine", fence_retention=retention) as url:
        row = fence.row("confirmed", "use", "tcc", "CONFIRMED")
        keys = fence.insert(
            [row._replace(updated_at=now_us() - DAY_US // 12) if retention else row]
        )

        async with two_days_later(tmp_path, "fees", url) as deployment:
            assert fence.changed_at().keys() - {MARKER} == (keys if stays else set())
            assert await lag_s(deployment, "fees") < 3600


@pytest.mark.go
async def test_coordinator_warns_once_about_the_routines_of_release_0_1(
    tmp_path: Path,
    postgres_url: str,
    release_0_1: Path,
) -> None:
    execute(postgres_url, (release_0_1 / "sdk/trypact/fence/routines/postgresql.sql").read_text())
    fence = Fence("limits", postgres_url)
    keys = fence.insert([fence.row("confirmed", "use", "tcc", "CONFIRMED")])

    with start_limits(postgres_url) as service, structlog.testing.capture_logs() as logs:
        async with two_days_later(tmp_path, "limits", f"{service.url}/trypact") as deployment:
            coordinator = deployment.server.coordinator
            await coordinator.jobs.stop(Stage.RUNTIME)

            async def repeat() -> None:
                progress = await progress_of(deployment, "limits")
                await coordinator.objects.save(replace(progress, due_at=0))
                await coordinator.fence_cleaner.clean()

            for _ in range(10):
                await repeat()
            assert fence.changed_at().keys() == keys
            assert await lag_s(deployment, "limits") > 24 * 3600
            assert (await deployment.json("participant list"))[0]["breaker"] == "CLOSED"

            install_fence(postgres_url)
            await repeat()

    assert fence.changed_at().keys() == {MARKER}
    (warning,) = [each for each in logs if each["event"] == "fence cleanup failed"]
    assert "`trypact fence sql`" in warning["error"]


@pytest.mark.parametrize("database", ["postgres", "mariadb", "mysql"])
def test_routines_check_each_row_again_when_they_delete_it(
    request: pytest.FixtureRequest, database: str
) -> None:
    url = request.getfixturevalue(f"{database}_url")
    install_fence(url)
    fence = Fence("limits", url)
    changes: dict[str, dict[str, Any]] = {
        "replayable": {"updated_at": now_us() - 1_000_000},
        "late": {"not_after": now_us()},
        "restored": {"status": "TRIED"},
        "shared": {"action": "other.use"},
    }
    kept = fence.insert([fence.row(xid, "b", "saga", "CANCELLED") for xid in changes])
    kept |= fence.insert([fence.row("reserved", "b", "tcc", "TRIED")])
    fence.insert([fence.row(xid, "b", "tcc", "CANCELLED") for xid in ("x", 'z"\\')])
    with contextlib.closing(Session(url)) as session:
        *rows, last = session.inspect(FenceQuery("limits", cleanup=Cleanup(0))).rows
        for xid, values in changes.items():
            fence.run(TABLE.update().where(TABLE.c.xid == xid).values(values))

        first = session.inspect(FenceQuery("limits", cleanup=Cleanup(0, tuple(rows), now_us())))
        session.inspect(FenceQuery("limits", cleanup=Cleanup(0, (last,), now_us() - DAY_US)))

    assert fence.changed_at().keys() == kept | {MARKER}
    assert fence.changed_at()[MARKER] == first.now - 300_000_000


async def test_coordinator_cleans_each_database_although_one_fails(tmp_path: Path) -> None:
    engines = {name: sqlite_engine(tmp_path / name, poolclass=sa.NullPool) for name in "abc"}
    fences = {name: SqlAlchemyFence(engine) for name, engine in engines.items()}
    fees = trypact.Participant("fees", fence=fences, database=lambda call: "a")
    fees.message("note")(lambda call, connection: None)
    working = {name: Fence("fees", f"sqlite:///{tmp_path / name}") for name in "ac"}
    for name, fence in working.items():
        fences[name].create_tables()
        fence.insert([fence.row("confirmed", str(n), "tcc", "CONFIRMED") for n in range(1100)])

    async with served(fees, SECRET) as url, two_days_later(tmp_path, "fees", url) as deployment:
        assert [list(fence.changed_at()) for fence in working.values()] == [[MARKER]] * 2
        assert await lag_s(deployment, "fees") > 24 * 3600
