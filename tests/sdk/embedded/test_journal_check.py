"""An embedded coordinator refuses a journal in a participant's database, and no other journal."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import make_url
from trypact import errors
from trypact._client.routes import embedded_at
from trypact._web import journal_check
from trypact.fence import ExternalFence, SqlAlchemyFence
from trypact_coordinator.embedded.journal_place import place_beside_fence

from tests.sdk.embedded import shop
from tests.sdk.embedded.workers import Site
from tests.sdk.fence.stock import ASYNC, LOCKING, open_store
from tests.support.waiting import until

pytestmark = pytest.mark.real_time

REFUSAL = r"in the database of the participant shop\..*Give the journal a database of its own"
UNCHECKED = "cannot check whether the journal is in the database of"


@pytest.fixture(params=["sqlite", "postgres", "mariadb", "mysql"])
def new_database(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], str]:
    """Return a function that creates an empty database, always on the same server."""
    if request.param == "sqlite":
        return lambda name: f"sqlite:///{tmp_path}/{name}.db"
    server = request.getfixturevalue(f"{request.param}_server")

    def create(_: str) -> str:
        url = server.create_database()
        request.addfinalizer(lambda: server.drop_database(url))
        return url

    return create


@pytest.fixture
def fence_at(request: pytest.FixtureRequest) -> Callable[[str], SqlAlchemyFence]:
    def create(url: str) -> SqlAlchemyFence:
        engine = shop.engine_of(url)
        request.addfinalizer(engine.dispose)
        return SqlAlchemyFence(engine)

    return create


@pytest.fixture
def postgres_address(postgres_url: str) -> str:
    return postgres_url


def other_spelling(url: str, tmp_path: Path) -> str:
    if not url.startswith("sqlite:"):
        return url.replace("127.0.0.1", "localhost")
    (tmp_path / "link").symlink_to(tmp_path)
    return url.replace(str(tmp_path), f"{tmp_path}/link")


def execute_in(url: str, sql: str) -> None:
    engine = shop.engine_of(url)
    with engine.begin() as db:
        shop.run(db, sql)
    engine.dispose()


def worker(site: Site, journal: str, fence: Any, *created: SqlAlchemyFence, **options: Any) -> Any:
    """Run a web worker whose startup creates the fences' tables, after the journal's."""

    @asynccontextmanager
    async def lifespan(_) -> AsyncIterator[None]:
        for each in created:
            each.create_tables()
        yield

    participants = [trypact.Participant("shop", fence=fence, **options)]
    return site.worker(
        lifespan=lifespan, journal=journal, participants=participants, outbox=None, serve=False
    )


async def test_worker_refuses_a_journal_only_in_a_database_of_its_own_participants(
    site: Site, new_database, fence_at, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    journal = new_database("journal")
    beside, apart = fence_at(other_spelling(journal, tmp_path)), fence_at(new_database("shop"))

    # The fence beside the journal is that of another application.
    async with worker(site, journal, apart, apart, beside) as pact:
        await pact.client.ping()
    assert UNCHECKED not in caplog.text
    with pytest.raises(errors.InvalidRequest, match=REFUSAL):
        async with worker(site, journal, {"a": apart, "b": beside}, database=lambda call: "a"):
            pass


async def test_worker_refuses_a_journal_in_another_schema_of_its_database(
    site: Site, postgres_url: str, fence_at
) -> None:
    fence = fence_at(postgres_url)
    fence.create_tables()
    execute_in(postgres_url, "CREATE SCHEMA journal")
    journal = f"{postgres_url}?options=-csearch_path%3Djournal"

    with pytest.raises(errors.InvalidRequest, match=REFUSAL):
        async with worker(site, journal, ExternalFence(fence)):
            pass


@pytest.mark.soak
@pytest.mark.mariadb
async def test_worker_refuses_a_journal_on_another_galera_node_of_its_database(
    site: Site, galera_url: tuple[str, ...], fence_at
) -> None:
    fence = fence_at(galera_url[1])

    with pytest.raises(errors.InvalidRequest, match=REFUSAL):
        async with worker(site, galera_url[0], fence, fence):
            pass


async def test_worker_accepts_a_participant_in_an_earlier_copy_of_the_journals_database(
    site: Site, mariadb_server, mariadb_url: str, fence_at, request: pytest.FixtureRequest
) -> None:
    copy = mariadb_server.create_database()
    request.addfinalizer(lambda: mariadb_server.drop_database(copy))
    fence, original = fence_at(copy), make_url(mariadb_url).database
    async with worker(site, mariadb_url, fence, fence, fence_at(mariadb_url)):
        execute_in(copy, f"CREATE TABLE coordinators AS SELECT * FROM {original}.coordinators")

    async with worker(site, mariadb_url, fence) as pact:
        await pact.client.ping()


async def test_coordinator_stops_when_a_later_migration_adds_the_fence_beside_its_journal(
    site: Site, fence_at, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(journal_check, "INTERVAL_S", 0.01)
    fence = fence_at(site.journal)

    async def is_refused() -> bool:
        async with trypact.Client(site.address, request_timeout=0.1) as client:
            with pytest.raises(errors.CoordinatorUnavailable) as raised:
                await client.get("1")
        return "database of its own" in str(raised.value)

    async with worker(site, site.journal, fence):
        assert await place_beside_fence(site.journal) is None
        fence.create_tables()

        # A stopping coordinator has no own address, but still answers at the shared one.
        await until(lambda: embedded_at(site.address).problem)
        assert not site.own_address
        await until(is_refused)
    assert "the embedded coordinator has stopped" in caplog.text


async def test_worker_starts_while_the_database_of_its_participant_is_down(
    site: Site, postgres_url: str, fence_at, caplog: pytest.LogCaptureFixture
) -> None:
    down = make_url(postgres_url).set(database="missing").render_as_string(hide_password=False)

    async with worker(site, postgres_url, fence_at(down), fence_at(postgres_url)) as pact:
        await pact.client.ping()

    assert f"{UNCHECKED} shop" in caplog.text


async def test_check_warns_if_it_cannot_read_the_journal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert await journal_check._Check(f"sqlite:///{tmp_path}/missing.db", []).find_problem() == ""

    assert f"{UNCHECKED} a participant" in caplog.text


async def test_check_is_repeated_if_a_term_has_ended_between_its_two_queries(
    mariadb_url: str, fence_at, monkeypatch: pytest.MonkeyPatch
) -> None:
    fence = fence_at(mariadb_url)
    fence.create_tables()
    execute_in(mariadb_url, "CREATE TABLE coordinators AS SELECT 1 AS epoch, 'term' AS id")
    check = journal_check._Check(mariadb_url, [trypact.Participant("shop", fence=fence)])

    async def place_before_next_term(url: str) -> Any:
        place = await place_beside_fence(url)
        execute_in(url, "UPDATE coordinators SET epoch = 2, id = 'next'")
        return place

    monkeypatch.setattr(journal_check, "place_beside_fence", place_before_next_term)

    assert await check.find_problem() == ""
    assert "participant shop" in await check.find_problem()


@pytest.mark.parametrize("name", LOCKING)
def test_each_sql_fence_recognises_the_journals_database(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    urls = [f"sqlite:///{tmp_path}/shop.db"]

    def remember(url: str) -> str:
        urls.append(url)
        return url

    with closing(open_store(name, request, tmp_path, remember)) as store:
        fence = store.asynchronous if name in ASYNC else store.fence
        check = journal_check._Check(urls[-1], [trypact.Participant("shop", fence=fence)])
        if urls[-1].startswith("mysql"):
            # A journal cannot be created beside other tables.
            execute_in(urls[-1], "CREATE TABLE coordinators AS SELECT 1 AS epoch, 'term' AS id")

        assert "participant shop" in asyncio.run(check.find_problem())
