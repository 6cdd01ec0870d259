"""Participants with a database for each tenant, judged by the rows in each database."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from trypact.fence import (
    AsyncSqlAlchemyFence,
    IdleLimit,
    SqlAlchemyFence,
    async_sqlite_engine,
    sqlite_engine,
)
from trypact.testing import Environment, assert_atomic, conformance

from tests.support.http_participant import Deployment, deployed, serving
from tests.support.marks import soak_except
from tests.support.pages import files, sections
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.processes

DEBIT = trypact.saga("bank.debit", {"cents": 10})
OPEN_ACCOUNT = "CREATE TABLE account AS SELECT 1000 AS free"


def execute(url: str, statement: str) -> Any:
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None


class TenantAccounts:
    """A participant whose tenants `a` and `b` each have 1,000 cents in an SQLite file."""

    site: Deployment

    def __init__(self, folder: Path, is_async: bool = False) -> None:
        self.folder, self.is_async = folder, is_async
        self.fences: dict[str, Any] = {}
        self.moved: dict[str, str] = {}
        self.hanging: list[str] = []
        self.released = threading.Event()
        self.add("a")
        self.add("b")
        bank = trypact.Participant("bank", fence=self.fences, database=self.choose, workers=2)
        self.participant = bank

        @bank.saga("debit")
        class Debits:
            try_ = self.handler("UPDATE account SET free = free - 10")
            cancel = self.handler("UPDATE account SET free = free + 10")

    def choose(self, call: trypact.Call[Any]) -> str:
        return self.moved.get(call.metadata["tenant"], call.metadata["tenant"])

    def handler(self, statement: str) -> Any:
        def run(call: Any, connection: Any) -> Any:
            if call.request == "pending":
                return trypact.PENDING
            if call.request == "stray":
                self.execute("a", statement)
            if call.request == "hang":
                self.hanging.append(call.database)
                self.released.wait()
            connection.exec_driver_sql(statement)
            return call.database

        async def run_async(call: Any, connection: Any) -> Any:
            if call.request == "hang":
                self.hanging.append(call.database)
                await until(self.released.is_set)
            return await connection.run_sync(lambda sync: run(call, sync))

        return staticmethod(run_async if self.is_async else run)

    def fence(self, name: str) -> Any:
        file = self.folder / f"{name}.db"
        if self.is_async:
            return AsyncSqlAlchemyFence(async_sqlite_engine(file, poolclass=sa.NullPool))
        return SqlAlchemyFence(sqlite_engine(file, poolclass=sa.NullPool))

    def add(self, name: str) -> None:
        self.execute(name, OPEN_ACCOUNT)
        engine = sqlite_engine(self.folder / f"{name}.db", poolclass=sa.NullPool)
        SqlAlchemyFence(engine).create_tables()
        self.fences[name] = self.fence(name)

    def execute(self, name: str, statement: str) -> Any:
        return execute(f"sqlite:///{self.folder}/{name}.db", statement)

    def free(self, *names: str) -> list[int]:
        return [self.execute(name, "SELECT free FROM account") for name in names]

    async def debit(self, tenant: str, payload: Any = None, **options: Any) -> trypact.Outcome:
        branch, metadata = trypact.saga("bank.debit", payload), {"tenant": tenant}
        return await self.site.client.execute("pay", [branch], metadata=metadata, **options)

    async def shows(self, xid: str, text: str) -> bool:
        with contextlib.suppress(AssertionError):
            return text in str(await self.site.json(f"tx show {xid}"))
        return False


def coordinator(folder: Path) -> contextlib.AbstractAsyncContextManager[Deployment]:
    return deployed(folder, heartbeat_timeout_ms="60s")


@pytest.fixture(
    params=soak_except(
        ["grpc sync", "grpc async", "http sync", "http async"], "grpc sync", "http async"
    )
)
async def bank(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[TenantAccounts]:
    front, form = request.param.split()
    bank = TenantAccounts(tmp_path, form == "async")
    async with coordinator(tmp_path) as bank.site, serving(bank.site, bank.participant, front):
        yield bank
        bank.released.set()


@pytest.mark.one_case
async def test_cancel_reaches_the_database_of_its_try_when_the_function_changes(
    bank: TenantAccounts,
) -> None:
    with contextlib.suppress(ZeroDivisionError):
        async with bank.site.client.transaction("pay", xid="x", metadata={"tenant": "b"}) as tx:
            await tx.try_("bank.debit", kind="saga")
            assert bank.free("a", "b") == [1000, 990]
            bank.moved["b"] = "a"
            raise ZeroDivisionError

    assert (await bank.site.client.wait("x")).decision == "cancel"
    assert bank.free("a", "b") == [1000, 1000]
    assert "bank.debit in b" in (await bank.site.command("tx show x")).out


@pytest.mark.one_case
async def test_unknown_tenant_is_refused_until_it_is_added(bank: TenantAccounts) -> None:
    with pytest.raises(trypact.TransactionFailed, match=r"UNKNOWN_DATABASE.*named 'c'"):
        await bank.debit("c")
    with pytest.raises(trypact.TransactionFailed, match="selects no database"):
        await bank.site.client.execute("pay", [DEBIT])

    bank.add("c")
    await bank.debit("c")

    assert bank.free("a", "b", "c") == [1000, 1000, 990]
    await bank.site.command("reconcile")


@pytest.mark.one_case
async def test_second_name_of_a_database_is_rejected_until_it_is_accepted(
    bank: TenantAccounts,
) -> None:
    await bank.debit("a")
    bank.fences["c"] = bank.fence("a")

    debit = asyncio.create_task(bank.debit("c", xid="x"))
    await until(lambda: bank.shows("x", "which is that of bank/a"))

    assert bank.free("a") == [990]
    fence_id = bank.execute("a", "SELECT reason FROM trypact_fence WHERE xid = ''")
    await bank.site.command(f"participant accept-fence bank/c {fence_id} --reason renamed")
    await debit
    former = asyncio.create_task(bank.debit("a", xid="y"))
    await until(lambda: bank.shows("y", "which is that of bank/c"))
    former.cancel()
    assert bank.free("a") == [980]


async def test_handler_cannot_write_to_another_tenant(bank: TenantAccounts) -> None:
    with pytest.raises(trypact.TransactionFailed):
        await bank.debit("b", "stray")

    assert bank.free("a", "b") == [1000, 1000]


def test_fence_creates_its_table_in_a_translated_schema(postgres_url: str) -> None:
    url = postgres_url.replace(":", "+psycopg:", 1)
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    execute(url, "CREATE SCHEMA acme")

    for schema in ("public", "acme", "acme"):
        SqlAlchemyFence(
            engine.execution_options(schema_translate_map={None: schema})
        ).create_tables()

    assert execute(url, "SELECT count(*) FROM acme.trypact_fence") == 0


@pytest.mark.one_case
async def test_copy_of_a_database_gets_an_id_of_its_own(bank: TenantAccounts) -> None:
    await bank.debit("a")
    bank.execute("a", f"VACUUM INTO '{bank.folder}/c.db'")
    bank.execute("c", "UPDATE trypact_fence SET reason = '' WHERE xid = ''")
    bank.fences["c"] = bank.fence("c")

    await bank.debit("c")

    assert bank.free("a", "c") == [990, 980]


@pytest.mark.one_case
async def test_databases_that_hang_do_not_stop_the_others(bank: TenantAccounts) -> None:
    bank.add("c")
    hung = asyncio.gather(*(bank.debit(name, "hang") for name in "aaabbb"))
    await until(lambda: set(bank.hanging) == {"a", "b"})

    await asyncio.gather(*(bank.debit("c") for _ in range(10)))

    bank.released.set()
    await hung
    assert bank.free("a", "b", "c") == [970, 970, 900]


@pytest.mark.one_case
async def test_reconcile_repairs_one_database_while_another_fails(
    bank: TenantAccounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact_coordinator.cli.connection.RETRY_AFTER_S", 0)
    await asyncio.gather(bank.debit("a"), bank.debit("b"))
    await bank.site.client.decision("written", cancel_if_unknown=True)
    bank.execute("a", "DROP TABLE trypact_fence")
    bank.execute("b", "UPDATE trypact_fence SET xid = 'lost' WHERE xid <> ''")
    bank.execute("b", "UPDATE account SET free = 1000")

    result = await bank.site.command("reconcile --apply --reason r --action bank.debit", code=6)

    assert "Not checked: bank/a" in result.err
    # Both directions of the comparison have continued after the failure.
    assert result.out.count("bank.debit in b") == 2
    assert bank.free("a", "b") == [990, 990]


@pytest.mark.one_case
async def test_completer_writes_in_the_given_database(bank: TenantAccounts) -> None:
    debit = asyncio.create_task(bank.debit("b", "pending", xid="x"))
    await until(lambda: bank.shows("x", "PENDING"))
    with pytest.raises(ValueError, match=r"call\.database"):
        bank.participant.completer(bank.site.client)

    await bank.participant.completer(bank.site.client, "b").complete("x", "debit", "try", 7)

    assert (await debit).result("debit") == 7


async def test_open_branch_finishes_when_one_database_becomes_several(tmp_path: Path) -> None:
    bank = TenantAccounts(tmp_path)
    single = trypact.Participant("bank", fence=bank.fence("b"))
    single.saga("debit", compensation=False)(bank.handler("UPDATE account SET free = free - 10"))
    async with coordinator(tmp_path) as site, contextlib.AsyncExitStack() as instance:
        await instance.enter_async_context(serving(site, single, "grpc"))
        await site.client.execute("pay", [DEBIT])
        with contextlib.suppress(ZeroDivisionError):
            async with site.client.transaction("pay", xid="x", metadata={"tenant": "b"}) as tx:
                await tx.try_("bank.debit", kind="saga")
                await instance.aclose()
                await instance.enter_async_context(serving(site, bank.participant, "grpc"))
                raise ZeroDivisionError
        await site.client.wait("x")
        await site.command("reconcile")

    assert bank.free("a", "b") == [1000, 990]


async def test_testing_tools_reach_the_chosen_database(tmp_path: Path) -> None:
    bank, metadata = TenantAccounts(tmp_path), {"tenant": "b"}

    async with Environment(
        [bank.participant], probes={"bank.debit": lambda: bank.free("b")}
    ) as env:
        await env.execute("pay", [DEBIT], metadata=metadata)
        await assert_atomic(env)
    waived = ["confirm", "refused-payload", "restart", "lost-updates"]
    await conformance(
        bank.participant, metadata=metadata, probe=lambda: bank.free("b"), waive=waived
    )

    assert bank.free("a") == [1000]


def test_participant_rejects_invalid_databases(tmp_path: Path) -> None:
    fence, other = (
        TenantAccounts(tmp_path).fence("a"),
        AsyncSqlAlchemyFence(async_sqlite_engine("a.db")),
    )
    for fences, choose, error in [
        ({"a": fence}, None, "a function that maps a call to a database name"),
        (fence, str, "a function that maps a call to a database name"),
        ({}, str, "at least one"),
        ({"a" * 65: fence}, str, "1 to 64 ASCII"),
        ({1: fence}, str, r"each key of fence must be a string .*, got 1"),
        ({"a": fence, "b": other}, str, "the same class"),
    ]:
        with pytest.raises((TypeError, ValueError), match=error):
            trypact.Participant("bank", fence=fences, database=choose)


@pytest.mark.soak
@pytest.mark.parametrize("tenants", [8, 50])
async def test_guide_serves_tenants_on_few_connections_and_restores_one(
    tmp_path: Path, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch, tenants: int
) -> None:
    # On a busy machine, a healthy database could count as stalled.
    monkeypatch.setattr("trypact._participant.calls.scheduler.STALL_TIMEOUT_S", SECONDS_MAX)
    guide: dict[str, Any] = {}
    exec(files(sections("docs/how-to/multi-tenancy.md")["Database routing"])["bank.py"], guide)
    guide["idle_limit"] = IdleLimit(engines=2)
    plain = {f"t{number}": postgres_server.borrow_database() for number in range(tenants)}
    urls = {name: url.replace(":", "+psycopg:", 1) for name, url in plain.items()}
    for url in urls.values():
        execute(url, OPEN_ACCOUNT)
    fences = {name: guide["fence_at"](url) for name, url in urls.items()}
    for fence in fences.values():
        fence.create_tables()
    bank = guide["create_bank"](fences)
    counts: list[Any] = []

    async def debit_all() -> None:
        pay = site.client.execute
        debits = asyncio.gather(*(pay("pay", [DEBIT], metadata={"tenant": each}) for each in urls))
        names = tuple(url.rpartition("/")[2] for url in urls.values())
        count = f"SELECT count(*) FROM pg_stat_activity WHERE datname IN {names} AND usename <> ''"
        while not debits.done():
            counts.extend((await asyncio.to_thread(postgres_server.execute, count))[0])
        await debits

    async with coordinator(tmp_path) as site, serving(site, bank, "grpc"):
        await debit_all()
        backup = await asyncio.to_thread(postgres_server.dump, plain["t7"])
        await debit_all()
        await asyncio.to_thread(postgres_server.restore, plain["t7"], backup)
        assert "bank.debit in t7" in (await site.command("reconcile", code=6)).out
        await site.command("reconcile --apply --reason restored --action bank.debit")

    assert {execute(url, "SELECT free FROM account") for url in urls.values()} == {980}
    # The server lists a session for a moment after it was closed.
    assert 0 < max(counts) <= 3 * bank.runner.workers
    for fence in fences.values():
        fence.store.database.engine.dispose()
    for url in plain.values():
        postgres_server.return_database(url)
