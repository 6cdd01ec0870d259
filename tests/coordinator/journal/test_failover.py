"""A failover of a journal to a standby that may lack the latest commits."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from functools import cached_property
from typing import Any

import psycopg
import pytest
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact_coordinator.core.errors import HeldElsewhere, JournalUnavailable, OwnershipLost
from trypact_coordinator.journal.clustered import writer
from trypact_coordinator.journal.mysql.journal import MysqlJournal
from trypact_coordinator.journal.postgres.journal import PostgresJournal
from trypact_coordinator.journal_conformance.sample_transactions import created, decided, write
from trypact_coordinator.ports import WriteStatus

from tests.support.servers.mysql import MariaDbServer, copy_data
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.proxy import Proxy
from tests.support.waiting import until

pytestmark = pytest.mark.long


class Database:
    """A primary with an asynchronous standby."""

    journal = PostgresJournal

    def __init__(self) -> None:
        self._primary = PostgresServer()
        self._url = self._primary.create_database()
        self._standby = PostgresServer(primary=self._primary)
        self.proxy = Proxy(self._primary.port)

    @cached_property
    def url(self) -> str:
        return self.proxy.url(self._url)

    def stop_replication(self) -> None:
        """Lose all later commits in the failover."""
        replayed = "SELECT pg_last_wal_replay_lsn() >= '{}'"
        ((written,),) = self._primary.execute("SELECT pg_current_wal_flush_lsn()::text")
        while self._standby.execute(replayed.format(written)) != [(True,)]:
            pass
        self._standby.execute("ALTER SYSTEM SET primary_conninfo = ''")
        self._standby.execute("SELECT pg_reload_conf()")
        while self._standby.execute("SELECT count(*) FROM pg_stat_wal_receiver") != [(0,)]:
            pass

    def fail_over(self) -> None:
        self._primary.kill()
        self._standby.promote()
        self.proxy.target = self._standby.port

    def has_confirmation(self) -> bool:
        """Return whether a coordinator has compared its history with the new primary's."""
        url = self._url.replace(f":{self._primary.port}", f":{self._standby.port}")
        with psycopg.connect(url) as connection:
            timelines = connection.execute("SELECT count(DISTINCT timeline) FROM coordinators")
            return timelines.fetchone() == (2,)

    def remove(self) -> None:
        self._primary.remove()
        self._standby.remove()


class MariaDb:
    """A primary, and a second server that starts on a copy of its files."""

    journal = MysqlJournal

    def __init__(self) -> None:
        self._primary, self._replica = MariaDbServer(DURABLE), MariaDbServer({"server-id": "2"})
        self._url = self._primary.create_database()
        self.proxy = Proxy(self._primary.port)

    @cached_property
    def url(self) -> str:
        return self.proxy.url(self._url)

    def stop_replication(self) -> None:
        copy_data(self._primary, self._replica)
        self._primary.start()

    def fail_over(self) -> None:
        self._primary.kill()
        self.proxy.target = self._replica.port

    def remove(self) -> None:
        self._primary.remove()
        self._replica.remove()


DURABLE = {"innodb-flush-log-at-trx-commit": "2"}
DATABASES = {"postgres": Database, "mariadb": MariaDb}


@pytest.fixture(params=DATABASES)
async def database(request: pytest.FixtureRequest) -> AsyncIterator[Database]:
    database = await asyncio.to_thread(DATABASES[request.param])
    async with database.proxy:
        yield database
    await asyncio.to_thread(database.remove)


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
async def test_lost_takeover_is_detected(database: Database) -> None:
    """The standby's journal shows that the failed coordinator still has its lease."""
    url = database.url
    failed, successor, idle = (PostgresJournal(url) for _ in range(3))
    for name, journal in (("failed", failed), ("successor", successor), ("idle", idle)):
        await journal.open(name)
    await failed.append([write(created("x"))])
    await asyncio.to_thread(database.stop_replication)
    assert await successor.cluster.end_lease((await successor.cluster.renew())[0])
    assert await successor.cluster.take_over(99)
    await successor.append([write(decided(created("x")))])
    await asyncio.to_thread(database.fail_over)

    appending = asyncio.create_task(failed.append([write(decided(created("x")))]))
    # It waits for the checks of the other coordinators.
    while not await asyncio.to_thread(database.has_confirmation):
        assert not appending.done()
    errors = await asyncio.gather(
        appending,
        successor.append([write(created("y"))]),
        idle.append([write(created("z"))]),
        return_exceptions=True,
    )

    assert [type(error) for error in errors] == [OwnershipLost] * 3
    assert all(error.after_loss for error in errors)
    assert "lost history" in (await failed.open("failed")).loss
    assert await failed.load("x") == created("x").transaction
    assert await failed.existing_xids(["y", "z"]) == frozenset()
    await failed.close()


@pytest.fixture
async def pair(database: Database, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Any]]:
    """The journals of two coordinators, each with a transaction that the standby has."""
    monkeypatch.setattr(writer, "_CONFIRMATION_WAIT_S", 0.2)
    journals = [database.journal(database.url) for _ in range(2)]
    async with AsyncExitStack() as stack:
        for name, journal in zip(("early", "late"), journals, strict=True):
            stack.push_async_callback(journal.close)
            await journal.open(name, term_id=name)
            await journal.append([write(created(name))])
        await asyncio.to_thread(database.stop_replication)
        yield journals


async def fail_over_alone(database: Database, early: Any) -> None:
    """Fail over, and check that a coordinator drives only new transactions without the other."""
    await asyncio.to_thread(database.fail_over)
    with pytest.raises(OwnershipLost, match="'late' has not confirmed") as ended:
        await early.append([write(decided(created("early")))])
    assert ended.value.after_loss
    await early.close()
    assert (await early.open("early")).lost_epoch == 0
    assert (await early.append([write(created("new"))])).statuses == (WriteStatus.APPLIED,)
    for _ in range(3):
        members = await early.cluster.renew()
    assert not await early.cluster.end_lease(next(m for m in members if m.name == "late"))
    assert not await early.cluster.take_over(99)
    with pytest.raises(HeldElsewhere):
        await early.load("early")


@pytest.mark.one_case
@pytest.mark.parametrize("term", ["same", "next"])
async def test_suspicion_ends_when_the_late_coordinator_confirms(
    database: Database, pair: list[Any], term: str
) -> None:
    early, late = pair
    await fail_over_alone(database, early)

    if term == "next":
        await late.close()
        assert (await late.open("late")).lost_epoch == 0
    result = await late.append([write(decided(created("late")))])
    await late.close()

    async def takes_over() -> bool:
        await early.cluster.renew()
        return bool(await early.cluster.take_over(99))

    assert result.statuses == (WriteStatus.APPLIED,)
    await until(takes_over)
    assert await early.load("early") == created("early").transaction
    assert (await early.cluster.read_status()).loss == ""


@pytest.mark.parametrize(
    "lost",
    [pytest.param("had version 2", marks=pytest.mark.soak), "durable batch", "has begun again"],
)
async def test_late_coordinator_detects_a_loss_despite_later_writes(
    database: Database, pair: list[Any], lost: str
) -> None:
    early, late = pair
    new = created("new")
    if lost == "durable batch":
        # The restart of MariaDB has closed the connection, and a heartbeat is not retried.
        with suppress(JournalUnavailable):
            await late.cluster.renew()
        await late.cluster.renew()
    elif lost == "has begun again":
        await late.append([write(replace(new, transaction=replace(new.transaction, created_at=1)))])
    else:
        await late.append([write(decided(created("late")))])
    await fail_over_alone(database, early)

    with pytest.raises(OwnershipLost, match=f"lost history: .*{lost}"):
        await late.append([write(created("y"))])
    with pytest.raises(OwnershipLost):
        await early.cluster.renew()


@pytest.mark.one_case
@pytest.mark.parametrize("fate", ["silent", "restarted"])
async def test_loss_is_assumed_if_a_coordinator_stops_with_the_primary(
    database: Database, pair: list[Any], fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No coordinator knows of the lost commit, so only the new timeline shows the risk."""
    early, late = pair
    await late.append([write(decided(created("late")))])
    await fail_over_alone(database, early)
    await late.close()

    if fate == "silent":
        monkeypatch.setattr(limits, "FAILOVER_SILENCE_MS_MAX", 0)
        with pytest.raises(OwnershipLost):
            await early.cluster.renew()
    started = database.journal(database.url)
    term = await started.open("late")
    await started.close()

    assert "'late' has stopped together with a primary" in term.loss
    assert term.lost_epoch == term.epoch - 1


async def test_coordinators_continue_after_a_failover_without_loss(database: Database) -> None:
    url = database.url
    journals = [database.journal(url) for _ in range(2)]
    for name, journal in zip("ab", journals, strict=True):
        await journal.open(name)
        await journal.append([write(created(name))])
        await journal.cluster.renew()
    await asyncio.to_thread(database.stop_replication)
    await asyncio.to_thread(database.fail_over)

    results = await asyncio.gather(
        *(
            journal.append([write(decided(created(name)))])
            for name, journal in zip("ab", journals, strict=True)
        )
    )

    assert [result.statuses for result in results] == [(WriteStatus.APPLIED,)] * 2
    for journal in journals:
        await journal.close()
