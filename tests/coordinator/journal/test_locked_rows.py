"""A row of the journal that another session has locked delays only the writes that need it."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.clustered import journal as clustered
from trypact_coordinator.journal_conformance.audit import pause, verified
from trypact_coordinator.journal_conformance.sample_transactions import (
    closed,
    created,
    decided,
    write,
)
from trypact_coordinator.ports import Heartbeat, Instance, Journal, WriteStatus
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import RuntimeStats
from trypact_coordinator.runtime.transactions.group_commit import GroupCommit, WriteResult

from tests.support.servers.sql import connect, execute, run
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

APPLIED, LOCKED = WriteStatus.APPLIED, WriteStatus.LOCKED


@pytest.fixture(params=["postgres", "mariadb", "mysql"])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
async def journal(url: str) -> AsyncIterator[Journal]:
    journal = open_journal(url)
    await journal.open("me")
    yield journal
    await journal.close()


@contextmanager
def uncommitted(url: str, *statements: str) -> Iterator[None]:
    with closing(connect(url)) as operator:
        for statement in ("BEGIN", *statements):
            run(operator, statement)
        yield
        run(operator, "ROLLBACK")


@pytest.mark.parametrize(
    "lock",
    ["SELECT 1 FROM transactions WHERE {} FOR UPDATE", "DELETE FROM transactions WHERE {}"],
    ids=["select", "delete"],
)
async def test_group_commit_writes_other_records_when_rows_are_locked(
    journal: Journal, url: str, lock: str
) -> None:
    def submit(*records: Record) -> asyncio.Future[list[WriteResult]]:
        results = [asyncio.Future[WriteResult]() for _ in records]
        for record, result in zip(records, results, strict=True):
            writer.submit(record, result.set_result)
        return asyncio.gather(*results)

    a, b, c, d = map(created, "abcd")
    writer = GroupCommit(journal, lambda _: None, RuntimeSettings(), RuntimeStats(), load := Load())
    writer.start()
    async with asyncio.timeout(SECONDS_MAX):
        await submit(a, b, c)
        locks = [lock.format(f"xid = '{xid}'") for xid in "ab"]
        with uncommitted(url, *locks), capture_logs() as logged:
            waiting = submit(decided(a), pause(b))
            assert await submit(decided(c), d) == [APPLIED, APPLIED]
            await writer.flush()
            assert (waiting.done(), load.records_in_flight) == (False, 0)
        assert await waiting == [APPLIED, APPLIED]
    await writer.close()

    assert [line["xid"] for line in logged] == ["a", "b"]
    stored = execute(url, "SELECT xid, version FROM transactions ORDER BY xid")
    assert stored == [("a", 2), ("b", 2), ("c", 2), ("d", 1)]
    assert await verified(journal) == 1


async def test_batch_leaves_out_an_xid_that_another_session_is_inserting(
    journal: Journal, url: str
) -> None:
    await journal.append([write(created("old"))])
    with uncommitted(url, "UPDATE transactions SET xid = 'b' WHERE xid = 'old'"):
        result = await journal.append([write(created(xid)) for xid in "abc"])
    assert result.statuses == (APPLIED, LOCKED, APPLIED)
    assert journal._writer.sessions == 1


async def test_batches_and_heartbeats_continue_when_other_writes_need_locked_rows(
    journal: Journal, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clustered, "_LOCKED_PAUSE_FACTOR", 1)
    old = created("old")
    for record in (old, decided(old), closed(decided(old))):
        await journal.append([write(record)])
    locked, free = (Instance("bank", name, "bank:1", (), 0) for name in ("locked", "free"))
    for instance in (locked, free):
        await journal.objects.save(instance)
    heartbeats = [Heartbeat("bank", name, 1) for name in ("locked", "free")]

    with uncommitted(
        url,
        "SELECT 1 FROM transactions WHERE xid = 'old' FOR UPDATE",
        "SELECT 1 FROM objects o WHERE kind = 'instance' AND o.key = 'bank locked' FOR UPDATE",
    ):
        pruning = asyncio.create_task(journal.prune(1 << 60, 9))
        saving = asyncio.create_task(journal.objects.save(replace(locked, draining=True)))
        async with asyncio.timeout(SECONDS_MAX):
            for xid in "abc":
                assert (await journal.append([write(created(xid))])).statuses == (APPLIED,)
            changes = await journal.cluster.exchange_instances(heartbeats)
    await saving

    assert changes.heartbeats == heartbeats[1:]
    assert (await pruning).count == 1
    assert await journal.objects.all(Instance) == [free, replace(locked, draining=True)]
