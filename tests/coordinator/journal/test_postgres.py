"""Failures of PostgreSQL: lost replies, crashed servers, other owners, full disks."""

import asyncio
import itertools
import select
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace
from psycopg import AsyncConnection, IsolationLevel
from trypact_coordinator.core.errors import (
    InvalidArgument,
    JournalLocked,
    JournalUnavailable,
    OwnershipLost,
)
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import BranchSpec, Kind
from trypact_coordinator.journal.maintenance import prune
from trypact_coordinator.journal.postgres.database import PostgresConnection
from trypact_coordinator.journal.postgres.journal import PostgresJournal
from trypact_coordinator.journal.postgres.writer import PostgresWriter
from trypact_coordinator.journal.row import COLUMNS, row_of
from trypact_coordinator.journal_conformance.sample_transactions import (
    closed,
    created,
    decided,
    frozen,
    write,
)
from trypact_coordinator.ports import (
    Heartbeat,
    Instance,
    InstanceChanges,
    Query,
    WriteStatus,
)

from tests.support.servers.postgres import PostgresServer
from tests.support.servers.proxy import Cut, Proxy
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

STORED_COLUMNS = ", ".join([*COLUMNS, "write_id", "shard"])
COPY_FLUSHED = f"CREATE TABLE flushed AS SELECT {STORED_COLUMNS} FROM transactions"
RESTORE_FLUSHED = f"INSERT INTO transactions ({STORED_COLUMNS}) TABLE flushed"
Database = AsyncConnection[tuple[Any, ...]]


@pytest.fixture
async def database(postgres_url: str) -> AsyncIterator[Database]:
    """A separate connection to the journal's database."""
    async with await AsyncConnection.connect(postgres_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
async def proxy(postgres_server: PostgresServer) -> AsyncIterator[Proxy]:
    async with Proxy(postgres_server.port) as running:
        yield running


@pytest.fixture
async def journal(postgres_url: str, proxy: Proxy) -> AsyncIterator[PostgresJournal]:
    """An open journal whose connections go through the proxy."""
    journal = PostgresJournal(proxy.url(postgres_url))
    await journal.open("me")
    yield journal
    await journal.close()


async def fetch_value(database: Database, query: str) -> Any:
    row = await (await database.execute(query.encode())).fetchone()
    assert row is not None
    return row[0]


async def open_error(url: str, error: type[Exception]) -> str:
    journal = PostgresJournal(url)
    with pytest.raises(error) as caught:
        await journal.open("me")
    await journal.close()
    return str(caught.value)


# ---------------------------------------------------------------- unknown commits


async def test_repeated_batch_waits_for_pending_commit(
    journal: PostgresJournal, postgres_url: str, database: Database, proxy: Proxy
) -> None:
    """Both lock the lease, so the lost batch cannot be committed after its retry."""
    async with await AsyncConnection.connect(postgres_url) as other:
        await other.execute("SELECT 1 FROM coordinators FOR UPDATE")
        proxy.next_cut = Cut.REPLY
        appending = asyncio.create_task(journal.append([write(created("x"))]))
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        while not await fetch_value(database, waiting):
            assert not appending.done()
        await other.rollback()
    assert (await appending).statuses == (WriteStatus.APPLIED,)
    assert proxy.cuts == 1
    assert await fetch_value(database, "SELECT count(*) FROM transactions") == 1


async def test_batch_is_committed_after_a_write_was_cancelled_during_its_begin(
    journal: PostgresJournal, database: Database
) -> None:
    """gRPC cancels the handler of a Register when the participant disconnects or times out."""
    session = await journal._writer.run(b"SELECT pg_backend_pid()", {})
    saving = asyncio.create_task(journal.objects.save(Instance("shop", "a", "a:1", (), 0)))
    # The task sends BEGIN and waits for the reply.
    await asyncio.sleep(0)
    saving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await saving

    assert (await journal.append([write(created("x"))])).statuses == (WriteStatus.APPLIED,)
    assert await fetch_value(database, "SELECT count(*) FROM transactions") == 1
    # Only some versions of psycopg roll the old session back.
    assert await journal._writer.run(b"SELECT pg_backend_pid()", {}) != session


async def test_statement_raises_a_cancellation_that_coincides_with_its_reply(
    postgres_url: str,
) -> None:
    for iterations in itertools.count():
        async with await PostgresConnection.connect(postgres_url, autocommit=True) as connection:
            statement = asyncio.create_task(connection.run(b"SELECT pg_sleep(0.01)"))
            await asyncio.sleep(0)
            # The event loop is blocked until the reply has arrived.
            select.select([connection.fileno()], [], [], 1.0)
            for _ in range(iterations):
                await asyncio.sleep(0)
            if not statement.cancel():
                break
            with pytest.raises(asyncio.CancelledError):
                await statement


async def test_writer_and_readers_reconnect_after_termination(
    journal: PostgresJournal, database: Database
) -> None:
    await journal.append([write(created("a"))])
    assert await journal.load("a") is not None
    for xid in ("b", "c"):
        await database.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        assert (await journal.append([write(created(xid))])).statuses == (WriteStatus.APPLIED,)
        assert await journal.load(xid) is not None
    locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND database ="
    held = await fetch_value(
        database, f"{locks} (SELECT oid FROM pg_database WHERE datname = current_database())"
    )
    assert held == 1


async def test_lock_is_restored_after_reconnect(
    journal: PostgresJournal, postgres_url: str, proxy: Proxy
) -> None:
    proxy.next_cut = Cut.REPLY
    await journal.append([write(created("x"))])
    with pytest.raises(JournalLocked, match="trypact me"):
        await prune(postgres_url, "me", 0)


@pytest.mark.postgres
async def test_server_crash_loses_no_records() -> None:
    server = PostgresServer()
    try:
        journal = PostgresJournal(server.create_database())
        await journal.open("me")
        first = created("x")
        await journal.append([write(first)])
        await journal.append([write(decided(first))])
        done = write(closed(decided(first)))
        assert not done.record.forced
        # A crash of the server may lose a lazy record, so the journal writes it again.
        assert (await journal.append([done])).statuses == (WriteStatus.APPLIED,)
        server.kill()
        again = write(created("y"))
        with pytest.raises(JournalUnavailable):
            await journal.append([again])
        with pytest.raises(JournalUnavailable):
            await journal.load("x")
        server.start()
        assert (await journal.append([again])).statuses == (WriteStatus.APPLIED,)
        assert await journal.load("x") == done.record.transaction
        await journal.close()
    finally:
        server.remove()


async def test_lazy_records_lost_in_server_crash_are_rewritten(
    journal: PostgresJournal, database: Database, proxy: Proxy
) -> None:
    first = created("x")
    second = decided(first)
    third = closed(second)
    await journal.append([write(first)])
    await journal.append([write(second)])
    await database.execute(COPY_FLUSHED)
    assert not third.forced
    assert (await journal.append([write(third)])).statuses == (WriteStatus.APPLIED,)
    # Simulates a crash of the server before it flushed the last commit.
    await database.execute("DELETE FROM transactions")
    await database.execute(RESTORE_FLUSHED)
    assert await journal.load("x") == second.transaction
    proxy.next_cut = Cut.REQUEST
    await journal.append([write(created("y"))])
    assert await journal.load("x") == third.transaction


async def test_rewriting_lazy_records_is_retried_after_failure(
    journal: PostgresJournal, database: Database, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = created("x")
    second = decided(first)
    third = closed(second)
    for record in (first, second):
        await journal.append([write(record)])
    await database.execute(COPY_FLUSHED)
    await journal.append([write(third)])
    await database.execute("DELETE FROM transactions")
    await database.execute(RESTORE_FLUSHED)
    run, calls = PostgresWriter.append, 0

    async def fail_second_append(self: PostgresWriter, statement: Any, values: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls == 2:
            raise JournalUnavailable("lock timeout")
        return await run(self, statement, values)

    proxy.next_cut = Cut.REQUEST
    monkeypatch.setattr(PostgresWriter, "append", fail_second_append)
    with pytest.raises(JournalUnavailable):
        await journal.append([write(created("y"))])
    await journal.append([write(created("y"))])

    assert await journal.load("x") == third.transaction


async def test_flush_writes_lazy_records_to_the_disk(
    journal: PostgresJournal, database: Database
) -> None:
    first = created("x")
    second = decided(first)
    for record in (first, second, closed(second)):
        await journal.append([write(record)])
    written = await fetch_value(database, "SELECT pg_current_wal_insert_lsn()::text")

    await journal.flush("x")

    assert await fetch_value(database, f"SELECT pg_current_wal_flush_lsn() >= '{written}'")


async def test_decisions_flush_lazy_records_of_another_coordinator(
    journal: PostgresJournal, postgres_url: str, database: Database
) -> None:
    other = PostgresJournal(postgres_url)
    await other.open("other")
    first = created("x")
    for record in (first, decided(first), closed(decided(first))):
        await journal.append([write(record)])
    written = await fetch_value(database, "SELECT pg_current_wal_insert_lsn()::text")

    assert (await other.decisions(["x"]))["x"].status.closed

    assert await fetch_value(database, f"SELECT pg_current_wal_flush_lsn() >= '{written}'")
    await other.close()


async def test_only_batches_of_lazy_records_are_unflushed(
    journal: PostgresJournal,
) -> None:
    first = created("x")
    second = decided(first)
    await journal.append([write(first)])
    await journal.append([write(second)])
    assert journal._unflushed == []
    await journal.append([write(closed(second))])
    assert [row.xid for rows in journal._unflushed for row in rows] == ["x"]
    await journal.flush("y")
    assert len(journal._unflushed) == 1
    await journal.flush("x")
    assert journal._unflushed == []
    assert await journal.load("x") == closed(second).transaction
    other = created("z")
    lazy = Record(decided(other).transaction, forced=False)
    await journal.append([write(other)])
    assert journal._unflushed == []
    await journal.append([write(lazy), write(created("y"))])
    assert journal._unflushed == []


# ---------------------------------------------------------------- ownership


async def hold_writes(session: Database, table: str) -> None:
    """Let the commits that update a table wait, as on a slow disk, until the session rolls back."""
    await session.execute(
        "CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0"
        " AS $$ BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END $$;"
        f"CREATE TRIGGER hold AFTER UPDATE ON {table} EXECUTE FUNCTION hold()".encode()
    )
    await session.commit()
    await session.execute("SELECT pg_advisory_xact_lock(1)")


async def test_lease_does_not_end_and_batches_continue_during_a_heartbeat(
    journal: PostgresJournal, postgres_url: str, database: Database
) -> None:
    successor = PostgresJournal(postgres_url)
    await successor.open("successor")
    seen = (await successor.cluster.renew())[0]
    async with await AsyncConnection.connect(postgres_url) as other, asyncio.timeout(SECONDS_MAX):
        await hold_writes(other, "heartbeats")
        renewing = asyncio.create_task(journal.cluster.renew())
        while not await fetch_value(database, "SELECT count(*) FROM pg_locks WHERE NOT granted"):
            assert not renewing.done()
        assert not await successor.cluster.end_lease(seen)
        assert (await journal.append([write(created("x"))])).statuses == (WriteStatus.APPLIED,)
    await renewing
    await successor.close()


async def test_lease_does_not_end_during_a_batch(
    journal: PostgresJournal, postgres_url: str, database: Database
) -> None:
    """Otherwise the next holder of the shard would not find the batch's transactions."""
    await journal.append([write(created("first"))])
    successor = PostgresJournal(postgres_url)
    await successor.open("successor")
    async with await AsyncConnection.connect(postgres_url) as other:
        await hold_writes(other, "transactions")
        appending = asyncio.create_task(
            journal.append([write(created("x")), write(decided(created("first")))])
        )
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        while not await fetch_value(database, waiting):
            assert not appending.done()
        # Its heartbeat does not wait for the batch.
        seen = (await journal.cluster.renew())[0]
        assert not await successor.cluster.end_lease(seen)
        await other.rollback()
    assert set((await appending).statuses) == {WriteStatus.APPLIED}
    assert await successor.cluster.end_lease(seen)
    shards = await successor.cluster.take_over(99)
    found = [tx.xid for shard in shards for tx in await successor.in_flight(shard, "", 9)]
    assert sorted(found) == ["first", "x"]
    await successor.close()


async def test_xid_is_not_started_again_while_its_transaction_is_pruned(
    journal: PostgresJournal, postgres_url: str, database: Database
) -> None:
    first = created("x")
    for record in (first, decided(first), closed(decided(first))):
        await journal.append([write(record)])
    settled_at = closed(decided(first)).transaction.settled_at
    assert settled_at
    other = PostgresJournal(postgres_url)
    await other.open("other")
    locked = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    async with await AsyncConnection.connect(postgres_url) as blocking:
        await blocking.execute("INSERT INTO outcomes VALUES ('x', 4, 0, '', '', '', '')")
        pruning = asyncio.create_task(journal.prune(settled_at + 1, 9))
        while not await fetch_value(database, locked):
            assert not pruning.done()
        starting = asyncio.create_task(other.append([write(created("x"))]))
        while not starting.done() and await fetch_value(database, locked) < 2:
            pass
        await blocking.rollback()
    assert (await starting).statuses == (WriteStatus.CONFLICT,)
    assert (await pruning).count == 1
    await other.close()


async def test_takeovers_are_flushed_if_the_role_disables_it(
    postgres_url: str, database: Database
) -> None:
    name = postgres_url.rpartition("/")[2]
    await database.execute(f"ALTER DATABASE {name} SET synchronous_commit = off".encode())
    journal = PostgresJournal(postgres_url)
    await journal.open("me")
    assert await journal._writer.run(b"SHOW synchronous_commit", {}) == [("on",)]
    await journal.close()


async def test_close_ends_the_lease_when_a_heartbeat_was_cancelled(
    journal: PostgresJournal, postgres_url: str, database: Database
) -> None:
    async with await AsyncConnection.connect(postgres_url) as other:
        await other.execute("LOCK TABLE heartbeats")
        renewing = asyncio.create_task(journal.cluster.renew())
        while not await fetch_value(database, "SELECT count(*) FROM pg_locks WHERE NOT granted"):
            assert not renewing.done()
        renewing.cancel()
        await asyncio.wait([renewing])
    await journal.close()
    assert await fetch_value(database, "SELECT count(*) FROM coordinators") == 0


# ---------------------------------------------------------------- errors of the environment


async def test_wrong_password_is_reported(postgres_server: PostgresServer) -> None:
    postgres_server.execute("DROP ROLE IF EXISTS locked")
    postgres_server.execute("CREATE ROLE locked LOGIN PASSWORD 'right'")
    url = postgres_server.url("postgres", "locked", "wrong")
    message = await open_error(url, JournalUnavailable)
    assert "password authentication failed" in message
    assert "wrong" not in message
    postgres_server.execute("DROP ROLE locked")


async def test_read_only_database_is_reported(
    journal: PostgresJournal, postgres_url: str, database: Database, proxy: Proxy
) -> None:
    name = postgres_url.rpartition("/")[2]
    await database.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on".encode())
    proxy.next_cut = Cut.REQUEST
    batch = [write(created("x"))]
    with pytest.raises(JournalUnavailable, match="read-only"):
        await journal.append(batch)
    await database.execute(f"ALTER DATABASE {name} RESET ALL".encode())
    assert (await journal.append(batch)).statuses == (WriteStatus.APPLIED,)


@pytest.mark.soak
async def test_postgres_batch_is_atomic_when_disk_is_full(
    journal: PostgresJournal, database: Database
) -> None:
    """A trigger raises the server's error for a full disk at the last row of the batch."""
    await database.execute(
        """
        CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN RAISE 'could not extend file: No space left on device' USING ERRCODE = '53100';
        END $$;
        CREATE TRIGGER full_disk BEFORE INSERT ON transactions
            FOR EACH ROW WHEN (new.xid = 'z') EXECUTE FUNCTION full_disk()
        """
    )
    batch = [write(created(xid)) for xid in "abz"]
    with pytest.raises(JournalUnavailable, match="No space left"):
        await journal.append(batch)
    assert (await journal.find(Query(), "", 10)).transactions == ()
    await database.execute("DROP TRIGGER full_disk ON transactions")
    assert set((await journal.append(batch)).statuses) == {WriteStatus.APPLIED}


# ---------------------------------------------------------------- columns


async def test_columns_preserve_special_characters_and_nulls(
    journal: PostgresJournal, database: Database
) -> None:
    """Texts with quotes and backslashes, and columns with both NULL and values."""
    odd = 'a"b\\c{d},e \N{SNOWMAN}'
    strange = created("x1", name=odd, labels=(("k", odd), ("empty", "")))
    plain = created("x2", branches=(BranchSpec("b", Kind.TCC, "billing.charge"),))
    halted, done = created("x3"), created("x4")
    for batch in (
        [strange, plain, halted, done],
        [decided(done)],
        [frozen(halted), closed(decided(done))],
    ):
        await journal.append([write(record) for record in batch])
    rows = await database.execute(
        "SELECT name, labels, participants, cause IS NOT NULL, due_at IS NULL, settled_at IS NULL"
        " FROM transactions ORDER BY xid"
    )
    both = ["inventory", "balance"]
    labels = [f"k {odd}", "empty ", *(f"k {item}" for item in odd.split(","))]
    assert await rows.fetchall() == [
        (odd, labels, both, False, False, True),
        ("order.submit", [], ["billing"], False, False, True),
        ("order.submit", [], both, True, False, True),
        ("order.submit", [], both, False, True, False),
    ]


# ---------------------------------------------------------------- plans


async def pages_read_to_check_lease(journal: PostgresJournal, xid: str) -> int:
    """Write a batch; return how many pages it read to check the lease."""
    session = journal._writer._connection
    assert session is not None
    statement, values = journal._statement([row_of(write(created(xid)))], lazy=False)
    ((plan,),) = await session.run(b"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) " + statement, values)
    parts = plan[0]["Plan"]["Plans"]
    (lease,) = [part for part in parts if part["Subplan Name"] == "CTE lease"]
    return int(lease["Shared Hit Blocks"])


async def test_batch_reads_no_old_versions_of_lease_when_snapshot_is_open(
    journal: PostgresJournal, postgres_url: str
) -> None:
    """A backup with pg_dump holds a snapshot, so the server keeps all versions of each row."""
    async with await AsyncConnection.connect(postgres_url) as backup:
        await backup.set_isolation_level(IsolationLevel.REPEATABLE_READ)
        await backup.execute("SELECT count(*) FROM coordinators")
        before = await pages_read_to_check_lease(journal, "before")
        for number in range(1_000):
            await journal.append([write(created(f"x{number}"))])
            await journal.cluster.renew()
        assert await pages_read_to_check_lease(journal, "after") <= before


async def test_due_timers_are_found_without_reading_transactions_in_flight(
    journal: PostgresJournal, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a snapshot is open, closed transactions keep their entry in this index, too."""
    await journal.append([write(created("x"))])
    await database.execute(
        "INSERT INTO transactions (xid, name, state, version, epoch, write_id, due_at, created_at,"
        " cause, paused, labels, participants, spec, progress, shard)"
        " SELECT 'x' || n, name, state, version, epoch, write_id, 0, created_at, cause,"
        " paused, labels, participants, spec, progress, shard"
        " FROM transactions, generate_series(1, 10000) n"
    )
    read, plans = journal._read, []

    async def explain(sql: str, *arguments: Any) -> list[Any]:
        plans.extend(await read(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}", *arguments))
        return []

    monkeypatch.setattr(journal, "_read", explain)
    await journal.due(1, (0, ""), 10)
    [([plan],)] = plans
    assert plan["Plan"]["Shared Hit Blocks"] < 100


async def test_batch_does_not_wait_for_search_of_old_outcomes(
    journal: PostgresJournal, postgres_url: str, database: Database
) -> None:
    first = created("x")
    await journal.append([write(first)])
    async with await AsyncConnection.connect(postgres_url) as other, asyncio.timeout(10):
        await other.execute("LOCK TABLE outcomes")
        deleting = asyncio.create_task(journal.delete_outcomes(1, 10))
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        while not await fetch_value(database, waiting):
            assert not deleting.done()
        appended = await journal.append([write(decided(first))])
        assert appended.statuses == (WriteStatus.APPLIED,)
        await other.rollback()
        assert (await deleting).count == 0


async def test_exchange_reads_only_the_instances_and_heartbeats_that_have_changed(
    journal: PostgresJournal, postgres_url: str, proxy: Proxy
) -> None:
    first, second, third = (Instance("bank", name, "bank:1", (), 1) for name in "123")
    moved, heartbeat = replace(first, endpoint="bank:2"), Heartbeat("bank", "2", 2)
    exchange = journal.cluster.exchange_instances
    for instance in (first, second, third):
        await journal.objects.save(instance)
    assert (await exchange([])).is_complete
    # An open commit of any session, such as an automatic ANALYZE, repeats the rows after it.
    async with asyncio.timeout(SECONDS_MAX):
        while await exchange([]) != InstanceChanges([], [], is_complete=False):
            pass
    assert await exchange([heartbeat]) == InstanceChanges([], [heartbeat], is_complete=False)

    async with await AsyncConnection.connect(postgres_url) as slow:
        update = "UPDATE objects SET content = %s WHERE key = 'bank 1'"
        await slow.execute(update, [msgpack.encode(moved)])
        await journal.objects.save(third)
        assert (await exchange([])).instances == [third]
    assert moved in (await exchange([])).instances

    await journal.objects.delete(third)
    changes = await exchange([])
    assert (set(changes.instances), changes.is_complete) == ({moved, second}, True)
    proxy.next_cut = Cut.REQUEST
    await journal.append([write(created("x"))])
    assert (await exchange([])).is_complete


async def test_large_batch_is_split_into_statements(
    journal: PostgresJournal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "trypact_coordinator.journal.clustered.journal._STATEMENT_BYTES_MAX", 20_000
    )
    branches = (BranchSpec("b", Kind.TCC, "inventory.reserve", b"x" * 7_000),)
    records = [created(f"x{n}", branches=branches) for n in range(10)]
    appended = await journal.append([write(record) for record in records])
    assert set(appended.statuses) == {WriteStatus.APPLIED}
    for record in records:
        assert await journal.load(record.transaction.xid) == record.transaction


async def test_invalid_postgres_url_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="invalid host or port"):
        await PostgresJournal("postgresql://127.0.0.1:port/x").open("me")


@pytest.mark.postgres
async def test_journal_continues_on_the_promoted_server_of_its_url() -> None:
    primary = PostgresServer()
    url = primary.create_database()
    standby = PostgresServer(primary=primary)
    primary.replicate_synchronously()
    both = url.replace(f":{primary.port}/", f":{primary.port},127.0.0.1:{standby.port}/")
    journal = PostgresJournal(f"{both}?target_session_attrs=read-write")
    try:
        await journal.open("me")
        await journal.append([write(created("x"))])
        primary.kill()
        standby.promote()

        assert (await journal.append([write(created("y"))])).statuses == (WriteStatus.APPLIED,)
        assert await journal.existing_xids(["x", "y"]) == {"x", "y"}
    finally:
        await journal.close()
        primary.remove()
        standby.remove()


async def test_loss_is_detected_when_the_connection_survives_a_restore(
    journal: PostgresJournal, postgres_server: PostgresServer, postgres_url: str
) -> None:
    await journal.cluster.renew()
    backup = postgres_server.dump(postgres_url)
    await journal.append([write(created("lost"))])
    await journal.cluster.renew()
    postgres_server.restore(postgres_url, backup)

    with pytest.raises(OwnershipLost, match="lacks the durable batch"):
        await journal.cluster.renew()
    await journal.close()
    assert "lost history" in (await journal.open("me")).loss


@pytest.mark.parametrize("error", ["object_not_in_prerequisite_state", "feature_not_supported"])
async def test_journal_works_without_a_superuser_and_the_wal_as_on_aurora(
    postgres_url: str, database: Database, error: str
) -> None:
    role = f"managed_{error}"
    await database.execute(
        f"""CREATE ROLE {role} LOGIN; GRANT ALL ON SCHEMA public TO {role};
        CREATE FUNCTION pg_current_wal_insert_lsn() RETURNS pg_lsn LANGUAGE plpgsql
            AS $$ BEGIN RAISE {error}; END $$""".encode()
    )
    # With this path, the function above hides that of the catalog.
    url = f"{postgres_url}?user={role}&options=-csearch_path%3Dpublic,pg_catalog"
    for name in ("first", "second"):
        journal = PostgresJournal(url)
        await journal.open(name)
        try:
            assert (await journal.append([write(created(name))])).statuses == (WriteStatus.APPLIED,)
        finally:
            await journal.close()

    assert await fetch_value(database, "SELECT count(*) FROM transactions") == 2
    await database.execute(f"DROP OWNED BY {role} CASCADE; DROP ROLE {role}".encode())
