"""A service with less than one call per second reads its fence id for each call."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from django.db import connections
from sqlalchemy import Engine, MetaData, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn
from trypact._call import Ok
from trypact._participant.calls.databases import OtherFence
from trypact.errors import FenceUnavailable
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence, fence_table

from tests.sdk.fence.inventory import Inventory, call, on
from tests.sdk.fence.stock import POSTGRES, open_store
from tests.support.databases import SqlAlchemyStock
from tests.support.servers.pgbouncer import PgBouncer
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.proxy_thread import ProxyThread
from tests.support.waiting import until

pytestmark = pytest.mark.postgres

OTHER_ID = "f" * 32
EXCHANGE = f"UPDATE trypact_fence SET reason = '{OTHER_ID}' WHERE xid = ''"
WAITING = "SELECT FROM pg_locks WHERE NOT granted AND relation = 'trypact_fence'::regclass"
# More than psycopg needs to prepare a statement.
READS = 8


@pytest.fixture(autouse=True)
def id_is_always_outdated(monkeypatch: pytest.MonkeyPatch, no_timed_queries: None) -> None:
    monkeypatch.setattr("trypact._participant.calls.runner.ID_AGE_MAX_S", 0)


@pytest.fixture
def proxy(postgres_server: PostgresServer) -> Iterator[ProxyThread]:
    with closing(ProxyThread(postgres_server.port)) as started:
        yield started


def round_trips(proxy: ProxyThread, work: Callable[[], object]) -> int:
    before = proxy.proxy.round_trips
    work()
    return proxy.proxy.round_trips - before


def engine_through(url: str, request: pytest.FixtureRequest) -> Engine:
    """Return an engine without `pool_pre_ping`, which is a round trip too."""
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"), pool_size=1)
    request.addfinalizer(engine.dispose)
    return engine


def test_call_needs_one_more_round_trip_when_the_fence_id_is_outdated(
    postgres_address: str, proxy: ProxyThread, request: pytest.FixtureRequest
) -> None:
    engine = engine_through(proxy.proxy.url(postgres_address), request)
    inventory = Inventory(SqlAlchemyStock(engine))
    fence_id = inventory.fence.identity()

    def reserve(xid: str, expected_id: str) -> None:
        assert inventory.together(call("try", xid, fence_id=expected_id)) == [Ok()]

    reserve("first", fence_id)

    assert round_trips(proxy, partial(reserve, "unchecked", "")) == 1
    assert round_trips(proxy, partial(reserve, "checked", fence_id)) == 2


@pytest.mark.parametrize("name", ["psycopg pool", "django postgresql"])
def test_fence_reads_its_id_in_one_round_trip(
    name: str, proxy: ProxyThread, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    store: Any
    with closing(open_store(name, request, tmp_path, proxy.proxy.url)) as store:
        if name == "django postgresql":
            connections[store.alias].settings_dict["CONN_MAX_AGE"] = None
            connections[store.alias].close()
        store.fence.identity()

        assert round_trips(proxy, store.fence.identity) == 1
        assert round_trips(proxy, store.fence.identity_if_writable) == 1


async def test_async_psycopg_fence_reads_its_id_in_one_round_trip_after_a_cancelled_read(
    postgres_address: str, proxy: ProxyThread
) -> None:
    url = make_url(proxy.proxy.url(postgres_address)).set(drivername="postgresql+psycopg")
    engine = create_async_engine(url, pool_size=1, max_overflow=0)
    fence = AsyncSqlAlchemyFence(engine)
    await fence.create_tables()
    fence_id = await greenlet_spawn(fence.identity)

    with psycopg.connect(postgres_address) as other:
        other.execute("LOCK trypact_fence")
        reading = asyncio.create_task(greenlet_spawn(fence.identity))
        await until(lambda: bool(other.execute(WAITING).rowcount))
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading

    assert await greenlet_spawn(fence.identity) == fence_id
    assert await greenlet_spawn(round_trips, proxy, fence.identity) == 1
    assert await greenlet_spawn(round_trips, proxy, fence.identity_if_writable) == 1
    await engine.dispose()


@on(POSTGRES)
def test_participant_runs_no_call_after_its_database_was_exchanged(inventory: Inventory) -> None:
    fence_id = inventory.store.fence.identity()
    assert inventory.individually(call("try", fence_id=fence_id)) == Ok()

    inventory.sql(EXCHANGE)
    exchanged = inventory.individually(call("cancel", fence_id=fence_id))
    inventory.sql("DELETE FROM trypact_fence")
    emptied = inventory.individually(call("cancel", fence_id=fence_id))

    assert (type(exchanged), type(emptied)) == (OtherFence, OtherFence)
    assert exchanged.fence_id == OTHER_ID
    assert emptied.fence_id not in ("", fence_id, OTHER_ID)
    assert inventory.store.stock() == (8, 2, 0)


def test_fence_reads_its_id_again_after_a_lost_connection(
    postgres_address: str, proxy: ProxyThread, request: pytest.FixtureRequest
) -> None:
    fence = SqlAlchemyStock(engine_through(proxy.proxy.url(postgres_address), request)).fence
    fence_id = fence.identity()

    proxy.close_connections()
    with pytest.raises(FenceUnavailable):
        fence.identity()

    assert fence.identity() == fence_id


@pytest.mark.pgbouncer
def test_fence_reads_its_id_without_prepared_statements_behind_a_pooler(
    postgres_server: PostgresServer, postgres_url: str, request: pytest.FixtureRequest
) -> None:
    pooler = PgBouncer(postgres_server.port, "transaction", pool_size=1)
    request.addfinalizer(pooler.remove)
    stock = SqlAlchemyStock(engine_through(pooler.url(postgres_url), request))
    fence_id = stock.fence.identity()
    assert {stock.fence.identity() for _ in range(READS)} == {fence_id}

    # The pooler has only one session, so the fence must have released it.
    with psycopg.connect(pooler.url(postgres_url), autocommit=True) as other:
        assert other.execute("TABLE pg_prepared_statements").fetchall() == []
        other.execute(EXCHANGE.encode())

    assert stock.fence.identity() == stock.fence.identity_if_writable() == OTHER_ID


@pytest.mark.parametrize("hook", ["none", "engine", "connection", "pool"])
def test_fence_reads_its_id_with_the_settings_of_a_hook(
    postgres_engine: Callable[..., Engine], hook: str
) -> None:
    engine = postgres_engine(isolation_level="SERIALIZABLE")
    with engine.begin() as connection:
        # This fence's id shows the settings of the transaction that reads it.
        connection.exec_driver_sql(
            "CREATE VIEW \"100%%\" AS SELECT '' AS xid, '' AS branch_id, current_setting("
            "'search_path') || ', ' || current_setting('transaction_isolation') AS reason"
        )
    fence = SqlAlchemyFence(engine, table=fence_table(MetaData(), "100%"))
    fence.identity()
    setting = "SET LOCAL search_path = tenant"

    def on_begin(connection: Any) -> None:
        connection.connection.cursor().execute(setting)

    if hook == "engine":
        event.listen(engine, "begin", on_begin)
    elif hook == "connection":
        event.listen(engine, "engine_connect", lambda each: event.listen(each, "begin", on_begin))
    elif hook == "pool":
        event.listen(engine, "checkout", lambda driver, *_: driver.execute(setting))

    path = '"$user", public' if hook == "none" else "tenant"
    # The level of a transaction that the pool has begun cannot be changed safely.
    level = "serializable" if hook == "pool" else "read committed"
    assert fence.identity() == f"{path}, {level}"


@on(["django postgresql"])
def test_django_fence_reads_its_id_with_the_role_of_an_execute_wrapper(
    inventory: Inventory, request: pytest.FixtureRequest
) -> None:
    fence, connection = inventory.fence, connections[inventory.store.alias]
    fence_id, role = fence.identity(), "powerless_fence_user"
    inventory.sql(f"CREATE ROLE {role}")
    request.addfinalizer(partial(inventory.sql, f"DROP ROLE {role}"))
    connection.settings_dict["OPTIONS"]["assume_role"] = role
    connection.close()

    def with_role(execute: Callable[..., object], *arguments: object) -> object:
        if connection.in_atomic_block:
            connection.connection.execute("SET LOCAL ROLE NONE")
        return execute(*arguments)

    with connection.execute_wrapper(with_role):
        assert fence.identity() == fence.identity_if_writable() == fence_id
