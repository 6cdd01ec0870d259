"""The rules by which the journal keeps its guarantees on two shards."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import batched, combinations, product
from pathlib import Path

import httpx
import pytest
import trypact
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact.fence import sqlite_engine
from trypact.outbox import EventPublisher
from trypact_coordinator.bootstrap import running
from trypact_coordinator.console.pages.transactions import VIEWS
from trypact_coordinator.core.errors import JournalUnavailable, OwnershipLost, RowLocked
from trypact_coordinator.core.transaction import State
from trypact_coordinator.embedded.journal_place import place_beside_fence
from trypact_coordinator.journal import copying, maintenance, open_journal, transaction_query
from trypact_coordinator.journal.mysql.literals import bind
from trypact_coordinator.journal.mysql.vitess import layout
from trypact_coordinator.journal.mysql.vitess.database import QUERIES, VitessDatabase
from trypact_coordinator.journal_conformance.audit import pause, targets
from trypact_coordinator.journal_conformance.contract import store_closed
from trypact_coordinator.journal_conformance.database import ScratchKeyspace, UnsuitableDatabase
from trypact_coordinator.journal_conformance.fixtures import Opener
from trypact_coordinator.journal_conformance.sample_transactions import (
    SECOND,
    T0,
    backing_off,
    closed,
    created,
    decided,
    large,
    paused,
    stuck,
    write,
)
from trypact_coordinator.ports import Journal, Query, Term, WriteStatus
from trypact_coordinator.settings import Settings

from tests.sdk.outbox.subscribers import Subscriber, publish
from tests.support.console import Browser, console_of, execute_until_stuck
from tests.support.harness import SETTINGS, branch, run_harness
from tests.support.outbox import OutboxDatabase
from tests.support.servers.process import free_address
from tests.support.servers.vitess import ONE_SHARD, Shard, Tablet, VitessCluster, sharded_by_hash
from tests.support.waiting import SECONDS_MAX, until, wait_until
from tests.system.vitess.keyspaces import SHARDED_TABLES, VSCHEMA, Keyspaces, on_server

pytestmark = [pytest.mark.mysql, pytest.mark.vitess, pytest.mark.soak, pytest.mark.timeout(900)]

APPLIED = WriteStatus.APPLIED
# There are enough xids for each shard to get some.
XIDS = [f"order-{number}" for number in range(16)]
_BLOCKED = "SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for table%'"


@pytest.fixture(scope="module")
def keyspaces() -> Iterator[Keyspaces]:
    cluster = VitessCluster()
    try:
        keyspaces = Keyspaces(cluster)
        keyspaces.move_to_two_shards()
        yield keyspaces
    finally:
        cluster.remove()


@pytest.fixture
async def opener(keyspaces: Keyspaces) -> AsyncIterator[Opener]:
    await asyncio.to_thread(ScratchKeyspace([keyspaces.url]).empty)
    opener = Opener([keyspaces.url])
    yield opener
    for journal in opener.journals:
        await journal.close()


async def opened(opener: Opener, name: str) -> tuple[Journal, Term]:
    journal = opener()
    return journal, await journal.open(name)


async def store(journal: Journal, records) -> None:
    assert set((await journal.append([write(each) for each in records])).statuses) == {APPLIED}


async def in_flight(journal: Journal, shards) -> list[str]:
    return sorted([tx.xid for shard in shards for tx in await journal.in_flight(shard, "", 99)])


async def end_lease(successor: Journal, term: Term) -> None:
    (member,) = (each for each in await successor.cluster.renew() if each.epoch == term.epoch)
    await until(lambda: successor.cluster.end_lease(member), seconds_max=25)


def before_commit(journal: Journal, action: Callable[[], object]) -> None:
    """Run an action, which may be async, between the next batch's last statement and its COMMIT."""
    connection = journal._writer.connection

    async def commit(query, parameters):
        del connection.commit
        rows = await connection.run(query, parameters)
        if asyncio.iscoroutine(result := action()):
            await result
        return rows

    connection.commit = commit


def kill_transactions(shard: Shard) -> None:
    """End the sessions that have written the journal's tables and have not committed."""
    sessions = on_server(
        shard,
        "SELECT DISTINCT processlist_id FROM performance_schema.data_locks"
        " JOIN performance_schema.threads USING (thread_id) WHERE object_schema = database()",
    )
    assert sessions
    on_server(shard, *(f"KILL {session}" for (session,) in sessions))


def switch_over(cluster: VitessCluster, shard: Shard, tablet: Tablet) -> None:
    name = f"{shard.keyspace}/{shard.name}"
    cluster.control("PlannedReparentShard", f"--new-primary={tablet.alias}", name)
    cluster.wait_for(shard)


def before_marks(journal: Journal, action: Callable[[], Awaitable[object]]) -> None:
    """Run an action after the next batch has read the marks, and before it writes them."""
    writer = journal._writer

    async def lost_marks() -> str:
        del writer._lost_marks
        lost = await writer._lost_marks()
        await action()
        return lost

    writer._lost_marks = lost_marks


@contextmanager
def locked(shard: Shard, table: str) -> Iterator[None]:
    with shard.primary.mysql.connect() as connection:
        connection.query(f"LOCK TABLES vt_{shard.keyspace}.{table} WRITE")
        yield


# ---------------------------------------------------------------- the layout


def test_tables_with_an_xid_are_those_of_the_manual() -> None:
    manual = (Path(__file__).parents[3] / "docs/how-to/capacity-planning.md").read_text()
    assert f"--tables={','.join(SHARDED_TABLES)}" in manual


def test_each_sixteenth_of_a_keyspace_has_one_mark(keyspaces: Keyspaces) -> None:
    query = "SELECT hex_keyspace_id FROM history.xxhash WHERE id = '{}'"
    digits = [keyspaces.sql(query.format(xid))[0][0][0] for xid in layout.MARKS]
    assert len(set(digits)) == len(digits) == 16


async def test_start_rejects_a_shard_without_a_mark(opener: Opener, monkeypatch) -> None:
    journal = opener()
    monkeypatch.setattr(layout, "MARKS", layout.MARKS[:1])
    with pytest.raises(JournalUnavailable, match=r"shard history/\S+ is too small"):
        await journal.open("a")


async def test_start_and_takeover_do_not_depend_on_the_number_of_marks(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    """A tablet returns at most 10,000 rows."""
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")
    await holder.close()
    rows = ",".join(f"({slot}, '{layout.MARKS[0]}', 0, 0)" for slot in range(100, 10_101))
    keyspaces.sql(f"INSERT INTO marks (slot, xid, epoch, number) VALUES {rows}")

    assert set(await successor.cluster.take_over(99)) == set(term.shards)
    assert not (await opened(opener, "c"))[1].loss


async def test_starts_reuse_the_marks_of_ended_terms(keyspaces: Keyspaces, opener: Opener) -> None:
    async def fail() -> None:
        raise JournalUnavailable("a shard is down")

    lasting, _ = await opened(opener, "lasting")
    for _ in range(4):
        failing = opener()
        failing._writer._insert_marks = fail
        with pytest.raises(JournalUnavailable, match="a shard is down"):
            await failing.open("a")
        journal, term = await opened(opener, "a")
        await store(journal, [created(f"x{term.epoch}")])
        await journal.close()
    await store(lasting, map(created, XIDS))

    assert not term.loss
    assert keyspaces.sql("SELECT count(*) FROM marks") == [(3 * len(layout.MARKS),)]
    assert keyspaces.sql("SELECT count(*) FROM last_marks") == [(2,)]


@pytest.mark.parametrize(("column", "kind"), [("state", "xxhash"), ("xid", "binary_md5")])
async def test_start_rejects_another_shard_key(
    keyspaces: Keyspaces, opener: Opener, column: str, kind: str
) -> None:
    def apply(vschema, expected) -> None:
        keyspaces.cluster.set_vschema("history", vschema)
        show = partial(keyspaces.sql, "SHOW VSCHEMA VINDEXES ON history.outcomes")
        wait_until(lambda: show()[0][:2] == expected)

    wrong = sharded_by_hash(**dict.fromkeys(SHARDED_TABLES, "xid"))
    wrong["vindexes"][kind] = {"type": kind}
    wrong["tables"]["outcomes"] = {"column_vindexes": [{"column": column, "name": kind}]}
    apply(wrong, (column, kind))
    try:
        with pytest.raises(JournalUnavailable, match=r"history\.outcomes must have only one"):
            await opened(opener, "a")
    finally:
        apply(VSCHEMA, ("xid", "xxhash"))


@pytest.mark.parametrize(
    ("table", "has_xid", "problem"),
    [("audit", True, "transactions, which is history"), ("labels", False, "which is journal")],
)
async def test_start_rejects_a_table_in_the_other_keyspace(
    opener: Opener, monkeypatch, table: str, has_xid: bool, problem: str
) -> None:
    """The first case is that of a migration that adds a table with an xid."""
    monkeypatch.setitem(layout.TABLES, table, has_xid)
    with pytest.raises(JournalUnavailable, match=f"{table} must be in the keyspace of .*{problem}"):
        await opened(opener, "a")


async def test_start_rejects_wrong_urls(keyspaces: Keyspaces, opener: Opener) -> None:
    plain = f"vitess://vitess@127.0.0.1:{keyspaces.leases.primary.mysql.port}/vt_journal"
    for url, problem in (
        (keyspaces.cluster.url("journal"), "must begin with vitess:// for Vitess"),
        (keyspaces.url.replace("/journal", "/history"), "is not an unsharded keyspace"),
        (plain, "with mysql:// for other servers"),
    ):
        with pytest.raises(JournalUnavailable, match=problem):
            await opener(url).open("a")


async def test_embedded_coordinator_recognises_a_fence_in_the_keyspace_of_its_journal(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    await opened(opener, "a")
    assert await place_beside_fence(keyspaces.url) is None

    keyspaces.sql("CREATE TABLE fence (not_after BIGINT PRIMARY KEY)")
    try:
        place = await place_beside_fence(keyspaces.url)
    finally:
        keyspaces.sql("DROP TABLE fence")

    assert keyspaces.sql(place.query) == [(place.answer,)]


@pytest.mark.parametrize("lost", [None, "term", "marks"])
async def test_suite_rejects_a_journal_that_has_been_used(
    keyspaces: Keyspaces, opener: Opener, lost: str | None
) -> None:
    await opened(opener, "a")
    if lost:
        keyspaces.sql(f"DELETE FROM {lost}")
    with pytest.raises(UnsuitableDatabase, match="has been used"):
        await asyncio.to_thread(ScratchKeyspace([keyspaces.url]).__enter__)


def test_suite_rejects_a_further_url_with_other_tables(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    other = f"mysql://vitess@127.0.0.1:{keyspaces.leases.primary.mysql.port}/_vt"
    with pytest.raises(UnsuitableDatabase, match="/_vt has other tables"):
        ScratchKeyspace([keyspaces.url, other]).__enter__()


@pytest.mark.parametrize("query", ["stored", "stored_versions", "decisions"])
def test_union_with_the_outcomes_is_one_route(keyspaces: Keyspaces, query: str) -> None:
    statement = bind(QUERIES[query].encode(), {"xid": XIDS[0], "xids": XIDS}).decode()
    ((plan,),) = keyspaces.sql(f"VEXPLAIN PLAN {statement}")
    assert json.loads(plan)["OperatorType"] == "Route"


# ---------------------------------------------------------------- commits


async def test_batch_stores_nothing_when_the_lock_on_its_lease_was_lost(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")

    async def depose() -> None:
        kill_transactions(keyspaces.leases)
        await end_lease(successor, term)

    before_commit(holder, depose)
    with pytest.raises(OwnershipLost):
        await store(holder, map(created, XIDS))

    assert keyspaces.stored_xids() == [[], []]


async def test_xid_that_is_pruned_during_a_batch_is_not_begun_again(opener: Opener) -> None:
    (journal, _), (other, _) = await opened(opener, "a"), await opened(opener, "b")
    await store_closed(other, created("x"))
    # As when vtgate has not applied the journal's isolation level.
    await journal._writer.run(b"SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ", None)

    async def prune() -> None:
        assert (await other.prune(2 * T0, 99)).count == 1

    before_marks(journal, prune)

    assert (await journal.append([write(created("x"))])).statuses == (WriteStatus.CONFLICT,)


async def test_retry_completes_a_batch_that_is_stored_in_part(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    journal, _ = await opened(opener, "a")
    await store(journal, records := [created(xid) for xid in XIDS[:8]])
    ((xid, *_), _), writer = keyspaces.stored_xids(), journal._writer
    batch = [write(each) for each in (*map(decided, records), *map(created, XIDS[8:]))]
    advance_marks, decided_before = writer.advance_marks, []

    async def begin_on_the_first_shard() -> None:
        """The shards commit in the order of their first statements."""
        decided_before.append(keyspaces.sql("SELECT 1 FROM transactions WHERE version = 2"))
        await writer.run_named("progress", xid=xid)
        await advance_marks()

    writer.advance_marks = begin_on_the_first_shard
    before_commit(journal, partial(kill_transactions, keyspaces.shards[1]))

    assert set((await journal.append(batch)).statuses) == {APPLIED}
    assert 0 < len(decided_before[1]) < len(records)
    assert sorted(keyspaces.sql("SELECT xid, version FROM transactions")) == sorted(
        (each.record.transaction.xid, each.record.transaction.version) for each in batch
    )


async def test_audit_entry_is_not_stored_without_its_record(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    journal, _ = await opened(opener, "a")
    await store(journal, records := [created(xid) for xid in XIDS])
    batch, shard = [write(pause(record)) for record in records], keyspaces.shards[1]

    before_commit(journal, partial(on_server, shard, "SET GLOBAL super_read_only = ON"))
    try:
        with pytest.raises(JournalUnavailable):
            await journal.append(batch)
    finally:
        on_server(shard, "SET GLOBAL read_only = OFF")
    assert await targets(journal) == []

    assert set((await journal.append(batch)).statuses) == {APPLIED}
    assert sorted(await targets(journal)) == sorted(XIDS)


async def test_audited_record_is_retried_when_a_shard_cannot_prepare_it(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    """A tablet rejects it with the same error while a resharding switches its traffic."""
    journal, _ = await opened(opener, "a")
    await store(journal, [record := created("x")])
    command, shard, cluster = write(pause(record)), keyspaces.shards[1], keyspaces.cluster

    def promote(tablet: Tablet, policy: str) -> None:
        """A tablet reads the policy only when it becomes the primary."""
        cluster.control("SetKeyspaceDurabilityPolicy", f"--durability-policy={policy}", "history")
        switch_over(cluster, shard, tablet)

    promote(shard.replica, "none")
    try:
        appended = await journal.append([command, write(created("y"))])
        with pytest.raises(JournalUnavailable, match=r"resharding.*semisynchronous replication"):
            await opened(opener, "b")
    finally:
        promote(shard.primary, "semi_sync")

    assert appended.statuses == (WriteStatus.LOCKED, APPLIED)
    assert (await journal.append([command])).statuses == (APPLIED,)
    assert await targets(journal) == ["x"]


# The second start reuses the marks of the term that has prepared the commit.
@pytest.mark.parametrize("starts", [0, 1, 2])
async def test_prepared_commit_that_vitess_runs_again_overwrites_no_later_record(
    keyspaces: Keyspaces, opener: Opener, starts: int
) -> None:
    journal, _ = await opened(opener, "a")
    await store(journal, records := [created(xid) for xid in XIDS])
    shard, control = keyspaces.shards[1], keyspaces.cluster.control
    before_commit(journal, partial(kill_transactions, shard))
    # The batch is not retried.
    journal._with_retry = lambda write: write()
    with pytest.raises(JournalUnavailable):
        await store(journal, map(pause, records))
    del journal._with_retry
    for _ in range(starts):
        await journal.close()
        journal, _ = await opened(opener, "b")
    later = [decided(created(xid)) for xid in keyspaces.stored_xids()[1]]
    await store(journal, later)
    assert on_server(shard, "SELECT 1 FROM _vt.redo_state")

    # The primary becomes read-only, as after a restart of its server.
    on_server(shard, "SET GLOBAL super_read_only = ON")
    control("SetWritable", shard.primary.alias, "true")
    on_server(shard, "DELETE FROM _vt.redo_state", "DELETE FROM _vt.redo_statement")

    # A commit that is prepared again would keep these rows locked until Vitess completes it.
    assert on_server(shard, "SELECT xid FROM transactions FOR UPDATE NOWAIT")
    for record in later:
        assert await journal.load(record.transaction.xid) == record.transaction


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_takeover_that_a_shard_has_lost_is_completed_before_the_next_record(
    keyspaces: Keyspaces, opener: Opener, is_restarted: bool
) -> None:
    """Otherwise a prepared commit of the former holder could overwrite that record."""
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")
    await holder.close()
    writer, shard = successor._writer, keyspaces.shards[1]
    usable_marks = f"SELECT 1 FROM marks WHERE epoch = {term.epoch} AND NOT is_taken_over"

    async def take_and_kill(limit: int | None) -> None:
        del writer._take_free_shards
        await writer._take_free_shards(limit)
        kill_transactions(shard)

    writer._take_free_shards = take_and_kill
    with pytest.raises(JournalUnavailable):
        await successor.cluster.take_over(99)
    assert on_server(shard, usable_marks)

    if is_restarted:
        await successor.close()
        held = (await opened(opener, "b"))[1].shards
    else:
        # The runtime retries with this limit, because no shard is free any more.
        held = await successor.cluster.take_over(0)

    assert set(term.shards) <= set(held)
    assert not on_server(shard, usable_marks)


async def test_takeover_waits_for_a_shard_that_commits_after_the_lease(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")
    shard, replicas = keyspaces.shards[1], "SET GLOBAL rpl_semi_sync_source_wait_for_replica_count"
    is_written = asyncio.Event()

    def delay_commit() -> None:
        on_server(shard, f"{replicas} = 2")
        is_written.set()

    before_commit(holder, delay_commit)
    storing = asyncio.create_task(store(holder, map(created, XIDS)))
    try:
        await is_written.wait()
        await end_lease(successor, term)
        with pytest.raises(RowLocked):
            await successor.cluster.take_over(99)
    finally:
        on_server(shard, f"{replicas} = 1")
    await storing

    assert await in_flight(successor, await successor.cluster.take_over(99)) == sorted(XIDS)


async def test_takeover_locks_no_mark_while_another_one_has_the_same_shards(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    """Otherwise each could lock the marks of one server, and wait for those of the other."""
    (holder, _), (successor, _) = await opened(opener, "a"), await opened(opener, "b")
    await holder.close()
    await successor._writer.run_named("wait_for_locks")
    waits = "SELECT 1 FROM performance_schema.data_lock_waits"

    with keyspaces.leases.primary.mysql.connect() as rival:
        rival.query("SELECT id FROM vt_journal.shards FOR UPDATE")
        taking = asyncio.create_task(successor.cluster.take_over(99))
        await until(lambda: on_server(keyspaces.leases, waits))
        for shard in keyspaces.shards:
            assert on_server(shard, "SELECT 1 FROM marks FOR UPDATE NOWAIT")

    assert await taking


async def test_takeover_does_not_wait_for_a_locked_transaction(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")
    await store(holder, map(created, XIDS))
    await holder.close()

    with keyspaces.shards[0].primary.mysql.connect() as session:
        session.query("SELECT xid FROM vt_history.transactions FOR UPDATE")
        assert set(await successor.cluster.take_over(99)) == set(term.shards)


async def test_lease_of_a_coordinator_that_pauses_in_a_commit_can_be_ended(opener: Opener) -> None:
    """Without the writer's own limit, Vitess would keep the lease locked for 30 s."""
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")

    before_commit(holder, partial(end_lease, successor, term))

    with pytest.raises(OwnershipLost):
        await store(holder, map(created, XIDS))


async def test_heartbeats_continue_while_a_batch_waits_for_a_shard(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    journal, _ = await opened(opener, "a")
    await store(journal, map(created, XIDS))
    # The writer loses its connection, as after a batch's error at the start of a resharding.
    await journal._writer.connection.close()

    with locked(keyspaces.shards[0], "transactions"):
        storing = asyncio.create_task(store(journal, [decided(created(xid)) for xid in XIDS]))
        await until(journal._write_lock.locked, period_s=0)
        await journal.cluster.renew()
        assert not storing.done()
    await storing


@pytest.mark.parametrize("is_idle", [True, False])
async def test_coordinator_confirms_a_new_primary_of_the_leases(
    keyspaces: Keyspaces, opener: Opener, is_idle: bool
) -> None:
    """Otherwise the next coordinator that starts would report a loss."""
    (journal, _), leases = await opened(opener, "a"), keyspaces.leases

    async def has_written() -> bool:
        with suppress(JournalUnavailable):
            await (journal.cluster.renew() if is_idle else store(journal, [created("x")]))
            return True
        return False

    switch_over(keyspaces.cluster, leases, leases.replica)
    try:
        await until(has_written)
        timelines = keyspaces.sql("SELECT timeline FROM coordinators")
        assert timelines == leases.replica.mysql.execute("SELECT @@server_uuid")
        successor, term = await opened(opener, "b")
    finally:
        switch_over(keyspaces.cluster, leases, leases.primary)

    assert not term.loss
    assert not successor._writer.suspects_loss


# ---------------------------------------------------------------- reads


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_load_reads_the_row_again_when_its_shard_has_changed(
    opener: Opener, is_deleted: bool
) -> None:
    """The reader takes the shard over, or another coordinator does so and deletes it."""
    (holder, _), (reader, _), (other, _) = [await opened(opener, name) for name in "abc"]
    await store(holder, [first := created("x")])
    last, fetch = closed(decided(first)), reader.fetch

    async def take_over_before_the_holder_is_read(query, parameters):
        if query == "holder":
            await store(holder, [decided(first)])
            await store(holder, [last])
            await holder.close()
            await (other if is_deleted else reader).cluster.take_over(99)
            await other.cluster.delete_empty_shards()
        return await fetch(query, parameters)

    reader.fetch = take_over_before_the_holder_is_read

    assert await reader.load("x") == last.transaction


async def test_search_finds_and_counts_with_each_pair_of_conditions(opener: Opener) -> None:
    """Vitess plans each form of a query in another way."""
    journal, _ = await opened(opener, "a")
    begun = [created(x, at=T0 + n, labels=(("shop", f"{n % 2}"),)) for n, x in enumerate(XIDS)]
    decisions = list(map(decided, begun[:9]))
    later = [*map(closed, decisions[:4]), *map(stuck, decisions[4:7]), *map(paused, begun[9:12])]
    later += [backing_off(each, T0 + SECOND) for each in begun[12:14]]
    for records in (begun, decisions, later):
        await store(journal, records)
    stored = (await journal.find(Query(), "", 99)).transactions
    conditions = {
        "state": [State.TRYING, State.CONFIRMED, State.CANCELLED],
        "name": ["order.submit"],
        "labels": [(("shop", "1"),)],
        "texts": [("order",)],
        "xids": [tuple(XIDS[::3])],
        "participant": ["inventory", "unknown"],
        "stuck": [True],
        "paused": [True],
        "open": [True, False],
        "scheduled": [True],
        "created_after": [T0 + 2],
        "due_before": [T0 + SECOND],
        "waiting": [True],
        "held": [True],
    }

    for names in combinations(conditions, 2):
        for values in product(*(conditions[name] for name in names)):
            query = Query(**dict(zip(names, values, strict=True)))
            expected = [tx for tx in stored if transaction_query.matches(tx, query)][:5]
            assert list((await journal.find(query, "", 5)).transactions) == expected, query
            assert await journal.count(query, "", 5) == len(expected), query


async def test_identical_reads_do_not_share_a_result(keyspaces: Keyspaces, opener: Opener) -> None:
    journal, _ = await opened(opener, "a")
    shard = keyspaces.shards[0]
    # Streamed reads share only a result that has begun, so these use the writer's settings.
    connect = partial(journal._database.connect, "test", journal._writer.settings)

    async with await connect() as first, await connect() as second:
        with locked(shard, "outcomes"):
            reads = asyncio.gather(*(c.run_named("decisions", xids=XIDS) for c in (first, second)))
            query = f"{_BLOCKED} AND info LIKE '%outcomes%'"
            await until(lambda: len(on_server(shard, query)) == 2, seconds_max=8)
        await reads


async def test_reads_exceed_the_limits_of_one_result(keyspaces: Keyspaces, opener: Opener) -> None:
    journal, _ = await opened(opener, "a")
    for first in range(0, 10_500, 3_500):
        rows = ",".join(f"('instance', '{first + number}', '')" for number in range(3_500))
        keyspaces.sql(f"INSERT INTO objects (kind, `key`, content) VALUES {rows}")
    for number in range(20):
        keyspaces.sql(f"INSERT INTO attachments VALUES ('x', {number}, repeat('x', 1000000))")

    assert len(await journal.fetch("instances", {})) == 10_500
    assert len(await journal.fetch("attachments", {"xid": "x"})) == 20


async def test_pruning_exceeds_the_rows_that_one_statement_may_delete(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    journal, _ = await opened(opener, "a")
    labels = tuple((f"key{number}", "value") for number in range(limits.LABELS_MAX))
    for numbers in batched(range(1_300), 100, strict=True):
        await store(journal, records := [created(f"x{n}", labels=labels) for n in numbers])
        await store(journal, records := list(map(decided, records)))
        await store(journal, map(closed, records))

    assert (await journal.prune(2 * T0, 2_000)).count == 1_300
    assert keyspaces.sql("SELECT count(*) FROM labels") == [(0,)]


async def test_record_above_the_size_of_a_message_does_not_block_others(opener: Opener) -> None:
    journal, _ = await opened(opener, "a")
    record = created("large")
    result = bytes(limits.RESULT_BYTES_MAX * 300)
    first, *others = record.transaction.branches
    huge = replace(record.transaction, branches=(replace(first, result=result), *others))

    appended = await journal.append([write(replace(record, transaction=huge)), write(created("x"))])

    assert appended.statuses == (WriteStatus.REJECTED, APPLIED)


async def test_error_does_not_show_the_values_of_its_statement(opener: Opener) -> None:
    journal, _ = await opened(opener, "a")
    with pytest.raises(JournalUnavailable, match="Unknown column") as caught:
        await journal.search("SELECT missing FROM term WHERE owner = %(iban)s", {"iban": "DE89"})
    assert "DE89" not in str(caught.value)


# ---------------------------------------------------------------- restores


@contextmanager
def restored(shard: Shard) -> Iterator[None]:
    """Copy the tables of a shard, and replace their rows with the copies after the block."""
    found = on_server(
        shard,
        "SELECT table_name, group_concat('`', column_name, '`') FROM information_schema.columns"
        " WHERE table_schema = database() AND generation_expression = '' GROUP BY table_name",
    )
    tables = {table: columns for table, columns in found if table in layout.TABLES}
    copies = {t: on_server(shard, f"SELECT {columns} FROM {t}") for t, columns in tables.items()}
    yield
    with shard.primary.mysql.connect() as connection, connection.cursor() as cursor:
        connection.select_db(f"vt_{shard.keyspace}")
        for table, rows in copies.items():
            cursor.execute(f"DELETE FROM {table}")
            for row in rows:
                cursor.execute(f"INSERT INTO {table} ({tables[table]}) VALUES %s", [row])
        connection.commit()


@pytest.mark.parametrize("receiver", ["the same", "another", "a new"])
async def test_order_is_not_begun_again_when_its_shard_was_restored(
    keyspaces: Keyspaces, opener: Opener, receiver: str
) -> None:
    (first, _), (other, _) = await opened(opener, "a"), await opened(opener, "b")
    with restored(keyspaces.shards[1]):
        await store(first, map(created, XIDS))
        if receiver == "another":
            await first.cluster.renew()
        elif receiver == "a new":
            await first.close()
            await other.close()
    kept, _ = keyspaces.stored_xids()
    lost = next(xid for xid in XIDS if xid not in kept)

    if receiver != "a new":
        with pytest.raises(OwnershipLost, match="one of its shards lacks"):
            await store(first if receiver == "the same" else other, [created(lost)])
    journal, term = await opened(opener, "c")

    assert "one of its shards lacks" in term.loss
    assert keyspaces.stored_xids() == [kept, []]
    # The loss is recorded once.
    await store(journal, [created("new")])
    assert (await opened(opener, "d"))[1].incarnation == term.incarnation


async def test_cleanup_of_fences_gets_no_decisions_from_a_restored_shard(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    journal, _ = await opened(opener, "a")
    with restored(keyspaces.shards[0]):
        await store(journal, map(created, XIDS))
    with pytest.raises(OwnershipLost):
        await journal.decisions(XIDS)


@pytest.mark.parametrize("lost_record", ["first", "decision"])
@pytest.mark.parametrize("is_own", [True, False])
async def test_idle_coordinator_loads_nothing_from_a_restored_shard(
    keyspaces: Keyspaces, opener: Opener, lost_record: str, is_own: bool
) -> None:
    (first, _), (other, _) = await opened(opener, "a"), await opened(opener, "b")
    records = [created(xid) for xid in XIDS]
    if lost_record == "decision":
        await store(first, records)
        records = map(decided, records)
    with restored(keyspaces.shards[1]):
        await store(first, records)
        xid = keyspaces.stored_xids()[1][0]
        if not is_own:
            await first.close()
            await other.cluster.take_over(99)

    with pytest.raises(JournalUnavailable, match="one of its shards lacks"):
        await (first if is_own else other).load(xid)

    assert "one of its shards lacks" in (await opened(opener, "c"))[1].loss


async def test_transactions_that_a_restore_has_opened_again_are_resumed(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    (first, _), (second, _) = await opened(opener, "a"), await opened(opener, "b")
    records = [created(xid) for xid in XIDS]
    await store(first, records)
    await first.close()
    await second.cluster.take_over(99)
    with restored(keyspaces.shards[0]):
        await store(second, map(decided, records))
        await store(second, [closed(decided(record)) for record in records])
        assert len(await second.cluster.delete_empty_shards()) == 16
        await second.close()

    journal, term = await opened(opener, "c")

    assert await in_flight(journal, term.shards) == sorted(keyspaces.stored_xids()[0])


@pytest.mark.parametrize("failing", [None, "open_shards", "report_loss", "restore_shards"])
async def test_epoch_is_not_used_again_when_the_leases_were_restored(
    keyspaces: Keyspaces, opener: Opener, monkeypatch, failing: str | None
) -> None:
    """A start that fails at one of its queries leaves the evidence for the next one."""
    with restored(keyspaces.leases):
        first, lost_term = await opened(opener, "a")
        await store(first, map(created, XIDS))
        await first.close()
    if failing:
        with monkeypatch.context() as patch:
            patch.setitem(VitessDatabase.sql, failing, b"SELECT missing FROM term")
            with pytest.raises(JournalUnavailable, match="missing"):
                await opened(opener, "b")

    journal, term = await opened(opener, "b")

    assert "the keyspace of its leases lacks" in term.loss
    assert term.epoch > term.lost_epoch == lost_term.epoch
    assert await in_flight(journal, term.shards) == sorted(XIDS)


async def test_lease_that_a_restore_brings_back_ends_when_its_marks_were_taken_over(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    (holder, term), (successor, _) = await opened(opener, "a"), await opened(opener, "b")
    with restored(keyspaces.leases):
        await end_lease(successor, term)
        await successor.cluster.take_over(99)

    with pytest.raises(OwnershipLost):
        await holder.append([write(created("x"))])


async def test_start_ends_the_checks_of_terms_without_shards(
    keyspaces: Keyspaces, opener: Opener
) -> None:
    for _ in range(3):
        journal, term = await opened(opener, "a")
        await store(journal, [created(f"x{term.epoch}")])
        await journal.close()

    assert not term.loss
    assert keyspaces.sql("SELECT epoch FROM last_marks") == [(term.epoch,)]


# ---------------------------------------------------------------- commands


async def test_journal_is_copied_verified_and_pruned(
    keyspaces: Keyspaces, opener: Opener, tmp_path: Path
) -> None:
    source, target = (f"sqlite:///{tmp_path}/{name}.db" for name in ("source", "target"))
    await (journal := open_journal(source)).open("a")
    for xid in XIDS:
        await store_closed(journal, created(xid, labels=(("user", xid),)))
    for record in large("large"):
        await store(journal, [record])
    await journal.close()

    assert (await copying.copy(source, keyspaces.url, "copy")).transactions == 17
    assert not (await maintenance.migrate(keyspaces.url)).converted_rows
    assert (await maintenance.verify(keyspaces.url)).problems == ()
    journal, term = await opened(opener, "a")
    assert await journal.count(Query(texts=("order",)), "", 99) == 16
    await journal.close()
    assert await maintenance.prune(keyspaces.url, "prune", term.database_time - 2 * T0) == 16
    counts = await copying.copy(keyspaces.url, target, "copy")

    assert (counts.transactions, counts.outcomes) == (1, 16)
    await (journal := opener(target)).open("a")
    assert await journal.load("large") == record.transaction


async def test_start_adds_the_marks_to_a_journal_from_mysql(keyspaces: Keyspaces) -> None:
    """Vitess can take over the server of an existing journal."""
    (shard,) = keyspaces.cluster.add_shards("adopted", ONE_SHARD, semi_sync=False)
    keyspaces.cluster.wait_for(shard)
    plain = open_journal(f"mysql://vitess@127.0.0.1:{shard.primary.mysql.port}/vt_adopted")
    await plain.open("a")
    await store(plain, [record := created("x")])
    await plain.close()

    journal = open_journal(keyspaces.url.replace("/journal", "/adopted"), moved=True)
    try:
        term = await journal.open("a")
        await store(journal, [decided(record)])
        assert not term.loss
        assert await in_flight(journal, term.shards) == ["x"]
    finally:
        await journal.close()
        keyspaces.cluster.remove_shard(shard)


# ---------------------------------------------------------------- coordinators


async def test_console_shows_and_repairs_a_stuck_transaction(opener: Opener) -> None:
    settings = replace(SETTINGS, sweep_every_ms=250, lease_ms=int(SECONDS_MAX * 1000))
    async with (
        run_harness(journal=opener(), settings=settings) as harness,
        console_of(harness) as url,
        httpx.AsyncClient(base_url=url, timeout=SECONDS_MAX) as client,
    ):
        for xid in XIDS:
            await harness.execute(branch("stock"), xid=xid, labels={"buyer": "ann"})
        await execute_until_stuck(harness, "late", labels={"buyer": "ann"})
        browser = Browser(client)

        assert (await browser.open("/")).startswith("1 transaction is stuck")
        for address in ("/transactions", "/history?label=buyer&value=ann"):
            assert {"late", *XIDS} <= set((await browser.open(address)).split())
        for view in VIEWS:
            page = await browser.open(f"/transactions?view={view}&q=participant%3Dinventory")
            assert ("late" in page.split()) == (view in ("all", "stuck", "open", "hour")), page
        assert "order-7" in await browser.open("/transactions?view=all&q=order+7")
        assert "inventory-1" in await browser.open("/participants")
        assert harness.server.address in await browser.open("/coordinators")

        done = await browser.submit("/command/skip-branch?xid=late&branch=money", reason="ticket 7")

        assert "The branch was skipped." in await browser.open(done.headers["location"])
        assert "Skip branch late money ticket 7 done" in await browser.open("/audit")


async def test_subscriber_gets_relayed_events_once_and_in_order(
    keyspaces: Keyspaces, opener: Opener, tmp_path: Path
) -> None:
    shop = OutboxDatabase(sqlite_engine(tmp_path / "shop.db"), None)
    tracking, keys = Subscriber("tracking", tmp_path), XIDS[:4]
    for key in keys:
        publish(shop, key, 0, 1, 2)
    settings = Settings(listen=free_address(), journal=keyspaces.url, admin_socket="off")

    async with (
        running(settings) as server,
        trypact.Client(server.address) as client,
        tracking.participant.serve(coordinator=server.address, grace=0.1) as serving,
    ):
        await serving.wait_registered()
        relay = shop.relay(publisher=EventPublisher(client))

        async def has_delivered() -> bool:
            await relay.flush()
            return sum(map(len, tracking.received.values())) >= 3 * len(keys)

        await until(has_delivered, seconds_max=120)

    assert tracking.received == {key: [0, 1, 2] for key in keys}
    assert all(keyspaces.stored_xids())
