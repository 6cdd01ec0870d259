"""The PostgreSQL journal with unusual sessions: behind PgBouncer, and with other defaults."""

from collections.abc import Iterator

import psycopg
import pytest
from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal.maintenance import verify
from trypact_coordinator.journal.postgres.journal import PostgresJournal
from trypact_coordinator.journal_conformance.sample_transactions import (
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import WriteStatus

from tests.support.servers.pgbouncer import PgBouncer
from tests.support.servers.postgres import PostgresServer

pytestmark = pytest.mark.postgres


@pytest.fixture
def pooler(request: pytest.FixtureRequest, postgres_server: PostgresServer) -> Iterator[PgBouncer]:
    started = PgBouncer(postgres_server.port, request.param, pool_size=20)
    yield started
    started.remove()


async def write_one(url: str) -> None:
    """Open a journal, write a transaction and read it."""
    journal = PostgresJournal(url)
    await journal.open("me")
    try:
        # A name outside of ASCII, and columns with and without NULL.
        first = created("x", name="caf\u00e9 \u2603")
        done = closed(decided(first))
        for batch in ([first], [decided(first), created("y")], [done]):
            appended = await journal.append([write(record) for record in batch])
            assert set(appended.statuses) == {WriteStatus.APPLIED}
        assert await journal.load("x") == done.transaction
    finally:
        await journal.close()
    assert (await verify(url)).problems == ()


@pytest.mark.parametrize("pooler", ["session"], indirect=True)
async def test_journal_works_behind_a_pooler_in_session_mode(
    pooler: PgBouncer, postgres_url: str
) -> None:
    await write_one(pooler.url(postgres_url))


@pytest.mark.parametrize("pooler", ["transaction"], indirect=True)
async def test_journal_refuses_a_pooler_in_transaction_mode(
    pooler: PgBouncer, postgres_url: str
) -> None:
    journal = PostgresJournal(pooler.url(postgres_url))
    with pytest.raises(JournalUnavailable, match="behind a connection pooler that shares sessions"):
        await journal.open("me")
    await journal.close()


@pytest.mark.one_case
@pytest.mark.parametrize(
    "setting",
    [
        "datestyle = 'German'",
        "timezone = 'Asia/Kolkata'",
        "default_transaction_isolation = 'serializable'",
        "client_encoding = 'LATIN1'",
        "array_nulls = off",
        "bytea_output = 'escape'",
        "standard_conforming_strings = off",
        "search_path = app, public",
        "statement_timeout = '1s'",
        "lock_timeout = '1ms'",
        "synchronous_commit = off",
        "enable_indexscan = off",
    ],
)
async def test_journal_does_not_depend_on_the_database_defaults(
    setting: str, postgres_url: str
) -> None:
    name = postgres_url.rpartition("/")[2]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute("CREATE SCHEMA app")
        connection.execute(f"ALTER DATABASE {name} SET {setting}")
    await write_one(postgres_url)


async def test_journal_is_not_created_again_when_search_path_has_changed(postgres_url: str) -> None:
    await write_one(postgres_url)
    name = postgres_url.rpartition("/")[2]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute("CREATE SCHEMA app")
        connection.execute(f"ALTER DATABASE {name} SET search_path = app, public")
    journal = PostgresJournal(postgres_url)
    with pytest.raises(JournalUnavailable, match="the schema app, but the journal is in public"):
        await journal.open("me")
    await journal.close()


async def test_journal_keeps_its_lock_when_idle_sessions_are_terminated(postgres_url: str) -> None:
    name = postgres_url.rpartition("/")[2]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {name} SET idle_session_timeout = '1min'")
    journal = PostgresJournal(postgres_url)
    await journal.open("me")
    timeout = await journal._writer.run(b"SHOW idle_session_timeout", {})
    await journal.close()
    assert timeout == [("0",)]


@pytest.mark.parametrize("search_path", ["''", "nosuch"])
async def test_journal_refuses_a_role_without_a_schema(search_path: str, postgres_url: str) -> None:
    name = postgres_url.rpartition("/")[2]
    with psycopg.connect(postgres_url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {name} SET search_path = {search_path}")
    journal = PostgresJournal(postgres_url)
    with pytest.raises(JournalUnavailable, match="`search_path` names no existing schema"):
        await journal.open("me")
    await journal.close()


async def test_journal_replaces_an_unusable_session(postgres_url: str) -> None:
    journal = PostgresJournal(postgres_url)
    await journal.open("me")
    await journal._writer.run(b"SET default_transaction_read_only = on", {})
    appended = await journal.append([write(created("x"))])
    assert appended.statuses == (WriteStatus.APPLIED,)
    await journal.close()
