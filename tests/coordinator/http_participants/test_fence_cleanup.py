"""The coordinator cleans the fences of real services, over HTTP and over gRPC."""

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
from trypact._concurrency.clock import now_us
from trypact.fence import (
    AsyncSqlAlchemyFence,
    DjangoFence,
    ExternalFence,
    SqlAlchemyFence,
    async_sqlite_engine,
    fence_table,
    sqlite_engine,
)
from trypact.fence._columns import FenceRow
from trypact_coordinator.ports import (
    HTTP_INSTANCE,
    CleanupProgress,
    Deletion,
    ExpiredPage,
    ExpiredQuery,
    FenceRequest,
)
from trypact_coordinator.runtime.jobs import Stage
from trypact_coordinator.runtime.participants.fence_cleaner import FenceCleaner
from trypact_coordinator.runtime.settings import RuntimeSettings

from tests.sdk.languages.builds import start_limits, start_seats
from tests.sdk.languages.wallet import start_wallet
from tests.support.django_stock import add_database
from tests.support.http_participant import Deployment, Service, deployed, response, served
from tests.support.language_services import SECRET, TOOL_SECONDS_MAX, install_fence
from tests.support.metrics_client import scrape
from tests.support.routines import Session
from tests.support.waiting import until

pytestmark = pytest.mark.processes

DAY_US = 24 * 3600 * 1_000_000
TABLE = fence_table(sa.MetaData())
MARKER = ("", "")
# A URL, or a function that serves the participant over gRPC for a coordinator's address.
Front = str | Callable[[str], contextlib.AbstractAsyncContextManager[Any]]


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


async def write_history(deployment: Deployment, name: str, front: Front) -> None:
    """Run a transaction of each sort, and then move the participant to its front."""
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
    if isinstance(front, str):
        await deployment.command(f"participant add {name} --url {front} {options}")
    else:
        await deployment.server.coordinator.registry.removal.remove_instance(name, HTTP_INSTANCE)


@contextlib.asynccontextmanager
async def two_days_later(folder: Path, name: str, front: Front) -> AsyncIterator[Deployment]:
    """Restart a coordinator, and run its overdue cleanup."""
    journal, old = folder / "journal.db", now_us() - 2 * DAY_US
    async with deployed(folder, journal=f"sqlite:///{journal}") as deployment:
        await write_history(deployment, name, front)
    with contextlib.closing(sqlite3.connect(journal)) as connection, connection:
        connection.execute("UPDATE transactions SET created_at = ? WHERE xid <> 'new'", [old])
        connection.execute(
            "UPDATE transactions SET last_event_at = ? WHERE xid = 'confirmed'", [old]
        )
    flags = {"http_listen": "127.0.0.1:0", "heartbeat_timeout_ms": "10m"}
    async with (
        deployed(folder, None, journal=f"sqlite:///{journal}", **flags) as deployment,
        contextlib.nullcontext() if isinstance(front, str) else front(deployment.server.address),
    ):
        coordinator = deployment.server.coordinator
        await until(lambda: coordinator.registry.ready_endpoints().get(name))
        await coordinator.jobs.stop(Stage.RUNTIME)
        await coordinator.objects.save(CleanupProgress(name, due_at=old, completed_at=old))
        await coordinator.fence_cleaner.clean()
        while (await progress_of(deployment, name)).cursor:
            await coordinator.fence_cleaner.clean()
        yield deployment


async def progress_of(deployment: Deployment, name: str) -> CleanupProgress:
    (progress,) = await deployment.server.coordinator.objects.all(CleanupProgress, name)
    return progress


async def lag_s(deployment: Deployment, name: str) -> Any:
    return (await scrape(deployment.server.http_url))("fence_cleanup_lag_seconds", participant=name)


async def check_cleanup(folder: Path, fence: Fence, front: Front) -> None:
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
            *(row(f"lost{number:03}", "use", "tcc", "TRIED") for number in range(99)),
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

    async with two_days_later(folder, fence.name, front) as deployment:
        left = fence.changed_at()
        assert left.keys() == kept | {MARKER}
        assert began <= left[MARKER] + DAY_US <= now_us()
        assert await lag_s(deployment, fence.name) < 3600
        orphans = await deployment.command(f"participant orphans {fence.name}")
        assert orphans.out.split()[:4] == ["a", "cancelled", "confirmed", "lost000"]
        assert orphans.err.startswith("Not shown: 2 more.")
        [ping] = await deployment.server.coordinator.registration.ping(fence.name, 30_000)
        assert ping.error is None


@pytest.mark.soak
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
@pytest.mark.timeout(TOOL_SECONDS_MAX)
async def test_coordinator_cleans_the_fence_of_a_library(
    request: pytest.FixtureRequest, tmp_path: Path, name: str, database: str, start: Any
) -> None:
    url = request.getfixturevalue(f"{database}_url")
    install_fence(url)
    with start(url) as service:
        await check_cleanup(tmp_path, Fence(name, url), service.participant_url)


@contextlib.asynccontextmanager
async def front_of(participant: trypact.Participant, transport: str) -> AsyncIterator[Front]:
    if transport == "grpc":
        yield lambda address: participant.serve(coordinator=address, grace=0.1)
    else:
        async with served(participant, SECRET) as url:
            yield url


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("transport", "kind"),
    [("http", "django"), ("http", "async"), ("grpc", "engine"), ("grpc", "async external")],
)
async def test_coordinator_cleans_the_fence_of_a_python_participant(
    tmp_path: Path, transport: str, kind: str
) -> None:
    file = tmp_path / "fees.db"
    engine, async_engine = sqlite_engine(file), async_sqlite_engine(file)
    TABLE.create(engine)
    fences: dict[str, Callable[[], Any]] = {
        "engine": lambda: SqlAlchemyFence(engine),
        "async": lambda: AsyncSqlAlchemyFence(async_engine),
        "async external": lambda: ExternalFence(AsyncSqlAlchemyFence(async_engine)),
        "django": lambda: DjangoFence(add_database(engine.url)),
    }

    async def note(call: Any, connection: Any) -> None: ...

    fees = trypact.Participant("fees", fence=fences[kind]())
    fees.message("note")(note if "async" in kind else lambda call, connection: None)
    async with front_of(fees, transport) as front:
        await check_cleanup(tmp_path, Fence("fees", f"sqlite:///{file}"), front)
    engine.dispose()
    await async_engine.dispose()


async def test_coordinators_clean_equal_parts_of_the_fences(tmp_path: Path) -> None:
    inspected: list[str] = []

    async def inspect(query: FenceRequest[Any], timeout_ms: int) -> Any:
        inspected.append(query.participant)
        return ExpiredPage((), now_us())

    async with deployed(tmp_path) as deployment, Service(SECRET) as service:
        coordinator = deployment.server.coordinator
        for name in "abcd":
            await deployment.command(f"participant add {name} --url {service.url} --action use:tcc")
        await coordinator.jobs.stop(Stage.RUNTIME)
        for name in ("a", "b", "c", "d", "removed"):
            await coordinator.objects.save(CleanupProgress(name, due_at=0, completed_at=0))
        parts = coordinator._journal, inspect, coordinator.registry, coordinator.clock
        await FenceCleaner(*parts, RuntimeSettings(), lambda: (1, 2)).clean()
        assert inspected == ["b", "d"]
        await FenceCleaner(*parts, RuntimeSettings(), lambda: (0, 2)).clean()
        assert inspected == ["b", "d", "a", "c"]
        assert len(await coordinator.objects.all(CleanupProgress)) == 4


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
        *rows, last = session.request(ExpiredQuery("limits", 0)).rows
        for xid, values in changes.items():
            fence.run(TABLE.update().where(TABLE.c.xid == xid).values(values))

        began = now_us()
        session.request(Deletion("limits", 0, tuple(rows), now_us()))
        session.request(Deletion("limits", 0, (last,), now_us() - DAY_US))

    assert fence.changed_at().keys() == kept | {MARKER}
    assert began <= fence.changed_at()[MARKER] + 300_000_000 <= now_us()


@pytest.mark.one_case
@pytest.mark.parametrize("transport", ["http", "grpc"])
async def test_coordinator_cleans_each_database_although_one_fails(
    tmp_path: Path, transport: str
) -> None:
    engines = {name: sqlite_engine(tmp_path / name, poolclass=sa.NullPool) for name in "abc"}
    fences = {name: SqlAlchemyFence(engine) for name, engine in engines.items()}
    fees = trypact.Participant("fees", fence=fences, database=lambda call: "a")
    fees.message("note")(lambda call, connection: None)
    working = {name: Fence("fees", f"sqlite:///{tmp_path / name}") for name in "ac"}
    for name, fence in working.items():
        fences[name].create_tables()
        fence.insert([fence.row("confirmed", str(n), "tcc", "CONFIRMED") for n in range(1100)])

    with structlog.testing.capture_logs() as logs:
        async with (
            front_of(fees, transport) as front,
            two_days_later(tmp_path, "fees", front) as deployment,
        ):
            assert [list(fence.changed_at()) for fence in working.values()] == [[MARKER]] * 2
            coordinator = deployment.server.coordinator
            await coordinator.objects.save(replace(await progress_of(deployment, "fees"), due_at=0))
            await coordinator.fence_cleaner.clean()
            assert await lag_s(deployment, "fees") > 24 * 3600

    (warning,) = [each for each in logs if each["event"] == "fence cleanup failed"]
    assert warning["participant"] == "fees/b"
