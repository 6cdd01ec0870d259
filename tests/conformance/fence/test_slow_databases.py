"""Slow statements, a locked fence table, and a server that accepts connections but is silent.

`tests/connections` has the failovers themselves.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine, make_url
from trypact._database import failover
from trypact.call import Ok
from trypact.errors import FenceUnavailable
from trypact.fence import SqlAlchemyFence

from tests.conformance.fence.conftest import Shop, open_store
from tests.conformance.fence.databases import execute
from tests.conformance.fence.test_lost_commits import MARIADB, ProxyThread
from tests.servers.postgres import PostgresServer


@pytest.fixture(autouse=True)
def early_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "SLOW_S", 0.1)


@pytest.fixture
def proxy(request: pytest.FixtureRequest, name: str) -> Iterator[ProxyThread]:
    server = "mariadb_server" if name in MARIADB else "postgres_server"
    proxy = ProxyThread(request.getfixturevalue(server).port)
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


@pytest.mark.parametrize("name", ["mariadb"])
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


@pytest.mark.parametrize("name", ["postgresql", "asyncpg", "psycopg pool", "django postgresql"])
def test_fence_stops_waiting_for_a_lock_on_its_whole_table(
    shop: Shop, postgres_address: str
) -> None:
    with psycopg.connect(postgres_address) as migration:
        migration.execute("LOCK TABLE trypact_fence")
        with pytest.raises(FenceUnavailable, match="canceling statement"):
            shop.run("try", timeout_ms=5_000)

    assert isinstance(shop.run("try"), Ok)


@pytest.mark.parametrize("name", ["postgresql", "mariadb", "asyncmy"])
def test_fence_stops_connecting_when_the_server_is_silent(
    shop: Shop, proxy: ProxyThread, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name != "asyncmy":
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
