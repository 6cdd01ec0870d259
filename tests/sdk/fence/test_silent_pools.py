"""The idle connections of a pool go silent, while new connections work.

Each pool has the settings that the guides advise, so it tests a connection before trypact gets it.
The test opens the connections, so no local transaction has used them.
"""

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trypact
from django.db import connections
from grpc import aio
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from psycopg_pool import ConnectionPool
from pymongo import MongoClient
from sqlalchemy import URL, Engine, create_engine, event, make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn
from trypact import fence as fences
from trypact._call import IncomingCall, Ok
from trypact._database import deadline, time_limits
from trypact._drivers.sqlalchemy import engine_factories
from trypact._drivers.sqlalchemy.fence_pool import connect_in_fence_pool
from trypact._drivers.sqlalchemy.pool_checkout import PoolCheckout
from trypact._enums import Kind, Operation
from trypact._participant.grpc.server import SERVICE
from trypact.errors import FenceUnavailable
from trypact.fence._store import Work
from trypact.outbox import Outbox, Relay

from tests.sdk.fence.stock import server_of
from tests.support import cli
from tests.support.django_stock import add_database
from tests.support.http_participant import deployed, serving
from tests.support.servers.mongodb import ReplicaSet
from tests.support.servers.proxy_thread import ProxyThread
from tests.support.waiting import SECONDS_MAX, until, wait_until

# A second wait for a silent connection would last for the usual deadline of 60 s.
pytestmark = [pytest.mark.long, pytest.mark.timeout(SECONDS_MAX + 20, func_only=True)]

POOL_SIZE = 3
ADVISED_POOL = {"min_size": POOL_SIZE, "timeout": 3, "reconnect_timeout": 3}
DRIVERS = {
    "postgresql": "postgresql+psycopg",
    "psycopg, async": "postgresql+psycopg",
    "asyncpg": "postgresql+asyncpg",
    "mariadb": "mysql+pymysql",
    "mariadb+asyncmy": "mysql+asyncmy",
}


class Database:
    """A database with a fence's table, behind a proxy."""

    def __init__(self, url: URL, proxy: ProxyThread, log: pytest.LogCaptureFixture) -> None:
        self.proxy = proxy.proxy
        self.url = url.set(port=self.proxy.port)
        self.close_connections = proxy.close_connections
        self._log = log

    def fails_at_the_deadline(self, work: Callable[[], object]) -> None:
        """Run work with a short deadline, at which it must fail and replace the connections."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time_limits, "DEADLINE_MIN_MS", 200)
            patch.setattr(deadline, "_CHECK_INTERVAL_S", 0.05)
            # On a busy machine, the deadline can pass before the work has used a connection.
            while "connections are replaced" not in self._log.text:
                with pytest.raises(FenceUnavailable, match=r"deadline of 0\.2 s"):
                    work()

    def check_recovery(self, work: Callable[[], object]) -> None:
        """Make all connections silent. Only the first use of the pool may wait for them."""
        self.proxy.abandon_connections()
        self.fails_at_the_deadline(work)
        for _ in range(POOL_SIZE):
            work()


@pytest.fixture
def database(
    request: pytest.FixtureRequest, name: str, caplog: pytest.LogCaptureFixture
) -> Iterator[Database]:
    server = server_of(name)
    driver = DRIVERS["postgresql" if server == "postgres" else "mariadb"]
    url = make_url(request.getfixturevalue(f"{server}_url")).set(drivername=driver)
    engine = create_engine(url)
    fences.SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        Outbox().create_tables(connection)
    engine.dispose()
    with closing(ProxyThread(url.port or 0)) as proxy:
        yield Database(url, proxy, caplog)


def run_try(fence: Any, handler: Callable[[], object] = bool) -> None:
    def run(*_: object) -> list[Any]:
        handler()
        return [Ok()]

    call = IncomingCall(trypact.new_xid(), "pay", "bank.pay", Kind.TCC, Operation.TRY)
    assert isinstance(fence.apply_once([call], Work(run))[0], Ok)


@contextmanager
def filled(engine: Engine) -> Iterator[None]:
    """Fill the pools of the application and of the fence."""
    # A later listener would make the fence replace its connections.
    PoolCheckout(engine)
    with ExitStack() as stack:
        for _ in range(POOL_SIZE):
            stack.enter_context(engine.connect())
            stack.enter_context(connect_in_fence_pool(engine))
    try:
        yield
    finally:
        engine.dispose()


@pytest.mark.parametrize("source", ["engine", "sessionmaker"])
@pytest.mark.parametrize("name", ["postgresql", "mariadb"])
def test_pre_ping_ends_at_the_deadline(database: Database, source: str) -> None:
    engine = create_engine(database.url, pool_pre_ping=True)
    with filled(engine):
        fence = fences.SqlAlchemyFence(engine if source == "engine" else sessionmaker(engine))
        database.check_recovery(partial(run_try, fence))
        # The ping of a silent connection would never end here.
        engine.connect().close()


@pytest.mark.soak
@pytest.mark.parametrize("source", ["engine", "sessionmaker", "relay"])
@pytest.mark.parametrize("name", ["psycopg, async", "asyncpg", "mariadb+asyncmy"])
async def test_async_pre_ping_ends_at_the_deadline(
    database: Database, name: str, source: str
) -> None:
    engine = create_async_engine(database.url.set(drivername=DRIVERS[name]), pool_pre_ping=True)
    publisher: Any = None

    def check() -> None:
        with filled(engine.sync_engine):
            if source == "relay":
                relay = Relay(engine, Outbox(), publisher)
                database.check_recovery(lambda: await_only(relay.publish_batch()))
            else:
                given = engine if source == "engine" else async_sessionmaker(engine)
                database.check_recovery(partial(run_try, fences.AsyncSqlAlchemyFence(given)))
            # In `dispose`, asyncpg would wait for the silent connections of the unused pool.
            database.close_connections()

    await greenlet_spawn(check)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["postgresql"])
def test_ping_of_postgresql_engine_ends_at_the_deadline(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_factories, "TESTED_AFTER_S", 0.0)
    engine = fences.postgresql_engine(database.url)
    with filled(engine):
        database.check_recovery(partial(run_try, fences.SqlAlchemyFence(engine)))


@pytest.mark.soak
@pytest.mark.parametrize("listened", ["connect", "reset"])
@pytest.mark.parametrize("name", ["postgresql", "mariadb"])
def test_listener_of_the_pool_ends_at_the_deadline(database: Database, listened: str) -> None:
    engine = create_engine(database.url, pool_pre_ping=True)
    fence = fences.SqlAlchemyFence(engine)

    def query(connection: Any, *_: object) -> None:
        database.proxy.abandon_connections()
        connection.cursor().execute("SELECT 1")

    event.listen(engine, listened, query, once=True)
    if listened == "connect":
        database.fails_at_the_deadline(partial(run_try, fence))
    else:
        # The commit precedes the reset, so the call succeeds.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time_limits, "DEADLINE_MIN_MS", 1_000)
            with suppress(FenceUnavailable):
                run_try(fence)

    run_try(fence)
    engine.dispose()


@pytest.mark.soak
@pytest.mark.parametrize("has_drain", [True, False], ids=["current", "psycopg_pool 3.2"])
@pytest.mark.parametrize("name", ["psycopg pool"])
def test_check_of_a_psycopg_pool_ends_at_the_deadline(
    database: Database, has_drain: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = database.url.set(drivername="postgresql").render_as_string(hide_password=False)
    check, options = ConnectionPool.check_connection, {**ADVISED_POOL, "timeout": SECONDS_MAX}
    with ConnectionPool(url, check=check, kwargs={"connect_timeout": 3}, **options) as pool:
        pool.wait()
        work = partial(run_try, fences.PsycopgFence(lambda: pool.connection()))
        if not has_drain:
            monkeypatch.delattr(ConnectionPool, "drain")
            for _ in range(POOL_SIZE):
                work()
        database.check_recovery(work)


@contextmanager
def django_connection(url: URL, **options: object) -> Iterator[Any]:
    alias = add_database(url)
    settings = connections.databases[alias]
    settings.update(CONN_HEALTH_CHECKS=True, CONN_MAX_AGE=0 if "pool" in options else None)
    settings["OPTIONS"].update(connect_timeout=3, **options)
    try:
        yield connections[alias]
    finally:
        connections[alias].close()
        if "pool" in options:
            connections[alias].close_pool()
        del connections.databases[alias]


@pytest.mark.soak
@pytest.mark.parametrize("name", ["django postgresql"])
def test_health_check_of_a_django_pool_ends_at_the_deadline(database: Database) -> None:
    options = {**ADVISED_POOL, "timeout": SECONDS_MAX}
    with django_connection(database.url, pool=options) as connection:
        connection.pool.open(wait=True)
        database.check_recovery(partial(run_try, fences.DjangoFence(connection.alias)))


@pytest.mark.soak
@pytest.mark.parametrize("has_failed", [False, True], ids=["idle", "after an error"])
@pytest.mark.parametrize("name", ["django postgresql", "django mariadb"])
def test_health_check_of_django_ends_at_the_deadline(database: Database, has_failed: bool) -> None:
    with django_connection(database.url) as connection:
        work = partial(run_try, fences.DjangoFence(connection.alias))
        work()
        connection.errors_occurred = has_failed
        database.check_recovery(work)


@pytest.mark.soak
@pytest.mark.parametrize("name", ["django mariadb"])
def test_wait_of_django_for_the_greeting_ends_at_the_deadline(database: Database) -> None:
    with django_connection(database.url) as connection:
        work = partial(run_try, fences.DjangoFence(connection.alias))
        database.proxy.is_silent = True
        database.fails_at_the_deadline(work)
        database.proxy.is_silent = False
        work()


@pytest.mark.parametrize("name", ["postgresql"])
def test_deadline_leaves_the_callers_connection_open_while_the_pool_is_empty(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_limits, "DEADLINE_MIN_MS", 1)
    monkeypatch.setattr(deadline, "_CHECK_INTERVAL_S", 0.05)
    engine = create_engine(database.url, pool_size=1, max_overflow=0, pool_timeout=0.3)
    fence = fences.SqlAlchemyFence(engine)

    def view(driver: Any) -> None:
        with pytest.raises(FenceUnavailable):
            run_try(fence)
        driver.execute("SELECT 1")

    with connect_in_fence_pool(engine) as connection:
        view(connection.connection.driver_connection)
    engine.dispose()


def test_socket_timeout_of_mongodb_ends_the_wait(mongodb_server: ReplicaSet) -> None:
    port = int(mongodb_server.hosts.rpartition(":")[2])
    with closing(ProxyThread(port)) as proxy:
        url = f"mongodb://127.0.0.1:{proxy.proxy.port}/silent?directConnection=true"
        with MongoClient[Any](url, socketTimeoutMS=2_000) as client:
            fence = fences.MongoFence(client.get_default_database())

            def succeeds(handler: Callable[[], object] = bool) -> bool:
                with suppress(FenceUnavailable):
                    run_try(fence, handler)
                    return True
                return False

            wait_until(succeeds)
            # The driver retries a commit once, on another connection.
            succeeds(proxy.proxy.abandon_connections)
            wait_until(succeeds)
            proxy.close_connections()


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.parametrize("front", ["grpc", "http"])
@pytest.mark.parametrize("name", ["postgresql"])
async def test_ping_fails_while_all_workers_wait_for_silent_connections(
    database: Database, front: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    engine = create_engine(database.url, pool_pre_ping=True)
    bank = trypact.Participant("bank", fence=fences.SqlAlchemyFence(engine), workers=2)
    both_workers = threading.Barrier(2, action=database.proxy.abandon_connections)

    @bank.saga("pay", compensation=False, call_timeout=1)
    def pay(call: trypact.Call[Any], connection: object) -> None:
        with suppress(threading.BrokenBarrierError):
            both_workers.wait()

    async def ping() -> str:
        ran = await cli.run("participant", "ping", "bank", "-o", "json", server=site.server.address)
        return str(json.loads(ran.out)[0]["status"])

    async with deployed(tmp_path, heartbeat_timeout_ms="60s") as site, serving(site, bank, front):
        assert await ping() == "SERVING"
        order = partial(site.client.execute, "order", [trypact.saga("bank.pay")])
        orders = asyncio.gather(order(), order())
        try:
            await until(lambda: bank.runner.is_blocked(""))
            # It would get a new connection, which works.
            assert await ping() != "SERVING"
            assert "all 2 workers are still running calls that have timed out" in caplog.text
        finally:
            both_workers.abort()
            database.close_connections()
        await orders
        assert await ping() == "SERVING"
    engine.dispose()


@pytest.mark.soak
@pytest.mark.parametrize("name", ["postgresql"])
async def test_health_of_the_service_is_not_serving_while_the_database_is_silent(
    database: Database,
) -> None:
    engine = create_engine(database.url, pool_pre_ping=True)
    bank = trypact.Participant("bank", fence=fences.SqlAlchemyFence(engine))
    bank.saga("pay", compensation=False)(lambda call, connection: None)
    async with bank.serve() as server, aio.insecure_channel(server.endpoint) as channel:

        async def is_serving(service: str = SERVICE) -> bool:
            health = await HealthStub(channel).Check(HealthCheckRequest(service=service))
            return bool(health.status == HealthCheckResponse.SERVING)

        await until(is_serving)
        database.proxy.abandon_connections()

        assert not await is_serving()
        assert await is_serving("")
        database.close_connections()
        await until(is_serving)
    engine.dispose()
