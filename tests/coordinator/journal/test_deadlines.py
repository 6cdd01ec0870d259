"""A PostgreSQL server that hangs, is slow, or is not the journal's primary any more."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext
from typing import Any

import pytest
from psycopg import AsyncConnection
from structlog.testing import capture_logs
from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal import maintenance
from trypact_coordinator.journal.clustered import database as deadlines
from trypact_coordinator.journal.postgres.journal import PostgresJournal
from trypact_coordinator.journal.sql_journal import Pool
from trypact_coordinator.journal_conformance.sample_transactions import created, write
from trypact_coordinator.ports import WriteStatus

from tests.support.servers.postgres import PostgresServer
from tests.support.servers.proxy import Cut, Proxy
from tests.system.cluster.database import ReplicatedDatabase

pytestmark = pytest.mark.postgres

APPLIED = (WriteStatus.APPLIED,)
# Below the deadline of a statement that its server is executing.
SECONDS_MAX = 50
SESSIONS = (
    "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
    " AND application_name IN ('trypact me', 'trypact reader') ORDER BY pid"
)


@asynccontextmanager
async def warm_journal(url: str) -> AsyncIterator[PostgresJournal]:
    """Yield a journal with the transaction "before", and with all its connections open."""
    async with asyncio.timeout(SECONDS_MAX):
        journal = PostgresJournal(url)
        await journal.open("me")
        try:
            await journal.append([write(created("before"))])
            await asyncio.gather(*(journal.load("before") for _ in range(3)))
            yield journal
        finally:
            await journal.close()


async def sessions_of(url: str) -> list[Any]:
    async with await AsyncConnection.connect(url) as connection:
        return await (await connection.execute(SESSIONS)).fetchall()


@pytest.mark.soak
@pytest.mark.linux
@pytest.mark.parametrize("hangs", [True, False], ids=["hung primary", "commits wait for standby"])
async def test_journal_moves_to_the_promoted_standby_and_stays_there(hangs: bool) -> None:
    with closing(await asyncio.to_thread(ReplicatedDatabase)) as database:
        url = database.url_of_all_hosts
        async with warm_journal(url) as journal:
            with database.primary.frozen() if hangs else nullcontext():
                await database.promote_standby()
                appended, loaded = await asyncio.gather(
                    journal.append([write(created("after"))]), journal.load("before")
                )
                assert appended.statuses == APPLIED
                assert loaded is not None
                await journal.append([write(created("later"))])

            # The old primary is the first host of the URL, and accepts writes.
            for _ in range(5):
                assert all(await asyncio.gather(*(journal.load("later") for _ in range(3))))
                await journal._readers[Pool.REQUESTS].close()
                journal._readers = journal._new_readers()
            await journal.close()
            await asyncio.to_thread(database.primary.stop)
            with pytest.raises(JournalUnavailable, match="primary before the last failover"):
                await journal.open("me")
            await asyncio.to_thread(database.primary.start)
        assert (await maintenance.verify(url)).transactions == 3


@pytest.mark.soak
async def test_statements_wait_in_their_sessions_during_a_stall(
    postgres_server: PostgresServer,
) -> None:
    async def stall(*, allows_connections: bool) -> None:
        url = postgres_server.create_database()
        change = f"ALTER DATABASE {url.rpartition('/')[2]} ALLOW_CONNECTIONS"
        async with warm_journal(url) as journal, await AsyncConnection.connect(url) as other:
            sessions = await sessions_of(url)
            await other.execute("LOCK TABLE transactions, term, coordinators")
            await asyncio.to_thread(postgres_server.execute, f"{change} {allows_connections}")
            long = f"SELECT pg_sleep({deadlines._SILENCE_S_MAX + 1})"
            waiting = asyncio.gather(journal.append([write(created("x"))]), journal.load("before"))
            await journal._read(long, {}, Pool.REQUESTS)
            await other.rollback()
            assert (await waiting)[0].statuses == APPLIED
            await asyncio.to_thread(postgres_server.execute, f"{change} true")
            assert await sessions_of(url) == sessions
        postgres_server.drop_database(url)

    await asyncio.gather(stall(allows_connections=True), stall(allows_connections=False))


async def test_server_ends_a_statement_that_is_abandoned_at_its_deadline(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with warm_journal(postgres_url) as journal:
        ((pid,),) = await journal._writer.run(b"SELECT pg_backend_pid()", {})
        with monkeypatch.context() as shorter:
            shorter.setattr(deadlines, "_STATEMENT_S_MAX", 0.5)
            with pytest.raises(JournalUnavailable, match=r"has not ended in 0\.5 s"):
                await journal._writer.run(b"SELECT pg_sleep(600)", {})
        while (pid,) in await sessions_of(postgres_url):
            pass


@pytest.mark.one_case
@pytest.mark.parametrize("fails_at", [b"", b"pg_terminate_backend"], ids=["at once", "retried"])
async def test_writer_ends_its_previous_session_so_that_no_delayed_statement_runs(
    postgres_server: PostgresServer, postgres_url: str, fails_at: bytes
) -> None:
    async with (
        Proxy(postgres_server.port) as proxy,
        warm_journal(proxy.url(postgres_url)) as journal,
    ):
        ((pid,),) = await journal._writer.run(b"SELECT pg_backend_pid()", {})
        # Until the server has noticed that the session waits for its client.
        waits = f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'ClientRead'"
        while not await asyncio.to_thread(postgres_server.execute, waits):
            pass
        proxy.next_cut = Cut.REQUEST
        if fails_at:
            for _ in ("the heartbeat", "the new session"):
                with pytest.raises(JournalUnavailable):
                    await journal.cluster.renew()
                proxy.next_cut, proxy.marker = Cut.REQUEST, fails_at
            proxy.next_cut = Cut.NOTHING
        await journal.append([write(created("x"))])
        while (pid,) in await sessions_of(postgres_url):
            pass


async def test_journal_uses_no_other_database_at_its_address(
    postgres_server: PostgresServer, postgres_url: str
) -> None:
    async def require_rejected(port: int, cause: str) -> None:
        proxy.target = port
        proxy.close_connections()
        with capture_logs() as logged:
            for _ in range(2):
                with pytest.raises(JournalUnavailable, match=cause):
                    await journal.load("before")
                with pytest.raises(JournalUnavailable, match=cause):
                    await journal.append([write(created("x"))])
        assert len([line for line in logged if cause in str(line)]) == 1

    name = postgres_url.rpartition("/")[2]
    other = await asyncio.to_thread(PostgresServer, primary=postgres_server)
    try:
        async with (
            Proxy(postgres_server.port) as proxy,
            warm_journal(proxy.url(postgres_url)) as journal,
        ):
            await require_rejected(other.port, "is read-only, not the primary")
            await asyncio.to_thread(other.promote)
            await asyncio.to_thread(other.drop_database, postgres_url)
            await asyncio.to_thread(other.execute, f"CREATE DATABASE {name}")
            await require_rejected(other.port, "has no journal now")
            await maintenance.migrate(other.url(name))
            await require_rejected(other.port, "has another journal now")
            proxy.target = postgres_server.port
            assert (await journal.append([write(created("y"))])).statuses == APPLIED

            proxy.target = other.port
            await journal.close()
            with pytest.raises(JournalUnavailable, match="has another journal now"):
                await journal.open("me")

            proxy.target = postgres_server.port
            assert (await journal.open("me")).loss == ""
            assert (await journal.append([write(created("x"))])).statuses == APPLIED
            assert await journal.load("before") is not None
    finally:
        other.remove()
