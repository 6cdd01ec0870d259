"""What only the journal on MySQL and MariaDB has: its URL, its lock, its settings, and Galera."""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.errors import (
    InvalidArgument,
    JournalLocked,
    JournalUnavailable,
    OwnershipLost,
    SchemaMismatch,
)
from trypact_coordinator.core.transaction import BranchSpec, Kind, State
from trypact_coordinator.journal import copying, maintenance, sql_journal
from trypact_coordinator.journal.clustered import database as deadlines
from trypact_coordinator.journal.mysql import lock
from trypact_coordinator.journal.mysql.cluster import _HEARTBEATS_IN_QUERY
from trypact_coordinator.journal.mysql.connection import _ATTEMPTS_MAX
from trypact_coordinator.journal.mysql.database import SQL, unsafe_settings
from trypact_coordinator.journal.mysql.journal import MysqlJournal
from trypact_coordinator.journal.mysql.maintenance import MysqlSession
from trypact_coordinator.journal.mysql.search import _STEPS_MAX
from trypact_coordinator.journal.sql_journal import Pool
from trypact_coordinator.journal_conformance import takeover
from trypact_coordinator.journal_conformance.audit import entry
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.request_gate import RequestGate
from trypact_coordinator.journal_conformance.sample_transactions import (
    T0,
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import Alert, Heartbeat, Instance, PruneScope, Query, WriteStatus

from tests.coordinator.journal.cases import OLD_ROWS, ROWS, SEARCHES, WORD_SEARCHES
from tests.support.servers.mysql import MariaDbServer, MySqlServer, copy_data
from tests.support.servers.proxy import Proxy
from tests.support.servers.sql import ERRORS, connect, execute, run

pytestmark = pytest.mark.long

APPLIED = (WriteStatus.APPLIED,)
LOCK_WAITS = (
    "SELECT count(*) FROM information_schema.processlist"
    " WHERE db = database() AND state LIKE '%metadata lock'"
)


@pytest.fixture(params=["mariadb", "mysql"])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
async def journal(url: str) -> AsyncIterator[MysqlJournal]:
    journal = MysqlJournal(url)
    await journal.open("me")
    yield journal
    await journal.close()


async def open_error(url: str, error: type[Exception] = JournalUnavailable) -> str:
    with pytest.raises(error) as caught:
        await MysqlJournal(url).open("other")
    return str(caught.value)


# ---------------------------------------------------------------- URLs and settings


@pytest.mark.parametrize(
    ("rest", "problem"),
    [
        ("db", "names no database"),
        ("db?ssl_ca=/etc/ca.pem", "names no database"),
        ("db:99999/journal", "out of range"),
        ("db/journal?sslmode=require", "'sslmode' is unknown"),
        ("db/journal?ssl=false", "can only be 'true'"),
        ("db/journal?ssl-mode=REQUIRED", "can only be VERIFY_IDENTITY"),
        ("db/journal?ssl_mode=VERIFY_CA", "VERIFY_CA with 'ssl_ca'"),
        ("db/journal?ssl_mode=VERIFY_CA&ssl_ca=", "VERIFY_CA with 'ssl_ca'"),
        ("db/journal?ssl_key=a.key", "needs 'ssl_cert'"),
        ("db/journal?ssl_ca=/missing.pem", "No such file"),
    ],
)
def test_mysql_journal_rejects_invalid_url(rest: str, problem: str) -> None:
    with pytest.raises(InvalidArgument, match=problem) as caught:
        MysqlJournal(f"mysql://ann:secret@{rest}")
    assert "secret" not in str(caught.value)


async def test_several_hosts_are_rejected_without_galera(url: str) -> None:
    host = urlsplit(url).netloc.rpartition("@")[2]
    assert "must have a single host" in await open_error(url.replace(host, f"{host},127.0.0.1:1"))


@pytest.mark.soak
@pytest.mark.mysql
async def test_verify_ca_checks_the_authority_but_not_the_name(tmp_path: Path) -> None:
    write_certificates(tmp_path, ("127.0.0.1",))
    server = await asyncio.to_thread(
        MySqlServer, {"tls-version": "TLSv1.3", "auto-generate-certs": "1"}
    )
    try:
        url = server.create_database()
        ((data,),) = server.execute("SELECT @@datadir")
        server.execute("SET GLOBAL require_secure_transport = ON")
        journal = MysqlJournal(f"{url}?ssl_mode=VERIFY_CA&ssl_ca={data}ca.pem")
        await journal.open("me")
        await journal.close()
        assert "add ssl_mode=VERIFY_CA" in await open_error(f"{url}?ssl_ca={data}ca.pem")
        other = f"{url}?ssl_mode=VERIFY_CA&ssl_ca={tmp_path}/ca.pem"
        assert "certificate verify failed" in await open_error(other)
    finally:
        server.remove()


@pytest.mark.mariadb
async def test_tls_verifies_the_server_and_is_never_skipped(mariadb_url: str) -> None:
    # The server's user must be able to read the files.
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_certificates(folder, ("127.0.0.1",))
        for path in (folder, folder / "server.pem", folder / "server.key"):
            path.chmod(0o755)
        files = {"ssl-cert": f"{name}/server.pem", "ssl-key": f"{name}/server.key"}
        server = await asyncio.to_thread(MariaDbServer, files)
        try:
            url = server.create_database()
            journal = MysqlJournal(f"{url}?ssl_ca={name}/ca.pem")
            await journal.open("me")
            ((_, cipher),) = await journal._writer.run(b"SHOW STATUS LIKE 'Ssl_cipher'", None)
            await journal.close()
            assert cipher
            assert "certificate verify failed" in await open_error(f"{url}?ssl=true")
            await open_error(f"{mariadb_url}?ssl_ca={name}/ca.pem")
        finally:
            server.remove()


@pytest.mark.parametrize(
    ("variables", "unsafe"),
    [
        ({"innodb_flush_log_at_trx_commit": "1", "log_bin": "OFF", "sync_binlog": "0"}, []),
        ({"innodb_flush_log_at_trx_commit": "2"}, [("innodb_flush_log_at_trx_commit", "2", "1")]),
        ({"log_bin": "ON", "sync_binlog": "0"}, [("sync_binlog", "0", "1")]),
        (
            {"wsrep_provider_options": "pc.ignore_quorum = false; pc.ignore_sb = true; a = b;"},
            [("pc.ignore_sb", "true", "false")],
        ),
    ],
)
def test_settings_that_can_lose_commits_are_found(variables: Any, unsafe: Any) -> None:
    assert list(unsafe_settings(variables)) == unsafe


@pytest.mark.soak
async def test_start_warns_of_a_server_that_does_not_flush(url: str) -> None:
    journal = MysqlJournal(url)
    with capture_logs() as logged:
        await journal.open("me")
    await journal.close()
    assert "innodb_flush_log_at_trx_commit=0" in [line.get("setting") for line in logged]


@pytest.mark.mariadb
async def test_journal_works_with_hostile_defaults_and_rejects_oversized_records() -> None:
    defaults = {
        "sql-mode": "NO_BACKSLASH_ESCAPES,ORACLE,EMPTY_STRING_IS_NULL",
        "sql-safe-updates": "1",
        "autocommit": "0",
        "completion-type": "RELEASE",
        "transaction-isolation": "SERIALIZABLE",
        "default-storage-engine": "MyISAM",
        "character-set-server": "latin1",
        "max-allowed-packet": "256K",
        "innodb-default-row-format": "compact",
        "idle-transaction-timeout": "600",
    }
    server = await asyncio.to_thread(MariaDbServer, defaults)
    try:
        journal = MysqlJournal(server.create_database())
        server.execute("SET GLOBAL sql_select_limit = 1")
        with capture_logs() as logged:
            await journal.open("me")
        odd = "a'b\\'c\\ %s ; \N{SNOWMAN}\N{GRINNING FACE}"
        large = BranchSpec("b", Kind.TCC, "bank.pay", b"\\" * 200_000)
        records = [created(x, name=odd, labels=(("k", odd),)) for x in ("a'", "A'")]
        batch = [*records, created("large", branches=(large,))]
        statuses = (await journal.append(list(map(write, batch)))).statuses
        found = await journal.find(Query(name=odd, labels=(("k", odd),)), "", 9)
        ((idle_s,),) = await journal._writer.run(b"SELECT @@idle_transaction_timeout", None)
        # The journal's user is an administrator, whose writes the server would still accept.
        server.execute("SET GLOBAL read_only = 1")
        with pytest.raises(JournalUnavailable, match="is read-only, not the primary"):
            await journal.append([write(created("late"))])
        await journal.close()
    finally:
        server.remove()

    assert statuses == (*APPLIED, *APPLIED, WriteStatus.REJECTED)
    assert found.transactions == tuple(record.transaction for record in records)
    assert "set max_allowed_packet=64M" in [line.get("remedy") for line in logged]
    assert idle_s == 0


async def test_session_commits_when_init_connect_turns_autocommit_off(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server runs `init_connect` after the handshake, but not for the tests' administrator."""
    describe = SQL["describe_server"].replace(b"SET ", b"SET autocommit = 0, ", 1)
    monkeypatch.setitem(SQL, "describe_server", describe)
    await maintenance.mark_restored(url, "journal mark-restored")
    assert execute(url, "SELECT count(*) FROM coordinators") == [(0,)]
    assert execute(url, "SELECT locked_by FROM term") == [("",)]
    await maintenance.prune(url, "journal prune", 0)
    assert execute(url, "SELECT count(*) FROM coordinators") == [(0,)]


# ---------------------------------------------------------------- locks


async def test_lease_does_not_end_while_a_batch_waits_for_a_lock(
    journal: MysqlJournal, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The batch also keeps its session, because the server shows that it is active."""
    await journal.append([write(created("first"))])
    successor = MysqlJournal(url)
    await successor.open("successor")
    checks, on_activity = asyncio.Queue[Any](), journal._database._on_activity
    monkeypatch.setattr(deadlines, "_CHECK_AFTER_S", 0)
    monkeypatch.setattr(journal._database, "_on_activity", lambda *a: checks.put_nowait(a))
    with closing(connect(url)) as other:
        run(other, "LOCK TABLES outcomes WRITE")
        appending = asyncio.create_task(journal.append([write(decided(created("first")))]))
        while await asyncio.to_thread(execute, url, LOCK_WAITS) == [(0,)]:
            assert not appending.done()
        writer = journal._writer.connection
        while writer.session not in (activity := await checks.get())[1]:
            pass
        on_activity(*activity)
        assert writer.silent_s == 0
        # Its heartbeat does not wait for the batch.
        seen = (await journal.cluster.renew())[0]
        assert not await successor.cluster.end_lease(seen)
        run(other, "UNLOCK TABLES")
    assert (await appending).statuses == APPLIED
    assert journal._writer.sessions == 1
    assert await successor.cluster.end_lease(seen)
    await successor.close()


@pytest.mark.soak
async def test_server_unlocks_the_lease_of_a_coordinator_that_pauses_in_a_commit(
    journal: MysqlJournal, url: str
) -> None:
    successor = MysqlJournal(url)
    await successor.open("successor")
    seen = (await successor.cluster.renew())[0]

    async def pause() -> None:
        await journal._writer.run_named("accept_loss")
        while not await successor.cluster.end_lease(seen):
            pass

    with pytest.raises(JournalUnavailable):
        await journal._writer.with_lease(pause)
    with pytest.raises(OwnershipLost):
        await journal.cluster.renew()
    await successor.close()


async def test_commit_is_not_applied_twice(journal: MysqlJournal) -> None:
    """Galera can report a conflict for a commit that the other nodes have applied."""
    await journal.append([write(created("x"))])
    journal._writer.commits -= 1
    with pytest.raises(JournalUnavailable, match="conflict for an applied commit"):
        await journal.objects.save(Alert("bank.pay", "it fails", T0))
    assert await journal.objects.all(Alert) == []


async def test_running_command_excludes_coordinators_and_other_commands(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "_RENEW_S", 0.05)
    monkeypatch.setattr(lock, "_POLLS_MAX", 600)
    async with maintenance.opened(url, "journal copy"):
        assert "(trypact journal copy, run " in await open_error(url, JournalLocked)
        with pytest.raises(JournalLocked):
            await maintenance.prune(url, "journal copy", 0)
        assert execute(url, "SELECT locked_by FROM term") != [("",)]
    assert execute(url, "SELECT locked_by FROM term") == [("",)]


async def test_coordinator_that_has_waited_for_a_migration_begins_no_lease(
    journal: MysqlJournal, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def migrate(_: object) -> None:
        execute(url, "INSERT INTO journal_migrations VALUES (999, 'later', utc_timestamp())")

    await journal.close()
    monkeypatch.setattr(lock, "remove_stale_lock", migrate)
    assert "newer trypact" in await open_error(url, SchemaMismatch)

    # This is the insert of 0.9.0, which does not check the version again. Only MySQL rejects it.
    columns = "epoch, id, name, address, coordinators.release, timeline, is_confirmed"
    with suppress(*ERRORS):
        execute(url, f"INSERT INTO coordinators ({columns}) VALUES (9, '', '', '', '', '', false)")
    assert execute(url, "SELECT epoch FROM coordinators WHERE writes IS NOT NULL") == []


async def test_failed_command_and_failed_coordinator_do_not_keep_the_journal_locked(
    journal: MysqlJournal, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock, "_POLLS_MAX", 1)
    # The coordinator sends no heartbeats. If it was only paused, it must not continue.
    assert await maintenance.prune(url, "journal prune", 0) == 0
    with pytest.raises(OwnershipLost):
        await journal.append([write(created("x"))])
    await journal.close()

    execute(url, "UPDATE term SET locked_by = 'killed'")
    await journal.open("me")
    assert (await journal.append([write(created("x"))])).statuses == APPLIED


@pytest.mark.soak
async def test_command_fails_when_a_coordinator_has_started_during_its_pause(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_coordinator() -> None:
        coordinator = MysqlJournal(url)
        await coordinator.open("coordinator")
        await coordinator.close()

    async def copy_rows_and_pause(*arguments: Any) -> None:
        await copy_rows(*arguments)
        await run_coordinator()

    monkeypatch.setattr(lock, "_RENEW_S", 600)
    monkeypatch.setattr(lock, "_POLLS_MAX", 1)
    with pytest.raises(JournalLocked, match="could not renew its lock"):
        async with maintenance.opened(url, "journal prune") as (command, _):
            await command.objects.save(Alert("bank.pay", "it fails", T0))
            await run_coordinator()
            with pytest.raises(OwnershipLost):
                await command.audit.write(entry())

    copy_rows, target = copying._copy_rows, f"sqlite:///{tmp_path}/copy.db"
    monkeypatch.setattr(copying, "_copy_rows", copy_rows_and_pause)
    with pytest.raises(JournalLocked, match="could not renew its lock"):
        await copying.copy(url, target, "journal copy")
    assert execute(target, "SELECT count(*) FROM objects") == [(0,)]


async def test_copy_leaves_no_transaction_idle_on_postgres(
    postgres_url: str, mariadb_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server would end it after 60 s, so that no large journal could be copied."""
    sessions = "SELECT state FROM pg_stat_activity WHERE datname = current_database()"
    write_rows, states = MysqlSession.write, list[Any]()

    async def observed(session: MysqlSession, query: str, rows: Any) -> None:
        if query == "copy_transaction":
            states.extend(execute(postgres_url, sessions))
        await write_rows(session, query, rows)

    monkeypatch.setattr(MysqlSession, "write", observed)
    await copying.copy(postgres_url, mariadb_url, "journal copy")
    assert states
    assert ("idle in transaction",) not in states


async def test_first_migration_continues_after_a_failure(url: str) -> None:
    await maintenance.migrate(url)
    execute(url, "DELETE FROM journal_migrations")
    execute(url, "DROP TABLE shards, audit")
    journal = MysqlJournal(url)
    assert (await journal.open("me")).epoch == 1
    await journal.close()


# ---------------------------------------------------------------- failovers


async def test_loss_is_detected_when_the_connection_survives_a_restore(
    journal: MysqlJournal, url: str
) -> None:
    await journal.cluster.renew()
    ((writes,),) = execute(url, "SELECT writes FROM coordinators")
    await journal.append([write(created("lost"))])
    execute(url, "DELETE FROM transactions")
    execute(url, f"UPDATE coordinators SET writes = {writes}")

    with pytest.raises(OwnershipLost, match="lacks the last commit of coordinator 'me'"):
        await journal.append([write(created("x"))])
    await journal.close()
    assert "lost history" in (await journal.open("me")).loss
    assert (await journal.append([write(created("x"))])).statuses == APPLIED


@pytest.mark.soak
@pytest.mark.mariadb
@pytest.mark.parametrize("has_other", [False, True])
async def test_journal_follows_its_address_to_a_promoted_replica(has_other: bool) -> None:
    """A coordinator that fails with the primary may have written commits that the replica lacks."""
    primary = await asyncio.to_thread(MariaDbServer, {"innodb-flush-log-at-trx-commit": "2"})
    replica = await asyncio.to_thread(MariaDbServer, {"server-id": "2", "read-only": "1"})
    try:
        async with Proxy(primary.port) as proxy:
            url = proxy.url(primary.create_database())
            journal = MysqlJournal(url)
            await journal.open("me")
            if has_other:
                await MysqlJournal(url).open("stopped")
            await journal.append([write(created("before"))])
            await asyncio.to_thread(copy_data, primary, replica)
            proxy.target = replica.port
            proxy.close_connections()
            with pytest.raises(JournalUnavailable, match="is read-only, not the primary"):
                await journal.append([write(created("x"))])
            replica.execute("SET GLOBAL read_only = 0")

            if has_other:
                with pytest.raises(OwnershipLost, match="'stopped' has not confirmed"):
                    await journal.append([write(created("x"))])
            else:
                assert (await journal.append([write(created("x"))])).statuses == APPLIED
            assert await journal.load("before") is not None
            await journal.close()
    finally:
        primary.remove()
        replica.remove()


# ---------------------------------------------------------------- a large journal

FILL = f"""
INSERT INTO transactions (
    xid, due_at, created_at, name, initiator, state, version, epoch, write_id, settled_at, paused,
    scheduled, labels, participants, spec, progress, shard, last_event_at
)
WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n < 199)
SELECT
    concat('x', n), IF(n < {ROWS}, {2 * T0}, NULL), {T0 - 3 * ROWS} + n, name, initiator, state,
    version, epoch, write_id, settled_at, paused, scheduled, labels, participants, spec, progress,
    7, last_event_at
FROM transactions, (
    SELECT a.n * {ROWS // 100} + b.n AS n FROM numbers a, numbers b WHERE b.n < {ROWS // 100}
) AS product
"""


@pytest.mark.soak
async def test_queries_read_few_rows_of_a_large_mysql_journal(
    journal: MysqlJournal, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for record in (created("x"), decided(created("x")), closed(decided(created("x")))):
        await journal.append([write(record)])
    execute(url, FILL)
    label = f"IF(created_at < {T0 - 3 * ROWS + OLD_ROWS}, 'shop old', 'shop new')"
    execute(url, f"UPDATE transactions SET labels = json_array({label})")
    execute(url, f"INSERT INTO labels SELECT xid, {label}, created_at FROM transactions")
    await journal.update_search_index(2 * T0)
    monkeypatch.setattr(sql_journal, "FEW_ROWS", 100)
    execute(url, "ANALYZE TABLE transactions, labels")
    rows_read: dict[str, int] = {}

    async def counted(sql: str, parameters: dict[str, Any], pool: Pool) -> Any:
        status = b"SHOW SESSION STATUS LIKE 'Handler_read%'"
        before = await journal._writer.run(status, None)
        rows = await journal._writer.run(sql.encode(), parameters)
        after = await journal._writer.run(status, None)
        read = sum(int(new[1]) - int(old[1]) for old, new in zip(before, after, strict=True))
        rows_read[f"{sql} {parameters}"] = read
        return rows

    monkeypatch.setattr(journal, "_read", counted)
    deep = f"{T0 - 2 * ROWS + 9}:x"
    for query in (*SEARCHES, *WORD_SEARCHES):
        for cursor in ("", deep):
            await journal.find(query, cursor, 5)
    await journal.prune(2 * T0, 5, PruneScope(T0 - 3 * ROWS))
    await journal.in_flight(7, "", 5)
    await journal.due(T0, (0, ""), 5)
    await journal.causes()
    await journal.fetch("empty_shards", {"shards": [7, 8]})
    execute(url, f"UPDATE transactions SET name = xid WHERE created_at > {T0 - 1.3 * ROWS}")
    for query in (Query(participant="gone"), Query(state=State.CANCELLED), Query(name="x19000")):
        await journal.find(query, "", 5)

    assert {sql: read for sql, read in rows_read.items() if not 0 < read < ROWS / 10} == {}


# ---------------------------------------------------------------- limits


@pytest.mark.parametrize("count", [_HEARTBEATS_IN_QUERY, _HEARTBEATS_IN_QUERY + 1])
async def test_exchange_saves_all_heartbeats_of_many_instances(
    journal: MysqlJournal, count: int
) -> None:
    sent = [Heartbeat("bank", f"{number:03}", T0) for number in range(count)]
    for each in sent:
        await journal.objects.save(Instance("bank", each.instance, "bank:1", (), T0))
    saved = (await journal.cluster.exchange_instances(sent)).heartbeats
    assert sorted(saved, key=lambda each: each.instance) == sent


@pytest.mark.parametrize("count", [_STEPS_MAX - 2, _STEPS_MAX - 1, _STEPS_MAX + 1])
async def test_search_finds_all_transactions_with_many_names(
    journal: MysqlJournal, count: int
) -> None:
    """A range of n values takes n + 2 steps, so only the first search stays within the limit."""
    xids = [f"x{number:03}" for number in range(count)]
    first = [created(xid, name=xid) for xid in xids]
    for records in (first, map(decided, first), map(closed, map(decided, first))):
        await journal.append([write(record) for record in records])
    page = await journal.find(Query(state=State.CONFIRMED), "", 2 * count)
    assert sorted(tx.xid for tx in page.transactions) == xids


async def test_commit_fails_after_the_last_attempt_has_conflicted(journal: MysqlJournal) -> None:
    connection, attempts = journal._writer.connection, 0

    async def duplicate_a_key() -> None:
        nonlocal attempts
        attempts += 1
        await connection.run(b"INSERT INTO term SELECT * FROM term")

    with pytest.raises(JournalUnavailable, match="Duplicate entry"):
        await connection.atomically(duplicate_a_key)
    assert attempts == _ATTEMPTS_MAX
    assert (await journal.append([write(created("x"))])).statuses == APPLIED


# ---------------------------------------------------------------- Galera

on_galera = pytest.mark.parametrize("opener", ["galera"], indirect=True)


@on_galera
async def test_suite_detects_a_lease_that_is_only_locked_on_galera(
    open_another: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is how the journal on PostgreSQL checks its lease."""
    locks = (
        b"SELECT count(*) INTO @found FROM coordinators WHERE epoch = %(lease_epoch)s FOR UPDATE;"
        b"SET @lease = (SELECT 1 UNION ALL SELECT 1 FROM DUAL WHERE @found = 0)"
    )
    monkeypatch.setitem(SQL, "write_lease", locks)
    async with RequestGate(open_another.urls[0]) as gate:
        with pytest.raises(AssertionError, match=r"missed \d+ acknowledged"):
            await takeover.take_over_at_each_request(open_another, gate, is_cut=False)
        for each in open_another.journals:
            await each.close()


@on_galera
async def test_reads_on_galera_wait_for_the_commits_of_other_nodes(open_another: Opener) -> None:
    journal = open_another()
    await journal.open("c0")

    for session in (journal._writer.connection, *journal._readers.values()):
        ((waits,),) = await session.run(b"SELECT @@wsrep_sync_wait", {})

        assert waits == 1


@on_galera
@pytest.mark.parametrize("joins_statements", [False, True])
async def test_galera_acknowledges_aborted_commits_only_if_statements_are_joined(
    open_another: Opener, joins_statements: bool
) -> None:
    """If MariaDB passes with joined statements, a batch could take two round trips there too."""
    journals = [open_another() for _ in range(3)]
    for number, each in enumerate(journals):
        await each.open(f"c{number}")
    alert = Alert("bank.pay", "it fails", T0)
    await journals[0].objects.save(alert)
    if joins_statements:
        for each in journals:
            each._writer.connection.variables["wsrep_on"] = "OFF"
    for at in range(1, 1_000):
        changes = [replace(alert, notified_at=at, claimed_until=n) for n in range(3)]
        pairs = zip(journals, changes, strict=True)
        won = await asyncio.gather(*(j.objects.compare_and_set(alert, new) for j, new in pairs))
        # The next round could raise OwnershipLost, because the journal lacks a commit now.
        if sum(won) != 1:
            break
        (alert,) = await journals[0].objects.all(Alert)

    assert (sum(won) > 1) if joins_statements else (sum(won) == 1)


@pytest.mark.mariadb
async def test_coordinators_that_add_one_object_have_one_winner_with_snapshot_isolation() -> None:
    """`innodb_snapshot_isolation` is MariaDB's default since 11.6.2."""
    server = MariaDbServer({"innodb-snapshot-isolation": "ON"})
    async with AsyncExitStack() as stack:
        stack.callback(server.remove)
        journals = [MysqlJournal(url) for url in [server.create_database()] * 3]
        for name, journal in zip("abc", journals, strict=True):
            await journal.open(name)
            stack.push_async_callback(journal.close)
        for number in range(100):
            alert = Alert(f"shop.action{number}", "it fails", 1)
            won = await asyncio.gather(*(x.objects.compare_and_set(None, alert) for x in journals))
            assert sorted(won) == [False, False, True]
