"""Slow statements, a locked fence table, and a server that accepts connections but is silent.

`tests/connections` has the failovers themselves.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, make_url
from sqlalchemy.util import await_only
from trypact._database import failover, time_limits
from trypact._database.errors import is_read_only
from trypact.call import FenceRequest, Ok
from trypact.enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import PsycopgFence, SqlAlchemyFence

from tests.conformance.fence.proxy_thread import ProxyThread
from tests.conformance.fence.stock import MYSQL_FAMILY, Shop, open_store, server_of
from tests.servers.postgres import PostgresServer
from tests.support.databases import execute
from tests.support.waiting import last_for


@pytest.fixture(autouse=True)
def early_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "SLOW_S", 0.1)


@pytest.fixture
def proxy(request: pytest.FixtureRequest, name: str) -> Iterator[ProxyThread]:
    proxy = ProxyThread(request.getfixturevalue(f"{server_of(name)}_server").port)
    yield proxy
    proxy.close()


@pytest.fixture
def shop(
    request: pytest.FixtureRequest, name: str, proxy: ProxyThread, tmp_path: Path
) -> Iterator[Shop]:
    shop = Shop(open_store(name, request, tmp_path, proxy.proxy.url))
    yield shop
    shop.close()


def sleeping(statement: str) -> Any:
    def handler(handle: Any) -> bytes:
        execute(handle, statement)
        return b""

    return handler


@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_slow_statement_of_a_handler_outlasts_probes_and_the_connect_timeout(shop: Shop) -> None:
    shop.engine.dispose()

    handler = sleeping(f"DO SLEEP({failover.CONNECT_TIMEOUT_S + 0.2})")

    assert isinstance(shop.run("try", handler), Ok)


@pytest.mark.postgres
@pytest.mark.parametrize("name", ["postgresql"])
def test_slow_statement_of_a_handler_continues_when_new_connections_reach_a_standby(
    shop: Shop, proxy: ProxyThread, postgres_server: PostgresServer
) -> None:
    standby = PostgresServer(primary=postgres_server)

    def handler(handle: Any) -> bytes:
        proxy.proxy.target = standby.port
        return sleeping("SELECT pg_sleep(1.5)")(handle)

    try:
        assert isinstance(shop.run("try", handler), Ok)
    finally:
        standby.remove()


SERVERS = [
    *("postgresql", "asyncpg", "psycopg, async", "psycopg", "psycopg pool", "django postgresql"),
    *MYSQL_FAMILY,
]


@pytest.mark.parametrize("name", SERVERS)
def test_fence_leaves_a_silent_connection_at_the_deadline(
    shop: Shop, proxy: ProxyThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    def handler(handle: Any) -> bytes:
        result = shop.move_try(handle)
        proxy.proxy.forwards_close = False
        proxy.proxy.abandon_connections()
        return result

    with monkeypatch.context() as patch:
        patch.setattr(time_limits, "DEADLINE_MIN_MS", 400)
        with pytest.raises(FenceUnavailable, match=r"deadline of 0\.4 s.*call_timeout"):
            shop.run("try", handler)

    # It needs the locks of the abandoned session.
    assert isinstance(shop.run("try"), Ok)
    proxy.close_connections()
    assert shop.stock == (8, 2, 0)


@pytest.mark.soak
@pytest.mark.parametrize("name", SERVERS)
def test_call_timeout_extends_the_deadline(
    shop: Shop, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "DEADLINE_MIN_MS", 400)
    is_mysql = name in MYSQL_FAMILY

    def handler(handle: Any) -> bytes:
        if "async" in name:
            await_only(last_for(3))
        else:
            threading.Event().wait(3)
        return sleeping("DO SLEEP(3)" if is_mysql else "SELECT pg_sleep(3)")(handle)

    assert isinstance(shop.run("try", handler, timeout_ms=5_000), Ok)


@pytest.mark.parametrize("name", ["postgresql", "asyncpg", "psycopg pool", "django postgresql"])
def test_fence_stops_waiting_for_a_lock_on_its_whole_table(
    shop: Shop, postgres_address: str
) -> None:
    with psycopg.connect(postgres_address) as migration:
        migration.execute("LOCK TABLE trypact_fence")
        with pytest.raises(FenceUnavailable, match="canceling statement"):
            shop.run("try", timeout_ms=5_000)

    assert isinstance(shop.run("try"), Ok)


@pytest.mark.parametrize("name", MYSQL_FAMILY)
def test_fence_stops_waiting_for_a_metadata_lock_on_its_table(shop: Shop) -> None:
    with shop.store.observer.connect() as migration:
        migration.exec_driver_sql("LOCK TABLES trypact_fence WRITE")
        with pytest.raises(FenceUnavailable, match="interrupted"):
            shop.run("try")
        migration.exec_driver_sql("UNLOCK TABLES")

    assert isinstance(shop.run("try"), Ok)


@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_handler_keeps_waiting_for_a_metadata_lock_on_a_table_of_the_user(shop: Shop) -> None:
    with shop.engine.connect() as migration:
        migration.exec_driver_sql("LOCK TABLES stock WRITE")
        tried = shop.start("try")
        migration.exec_driver_sql("DO SLEEP(1.5)")
        migration.exec_driver_sql("UNLOCK TABLES")

    assert isinstance(tried.result(), Ok)


@pytest.mark.parametrize("name", ["postgresql", "mariadb", "mariadb+asyncmy"])
def test_fence_stops_connecting_when_the_server_is_silent(
    shop: Shop, proxy: ProxyThread, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "asyncmy" not in name:
        shop.engine.dispose()
    proxy.proxy.is_silent = True
    with monkeypatch.context() as patch:
        patch.setattr("trypact._database.engine_connections.CONNECT_TIMEOUT_S", 1)
        with pytest.raises(FenceUnavailable, match=r"timeout|timed out|within 1 s"):
            shop.run("try")
    proxy.proxy.is_silent = False

    assert isinstance(shop.run("try"), Ok)


def test_engine_keeps_its_settings_for_connections_that_the_user_opens(postgres_url: str) -> None:
    engine = create_engine(make_url(postgres_url).set(drivername="postgresql+psycopg"))
    SqlAlchemyFence(engine)

    with engine.connect() as connection:
        options = connection.connection.driver_connection.info.get_parameters()
    engine.dispose()

    assert "connect_timeout" not in options


TRY = FenceRequest("x", "b", "bank.pay", Kind.TCC, Operation.TRY)


def outlast_probes(connection: Any, try_result: bytes) -> bytes:
    connection.execute("SELECT pg_sleep(1.5)")
    return b""


def test_probe_does_not_use_the_connection_of_the_running_handler(postgres_address: str) -> None:
    def handler(connection: Any, try_result: bytes) -> bytes:
        connection.execute("INSERT INTO payments VALUES (1)")
        for _ in range(15):
            connection.execute("SELECT pg_sleep(0.1)")
        return b""

    with psycopg.connect(postgres_address, autocommit=True) as only:
        only.execute("CREATE TABLE payments (id int)")
        fence = PsycopgFence(lambda: nullcontext(only))
        fence.create_tables()

        assert fence.run(TRY, handler) == Ok()
        assert only.execute("SELECT id FROM payments").fetchall() == [(1,)]


def test_probe_does_not_close_a_pooled_connection_that_only_the_user_has_taken(
    postgres_address: str,
) -> None:
    check = ConnectionPool.check_connection
    with ConnectionPool(postgres_address, min_size=1, max_size=3, check=check) as pool:
        fence = PsycopgFence(pool.connection)
        fence.create_tables()
        # The first is the one that the fence has used.
        with pool.connection() as first, pool.connection() as second:
            assert fence.run(TRY, outlast_probes) == Ok()

            assert [each.execute("SELECT 1").fetchone() for each in (first, second)] == [(1,)] * 2


def test_probe_does_not_close_a_connection_whose_identification_has_failed(
    postgres_address: str,
) -> None:
    with ConnectionPool(postgres_address, min_size=1, max_size=2) as pool:
        with pool.connection() as first:
            first.execute(
                "SET search_path = public, pg_catalog; CREATE FUNCTION pg_postmaster_start_time() "
                "RETURNS timestamptz LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END'"
            )
        fence = PsycopgFence(pool.connection)
        fence.create_tables()

        assert fence.run(TRY, outlast_probes) == Ok()
        assert not first.closed


def test_probe_does_not_cancel_a_wait_of_the_user_for_the_fence_table(postgres_url: str) -> None:
    engine = create_engine(make_url(postgres_url).set(drivername="postgresql+psycopg"))
    fence = SqlAlchemyFence(engine)
    fence.create_tables()

    def report() -> object:
        with engine.connect() as connection:
            return connection.exec_driver_sql("SELECT count(*) FROM trypact_fence").scalar()

    with ThreadPoolExecutor(1) as thread, psycopg.connect(postgres_url) as migration:
        migration.execute("LOCK TABLE trypact_fence")
        reported = thread.submit(report)
        for _ in range(2):
            with pytest.raises(FenceUnavailable, match="canceling statement"):
                fence.run(TRY, lambda connection, try_result: b"")
        migration.rollback()

        assert reported.result() == 0
    engine.dispose()


def test_number_in_an_exception_of_a_handler_is_no_sign_of_a_read_only_server() -> None:
    assert is_read_only(pymysql.OperationalError(1290, "running with --read-only"))
    assert not is_read_only(KeyError(1290))
