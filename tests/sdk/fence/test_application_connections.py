"""Outside of trypact's local transactions, the application's connections are as they were."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from django.db import connections
from psycopg_pool import ConnectionPool
from sqlalchemy import URL, Connection, Engine, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn
from trypact import fence as fences
from trypact import new_xid
from trypact._call import IncomingCall, Ok
from trypact._drivers.sqlalchemy.fence_pool import connect_in_fence_pool
from trypact._enums import Kind, Operation
from trypact.errors import Refuse
from trypact.fence._sql.fence import SqlFence
from trypact.fence._store import Work
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import Delivered, Message, Outbox, Relay

from tests.sdk.fence.stock import server_of
from tests.support.django_stock import add_database
from tests.support.servers.redis import DEPLOYMENTS

pytestmark = pytest.mark.long

ENDINGS = (None, Refuse("no"), ZeroDivisionError(), asyncio.CancelledError())
DRIVERS = {
    "sqlite": "sqlite",
    "async sqlite": "sqlite+aiosqlite",
    "postgresql": "postgresql+psycopg",
    "psycopg, async": "postgresql+psycopg",
    "asyncpg": "postgresql+asyncpg",
    "mariadb": "mysql+pymysql",
    "mysql": "mysql+pymysql",
    "mariadb+asyncmy": "mysql+asyncmy",
}
# They include the session's id, so that a new connection cannot hide a change.
SETTINGS = {
    "sqlite": "SELECT * FROM pragma_synchronous, pragma_busy_timeout, pragma_journal_mode",
    # The settings of PL/pgSQL appear at its first use, as in `create_tables`.
    "postgresql": "SELECT pg_backend_pid(), name, setting FROM pg_settings WHERE name !~ '^plpg'",
    "mysql": "SHOW VARIABLES WHERE Variable_name RLIKE 'timeout|isolation|autocommit|thread_id'",
}
NOT_DURABLE = "PRAGMA synchronous = NORMAL"
OPTIONS = ("autocommit", "isolation_level", "prepare_threshold", "_read_timeout", "socket_timeout")


def url_of(name: str, request: pytest.FixtureRequest, folder: Path) -> URL:
    if "sqlite" in name:
        return make_url(f"sqlite:///{folder}/shop.db")
    return make_url(request.getfixturevalue(f"{server_of(name)}_url"))


def attributes(*objects: Any) -> list[Any]:
    """Return the options of objects, and the functions among their own attributes."""
    return [
        {name: getattr(each, name, None) for name in OPTIONS}
        | {
            name: value
            for name, value in getattr(each, "__dict__", {}).items()
            if isinstance(value, partial | type) or hasattr(value, "__code__")
        }
        for each in objects
    ]


def settings(connection: Any, dialect: str) -> list[Any]:
    cursor = connection.cursor()
    cursor.execute(SETTINGS[dialect])
    return list(map(tuple, cursor.fetchall()))


def end_with(ending: BaseException | None, *_: Any) -> bytes:
    if ending:
        raise ending
    return b""


async def end_async_with(ending: BaseException | None, *_: Any) -> bytes:
    return end_with(ending)


def check_fence(create: Callable[[], Any], state: Callable[[], object]) -> None:
    before = state()
    fence = create()
    SqlFence.create_tables(fence) if fence.is_async else fence.create_tables()
    for ending in ENDINGS:
        call = IncomingCall(new_xid(), "b", "bank.pay", Kind.TCC, Operation.TRY, timeout_ms=5_000)
        with suppress(ZeroDivisionError, asyncio.CancelledError):
            fence.apply_once([call], Work(lambda *_, ending=ending: [Ok(end_with(ending))]))
        assert state() == before, ending


async def publish(messages: Sequence[Message]) -> list[Delivered]:
    return [Delivered()] * len(messages)


@pytest.mark.parametrize("name", DRIVERS)
async def test_fence_outbox_and_inbox_leave_an_engine_unchanged(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    is_async, url = "async" in name, url_of(name, request, tmp_path).set(drivername=DRIVERS[name])
    create: Any = create_async_engine if is_async else create_engine
    given = create(url, pool_size=1, max_overflow=0, pool_pre_ping=True)
    engine = given.sync_engine if is_async else given

    def state(connect: Callable[[Engine], Connection] = Engine.connect) -> object:
        with connect(engine) as connection:
            pooled = connection.connection
            found = settings(pooled, engine.dialect.name)
            return found, attributes(engine, engine.dialect, engine.pool, pooled.driver_connection)

    def check() -> None:
        if "sqlite" in name:
            event.listen(engine, "connect", lambda new, _: new.cursor().execute(NOT_DURABLE))
        # This wraps `dispose` of the engine's pool.
        connect_in_fence_pool(engine).close()
        before, outbox, inbox = state(), Outbox(), Inbox("shop")
        fence = fences.AsyncSqlAlchemyFence if is_async else fences.SqlAlchemyFence
        check_fence(partial(fence, given), state)
        # Behind a pooler, the fence's sessions are those of the application too.
        connect_in_fence_pool(engine).invalidate()
        check_fence(partial(fence, given), partial(state, connect_in_fence_pool))

        with engine.begin() as connection:
            outbox.create_tables(connection)
            inbox.create_tables(connection)
            outbox.add(connection, Message("order.paid"))
        assert await_only(Relay(given, outbox, SimpleNamespace(publish=publish)).drain()) == 1
        assert state() == before

        for ending in ENDINGS[: None if is_async else -1]:
            handler = partial(end_async_with if is_async else end_with, ending)
            ack = partial(end_async_with, None)
            delivery = Delivery(Message("paid"), redelivered=False, on_ack=ack)
            assert await_only(Consumer(given, inbox, handler).handle(delivery)) is (ending is None)
            assert state() == before, ending

    try:
        await greenlet_spawn(check)
    finally:
        await greenlet_spawn(engine.dispose)


@pytest.mark.parametrize("autocommit", [False, True])
def test_fence_leaves_a_pool_of_psycopg_unchanged(postgres_url: str, autocommit: bool) -> None:
    options, check = {"autocommit": autocommit}, ConnectionPool.check_connection

    def state() -> object:
        with pool.connection() as connection:
            return settings(connection, "postgresql"), attributes(pool, connection)

    with ConnectionPool(postgres_url, min_size=1, kwargs=options, check=check) as pool:
        check_fence(lambda: fences.PsycopgFence(pool.connection), state)


@pytest.mark.parametrize("name", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_fence_leaves_a_connection_of_django_unchanged(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    alias = add_database(url_of(name, request, tmp_path))
    connections.databases[alias]["CONN_MAX_AGE"] = None
    connection = connections[alias]

    def state() -> object:
        found = settings(connection, connection.vendor)
        return found, attributes(connection, connection.connection), [*connection.execute_wrappers]

    try:
        check_fence(lambda: fences.DjangoFence(alias), state)
    finally:
        connection.close()
        del connections.databases[alias]


@pytest.mark.parametrize("name", ["redis"])
def test_fence_leaves_a_client_of_redis_unchanged(
    name: str, request: pytest.FixtureRequest
) -> None:
    def state() -> object:
        pool, session = client.connection_pool, client.client_info()
        with client.client() as dedicated:
            connection = dedicated.connection
        found = [session[each] for each in ("id", "name", "db", "flags", "multi")]
        return found, attributes(client, pool, connection)

    with redis.Redis.from_url(request.getfixturevalue(DEPLOYMENTS[name]).fence_url) as client:
        check_fence(lambda: fences.RedisFence(client), state)
        client.flushdb()
