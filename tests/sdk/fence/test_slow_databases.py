"""Slow statements, a locked fence table, and a server that accepts connections but is silent.

`tests/system/connections` has the failovers themselves.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymysql
import pytest
from sqlalchemy import create_engine, make_url
from sqlalchemy.util import await_only
from trypact._call import Ok
from trypact._database import time_limits
from trypact._database.errors import is_read_only
from trypact._drivers.sqlalchemy import pool_checkout
from trypact.errors import FenceUnavailable
from trypact.fence import SqlAlchemyFence

from tests.sdk.fence.stock import MYSQL_FAMILY, Shop, open_store, server_of
from tests.support.databases import execute
from tests.support.servers.proxy_thread import ProxyThread
from tests.support.waiting import block_for, last_for

pytestmark = pytest.mark.long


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


@pytest.mark.soak
@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_slow_statement_of_a_handler_outlasts_the_connect_timeout(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_checkout, "CONNECT_TIMEOUT_S", 2)
    shop.engine.dispose()

    handler = sleeping("DO SLEEP(2.2)")

    assert isinstance(shop.run("try", handler), Ok)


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
            block_for(3)
        return sleeping("DO SLEEP(3)" if is_mysql else "SELECT pg_sleep(3)")(handle)

    assert isinstance(shop.run("try", handler, timeout_ms=5_000), Ok)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["postgresql", "asyncpg", "django postgresql", "mariadb", "mysql"])
def test_fence_waits_for_a_lock_on_its_whole_table_until_the_deadline(
    shop: Shop, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with shop.store.observer.connect() as migration, monkeypatch.context() as patch:
        migration.exec_driver_sql(f"LOCK TABLE trypact_fence{' WRITE' * (name in MYSQL_FAMILY)}")
        patch.setattr(time_limits, "DEADLINE_MIN_MS", 400)
        with pytest.raises(FenceUnavailable, match="a table is locked"):
            shop.run("try")
        migration.invalidate()

    assert isinstance(shop.run("try"), Ok)
    assert shop.stock == (8, 2, 0)


@pytest.mark.parametrize("name", ["postgresql", "mariadb", "mariadb+asyncmy"])
def test_fence_stops_connecting_when_the_server_is_silent(
    shop: Shop, proxy: ProxyThread, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "asyncmy" not in name:
        shop.engine.dispose()
    proxy.proxy.is_silent = True
    with monkeypatch.context() as patch:
        patch.setattr(pool_checkout, "CONNECT_TIMEOUT_S", 1)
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


def test_number_in_an_exception_of_a_handler_is_no_sign_of_a_read_only_server() -> None:
    assert is_read_only(pymysql.OperationalError(1290, "running with --read-only"))
    assert not is_read_only(KeyError(1290))
