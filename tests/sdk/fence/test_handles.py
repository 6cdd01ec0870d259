"""Each public way from a handler's argument to a connection or a transaction, and its effect.

Each way writes once, and commits as code would that does not run in a handler.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from enum import Enum, auto
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import psycopg
import pytest
import redis
from django.db import connections, transaction
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncSession,
    async_sessionmaker,
    create_async_engine,
)
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn
from trypact._call import Ok, Refused
from trypact._participant.handlers.sessions import blocking_handler
from trypact.errors import Refuse
from trypact.fence import (
    AsyncSqlAlchemyFence,
    SqlAlchemyFence,
    after_transaction,
    allow_other_connections,
)

from tests.sdk.fence.stock import ASYNC, DJANGO, MONGODB, MYSQL_FAMILY, PSYCOPG, Shop, open_store
from tests.support.databases import REDIS_STOCK, update
from tests.support.mongodb_stock import finish
from tests.support.servers.redis import DEPLOYMENTS

pytestmark = pytest.mark.long

SELL = update(sold=1)
ONE_MORE = {"_id": "a"}, {"$inc": {"sold": 1}}


class Effect(Enum):
    # The write is committed or rolled back with the fence's row.
    JOINS = auto()
    # The write survives a refusal. docs/how-to/fences.md must list each such way.
    ESCAPES = auto()


class Fails(NamedTuple):
    """The call fails, and neither the write nor the fence's row is committed."""

    # A pattern for the start of "class: message".
    error: str


JOINS, ESCAPES = Effect
COMMIT = Fails("ParticipantError: .* must not commit")
ENDED = Fails("ParticipantError: .* ended its local transaction")
OTHER_CONNECTION = Fails("ParticipantError: .* writes on another connection")
HAS_BEGUN = Fails("InvalidRequestError: .* can't call begin")
ISOLATION = Fails("InvalidRequestError: .* isolation_level may not be altered")
NO_CONNECT = Fails("AttributeError: .* no attribute 'connect'")
IN_ATOMIC = Fails("TransactionManagementError: This is forbidden when an 'atomic' block is active")
EXECUTE = Fails(r"ParticipantError: execute\(\) would end the local transaction")
SECOND_PIPELINE = Fails("ParticipantError: HINCRBY in a second pipeline")
ENDS_SESSION = Fails("ParticipantError: .* tried to end its local transaction or to start one")
OTHER_SESSION = Fails("ParticipantError: .* with another client or session")

type Way = Callable[[Any], object]
type Ways = dict[str, tuple[Effect | Fails, Way]]


def sell(target: Any) -> Any:
    """Write through a connection or a session of SQLAlchemy, and return it."""
    finish(target.execute(text(SELL)))
    return target


def sell_with_cursor(connection: Any) -> Any:
    """Write through a connection of a driver or of Django, and return it."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(SELL)
    return connection


def commit(target: Any) -> None:
    finish(target.commit())


def within(block: Any, work: Way) -> None:
    """Call a function with the value of a sync or an async context manager."""
    if not hasattr(block, "__aenter__"):
        with block as value:
            work(value)
        return
    value = await_only(block.__aenter__())
    try:
        work(value)
    except Exception as error:
        await_only(block.__aexit__(type(error), error, error.__traceback__))
        raise
    await_only(block.__aexit__(None, None, None))


def sell_and_commit(block: Any) -> None:
    within(block, lambda target: commit(sell(target)))


def sell_on_raw(connection: Any) -> None:
    within(closing(connection), lambda own: commit(sell_with_cursor(own)))


def session_on(bind: Any, **options: Any) -> Any:
    return (AsyncSession if hasattr(bind, "sync_engine") else Session)(bind, **options)


def second_engine(connection: Any) -> Any:
    create = create_async_engine if isinstance(connection, AsyncConnection) else create_engine
    return create(connection.engine.url, poolclass=NullPool)


def sync(connection: Any) -> Any:
    return connection.sync_connection if isinstance(connection, AsyncConnection) else connection


def pooled(connection: Any) -> Any:
    return sync(connection).connection


def raw(connection: Any) -> Any:
    """Return the driver's connection below a connection of SQLAlchemy or of Django."""
    below = pooled(connection)
    return getattr(below, "driver_connection", below)


def sell_on_pooled(connection: Any) -> None:
    sell_with_cursor(pooled(connection))


CONNECTION: Ways = {
    "execute": (JOINS, sell),
    "execution_options": (JOINS, lambda c: sell(finish(c.execution_options(logging_token="a")))),
    "begin_nested": (JOINS, lambda c: within(c.begin_nested(), lambda _: sell(c))),
    "Session(connection)": (JOINS, lambda c: sell_and_commit(session_on(c))),
    "Session(connection).begin": (
        JOINS,
        lambda c: within((session := session_on(c)).begin(), lambda _: sell(session)),
    ),
    "connection.cursor": (JOINS, sell_on_pooled),
    "commit": (COMMIT, lambda c: commit(sell(c))),
    "begin": (HAS_BEGUN, lambda c: within(c.begin(), lambda _: sell(c))),
    "begin_twophase": (
        Fails("InvalidRequestError: Cannot start a two phase"),
        lambda c: within(sync(c).begin_twophase(), lambda _: sell(c)),
    ),
    "get_transaction.commit": (COMMIT, lambda c: commit(sync(sell(c)).get_transaction())),
    "rollback": (
        Fails(f"{ENDED.error}|{COMMIT.error}"),
        lambda c: (finish(c.rollback()), commit(sell(c))),
    ),
    "close": (ENDED, lambda c: finish(sell(c).close())),
    "AUTOCOMMIT": (
        ISOLATION,
        lambda c: sell(finish(c.execution_options(isolation_level="AUTOCOMMIT"))),
    ),
    "Session(connection, control_fully)": (
        COMMIT,
        lambda c: sell_and_commit(session_on(c, join_transaction_mode="control_fully")),
    ),
    "connection.commit": (COMMIT, lambda c: commit(pooled(sell(c)))),
    "driver_connection.commit": (COMMIT, lambda c: commit(raw(sell(c)))),
    "dbapi_connection.commit": (COMMIT, lambda c: commit(pooled(sell(c)).dbapi_connection)),
    "engine.begin": (OTHER_CONNECTION, lambda c: within(c.engine.begin(), sell)),
    "engine.connect": (OTHER_CONNECTION, lambda c: sell_and_commit(c.engine.connect())),
    "engine with AUTOCOMMIT": (
        OTHER_CONNECTION,
        lambda c: within(c.engine.execution_options(isolation_level="AUTOCOMMIT").connect(), sell),
    ),
    "Session(engine)": (OTHER_CONNECTION, lambda c: sell_and_commit(session_on(c.engine))),
    "create_engine(engine.url)": (
        OTHER_CONNECTION,
        lambda c: within(second_engine(c).begin(), sell),
    ),
    "engine.raw_connection": (ESCAPES, lambda c: sell_on_raw(sync(c).engine.raw_connection())),
    "engine.pool.connect": (ESCAPES, lambda c: sell_on_raw(c.engine.pool.connect())),
}

# The following ways add to those of a connection, or replace them, for some drivers.
MYSQL_DRIVER: Ways = {
    "driver_connection.begin": (
        Fails("ParticipantError: .* must not call begin"),
        lambda c: (finish(raw(c).begin()), sell_on_pooled(c), commit(raw(c))),
    ),
    "driver_connection.autocommit(True)": (
        Fails("ParticipantError: .* must not turn autocommit on"),
        lambda c: (finish(raw(c).autocommit(True)), sell_on_pooled(c)),
    ),
    "driver_connection.autocommit(False)": (
        JOINS,
        lambda c: (finish(raw(c).autocommit(False)), sell_on_pooled(c)),
    ),
}
PSYCOPG_DRIVER: Ways = {
    "driver_connection.transaction": (
        JOINS,
        lambda c: within(raw(c).transaction(), lambda _: sell(c)),
    ),
    "driver_connection.rollback, transaction": (
        ENDED,
        lambda c: (finish(raw(c).rollback()), within(raw(c).transaction(), lambda _: sell(c))),
    ),
}
ASYNCPG_DRIVER: Ways = {
    "driver_connection.commit": (
        Fails("AttributeError: .* no attribute 'commit'"),
        lambda c: commit(raw(sell(c))),
    ),
    # SQLAlchemy's adapter has slots, so its method cannot be replaced, and PostgreSQL rejects it.
    "dbapi_connection.commit": (
        Fails("ProgrammingError: .* must not commit"),
        lambda c: commit(pooled(sell(c)).dbapi_connection),
    ),
}


def connection_of(session: Any) -> Any:
    return finish(session.connection())


SESSION: Ways = {
    "execute": (JOINS, sell),
    "commit": (JOINS, lambda s: commit(sell(s))),
    "begin": (JOINS, lambda s: within(s.begin(), lambda _: sell(s))),
    "begin_nested": (JOINS, lambda s: within(s.begin_nested(), lambda _: sell(s))),
    "get_transaction.commit": (
        JOINS,
        lambda s: commit(getattr(sell(s), "sync_session", s).get_transaction()),
    ),
    "with session": (JOINS, sell_and_commit),
    "connection": (JOINS, lambda s: sell(connection_of(s))),
    "connection.connection.cursor": (JOINS, lambda s: sell_with_cursor(pooled(connection_of(s)))),
    "Session(connection)": (JOINS, lambda s: sell_and_commit(session_on(connection_of(s)))),
    "get_bind": (JOINS, lambda s: sell(s.get_bind())),
    "Session(get_bind)": (JOINS, lambda s: sell_and_commit(Session(s.get_bind()))),
    "connection with AUTOCOMMIT": (
        ISOLATION,
        lambda s: sell(finish(s.connection(execution_options={"isolation_level": "AUTOCOMMIT"}))),
    ),
    "connection.commit": (COMMIT, lambda s: commit(sell(connection_of(s)))),
    "connection.connection.commit": (COMMIT, lambda s: commit(pooled(sell(connection_of(s))))),
    "connection.engine.begin": (
        OTHER_CONNECTION,
        lambda s: within(connection_of(s).engine.begin(), sell),
    ),
    "get_bind.connect": (NO_CONNECT, lambda s: sell_and_commit(s.get_bind().connect())),
    "get_bind.begin": (HAS_BEGUN, lambda s: within(s.get_bind().begin(), sell)),
    "get_bind.engine.begin": (
        OTHER_CONNECTION,
        lambda s: within(s.get_bind().engine.begin(), sell),
    ),
}
# Its `bind` is the connection if the fence has an engine, and the engine if it has a factory.
SESSION_OF_ENGINE: Ways = SESSION | {
    "Session(bind)": (JOINS, lambda s: sell_and_commit(session_on(s.bind))),
    "bind.connect": (NO_CONNECT, lambda s: sell_and_commit(s.bind.connect())),
    "bind.begin": (HAS_BEGUN, lambda s: within(s.bind.begin(), sell)),
}
SESSION_OF_FACTORY: Ways = SESSION | {
    "Session(bind)": (OTHER_CONNECTION, lambda s: sell_and_commit(session_on(s.bind))),
    "bind.connect": (OTHER_CONNECTION, lambda s: sell_and_commit(s.bind.connect())),
    "bind.begin": (OTHER_CONNECTION, lambda s: within(s.bind.begin(), sell)),
}

PSYCOPG_CONNECTION: Ways = {
    "execute": (JOINS, lambda c: c.execute(SELL)),
    "cursor": (JOINS, sell_with_cursor),
    "ClientCursor(connection)": (JOINS, lambda c: psycopg.ClientCursor(c).execute(SELL)),
    "transaction": (JOINS, lambda c: within(c.transaction(), lambda _: c.execute(SELL))),
    "pipeline": (JOINS, lambda c: within(c.pipeline(), lambda _: c.execute(SELL))),
    "pgconn": (JOINS, lambda c: c.pgconn.exec_(SELL.encode())),
    "commit": (COMMIT, lambda c: commit(sell_with_cursor(c))),
    "cursor.connection.commit": (COMMIT, lambda c: commit(c.execute(SELL).connection)),
    "with connection": (COMMIT, lambda c: within(c, sell_with_cursor)),
    "rollback": (ENDED, lambda c: (c.rollback(), commit(sell_with_cursor(c)))),
    "rollback, transaction": (
        ENDED,
        lambda c: (c.rollback(), within(c.transaction(), lambda _: c.execute(SELL))),
    ),
    "set_autocommit": (
        Fails("ProgrammingError: can't change 'autocommit' now"),
        lambda c: (c.set_autocommit(True), c.execute(SELL)),
    ),
    "tpc_begin": (
        Fails("ProgrammingError: can't start two-phase"),
        lambda c: (c.tpc_begin("a"), c.execute(SELL), c.tpc_commit()),
    ),
    "connect(info.dsn)": (ESCAPES, lambda c: sell_on_raw(psycopg.connect(c.info.dsn))),
}

DJANGO_CONNECTION: Ways = {
    "cursor": (JOINS, sell_with_cursor),
    "connections[alias]": (JOINS, lambda c: sell_with_cursor(connections[c.alias])),
    "atomic": (JOINS, lambda c: within(transaction.atomic(c.alias), lambda _: sell_with_cursor(c))),
    "savepoint": (
        JOINS,
        lambda c: (name := c.savepoint(), sell_with_cursor(c).savepoint_commit(name)),
    ),
    "connection.cursor": (JOINS, lambda c: sell_with_cursor(c.connection)),
    "durable atomic": (
        Fails("RuntimeError: A durable atomic block cannot be nested"),
        lambda c: within(transaction.atomic(c.alias, durable=True), lambda _: sell_with_cursor(c)),
    ),
    "commit": (IN_ATOMIC, lambda c: commit(sell_with_cursor(c))),
    "set_autocommit": (IN_ATOMIC, lambda c: sell_with_cursor(c).set_autocommit(True)),
    "close": (
        Fails("FenceUnavailable: .* is closed|TransactionManagementError: An error occurred"),
        lambda c: (c.close(), sell_with_cursor(c)),
    ),
    "connection.commit": (COMMIT, lambda c: commit(sell_with_cursor(c).connection)),
    "copy": (ESCAPES, lambda c: sell_on_raw(c.copy())),
    "get_new_connection": (
        ESCAPES,
        lambda c: sell_on_raw(c.get_new_connection(c.get_connection_params())),
    ),
}


def increment(client: Any) -> Any:
    client.hincrby(REDIS_STOCK, "sold", 1)
    return client


def queue(pipeline: Any) -> Any:
    pipeline.multi()
    return increment(pipeline)


def read_in_second_pipeline(pipeline: Any) -> None:
    assert pipeline.pipeline().hget(REDIS_STOCK, "frozen").execute() == [b"0"]
    queue(pipeline)


PIPELINE: Ways = {
    "multi": (JOINS, queue),
    "pipeline that reads": (JOINS, read_in_second_pipeline),
    "without multi": (Fails("ParticipantError: HINCRBY before multi"), increment),
    "execute": (EXECUTE, lambda p: queue(p).execute()),
    "with pipeline": (ENDED, lambda p: within(p, queue)),
    "reset": (EXECUTE, lambda p: (p.reset(), increment(p).execute())),
    "pipeline": (SECOND_PIPELINE, lambda p: increment(p.pipeline()).execute()),
    "pipeline without transaction": (
        SECOND_PIPELINE,
        lambda p: increment(p.pipeline(False)).execute(),
    ),
    "pipeline that watches": (
        SECOND_PIPELINE,
        lambda p: within(p.pipeline(), lambda own: (own.watch(REDIS_STOCK), increment(own))),
    ),
    "transaction": (
        Fails("TypeError: 'bool' object is not callable"),
        lambda p: p.transaction(queue, REDIS_STOCK),
    ),
    "client": (Fails("TypeError: .* argument 'connection_pool'"), lambda p: increment(p.client())),
    "pipeline of a pipeline": (
        SECOND_PIPELINE,
        lambda p: increment(p.pipeline().pipeline()).execute(),
    ),
    "pipeline in a callback": (
        ESCAPES,
        lambda p: after_transaction(lambda: increment(p.pipeline()).execute()),
    ),
    "pipeline that a callback executes": (
        ESCAPES,
        lambda p: after_transaction(increment(p.pipeline()).execute),
    ),
    "json.pipeline": (ESCAPES, lambda p: increment(p.json().pipeline()).execute()),
    "allowed pipeline": (
        ESCAPES,
        allow_other_connections()(lambda p: increment(p.pipeline()).execute()),
    ),
    "Redis(connection_pool)": (
        ESCAPES,
        lambda p: increment(redis.Redis(connection_pool=p.connection_pool)),
    ),
}


def update_one(owner: Any, **options: Any) -> None:
    finish(owner.client.stock.stock.update_one(*ONE_MORE, **options))


def run_command(owner: Any, **options: Any) -> None:
    updates = [dict(zip("qu", ONE_MORE, strict=True))]
    finish(owner.client.stock.command("update", "stock", updates=updates, **options))


def with_second_session(work: Callable[[Any], object]) -> Way:
    return lambda session: within(session.client.start_session(), work)


MONGODB_SESSION: Ways = {
    "session=": (JOINS, lambda s: update_one(s, session=s)),
    "client": (JOINS, update_one),
    "client, command": (JOINS, run_command),
    "commit_transaction": (ENDS_SESSION, lambda s: (update_one(s), finish(s.commit_transaction()))),
    "start_transaction": (ENDS_SESSION, lambda s: (finish(s.start_transaction()), update_one(s))),
    "with_transaction": (ENDS_SESSION, lambda s: finish(s.with_transaction(update_one))),
    "abort_transaction": (ENDS_SESSION, lambda s: (finish(s.abort_transaction()), update_one(s))),
    "with session": (ENDS_SESSION, lambda s: within(s, update_one)),
    "second session": (
        OTHER_SESSION,
        with_second_session(lambda own: update_one(own, session=own)),
    ),
    "second session, transaction": (
        OTHER_SESSION,
        with_second_session(
            lambda own: within(
                finish(own.start_transaction()), lambda _: update_one(own, session=own)
            )
        ),
    ),
    "second session, bind": (
        ESCAPES,
        with_second_session(lambda own: within(own.bind(), lambda _: update_one(own))),
    ),
    "second session, command": (
        ESCAPES,
        with_second_session(lambda own: run_command(own, session=own)),
    ),
}

SQLALCHEMY = ("postgresql", "mariadb", "mysql", *ASYNC[1:])
# The stores and the ways of each type of argument.
HANDLES = {
    "connection": (SQLALCHEMY, CONNECTION),
    "session of an engine": (SQLALCHEMY, SESSION_OF_ENGINE),
    "session of a factory": (SQLALCHEMY, SESSION_OF_FACTORY),
    "driver": (PSYCOPG, PSYCOPG_CONNECTION),
    "wrapper": (DJANGO[1:], DJANGO_CONNECTION),
    "pipeline": (tuple(DEPLOYMENTS), PIPELINE),
    "client session": (MONGODB, MONGODB_SESSION),
}


def ways_of(handle: str, store: str) -> Ways:
    """Return the ways of a type of argument, with those that depend on the store's driver."""
    _, ways = HANDLES[handle]
    if handle in ("connection", "wrapper") and store in MYSQL_FAMILY:
        return ways | MYSQL_DRIVER
    if handle == "connection":
        return ways | (ASYNCPG_DRIVER if store == "asyncpg" else PSYCOPG_DRIVER)
    return ways


@pytest.fixture
def shop(store: str, handle: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    opened: Any = open_store(store, request, tmp_path)
    shop = Shop(opened)
    if handle == "session of a factory" and store in ASYNC:
        shop.fence = AsyncSqlAlchemyFence(async_sessionmaker(opened.async_engine))
    elif handle == "session of a factory":
        shop.fence = SqlAlchemyFence(sessionmaker(opened.engine))
    yield shop
    shop.close()


def with_argument(handle: str, handler: Way, *, is_async: bool) -> Way:
    """Return a function of the fence's connection that passes this type of argument."""
    if HANDLES[handle][0] is not SQLALCHEMY:
        return handler

    async def run_async(argument: Any) -> object:
        return await greenlet_spawn(handler, argument)

    def run(argument: Any) -> object:
        return handler(argument)

    function = run_async if is_async else run
    if handle == "session of an engine":
        function.__annotations__["argument"] = AsyncSession if is_async else Session
    return blocking_handler("the handler", function, 0, is_async=is_async)


@pytest.mark.parametrize(
    ("handle", "store"),
    [(handle, store) for handle, (stores, _) in HANDLES.items() for store in stores],
)
def test_each_way_from_a_handle_has_its_documented_effect(
    shop: Shop, handle: str, store: str
) -> None:
    xids = map(str, count())

    def run(way: Way, *, refuses: bool) -> tuple[object, int, bool]:
        """Return a Try's answer or error, its committed writes, and whether it has a fence row."""

        def handler(argument: Any) -> bytes:
            way(argument)
            if refuses:
                raise Refuse("no")
            return b""

        xid, (*_, before) = next(xids), shop.stock
        try:
            answer: object = shop.run(
                "try", with_argument(handle, handler, is_async=store in ASYNC), xid=xid
            )
        except Exception as error:
            answer = f"{type(error).__name__}: {error}"
        stored = shop.store.keys()
        return answer, shop.stock[2] - before, (xid, "b") in stored

    def effect_of(way: Way, expected: Effect | Fails) -> object:
        results = run(way, refuses=False), run(way, refuses=True)
        match results:
            case (Ok(), 1, True), (Refused(), 0, _):
                return JOINS
            case (Ok(), 1, True), (Refused(), 1, _):
                return ESCAPES
            case (str(error), 0, False), ((str(), 0, False) | (Refused(), 0, _)):
                if isinstance(expected, Fails) and re.match(expected.error, error):
                    return expected
        return results

    ways = ways_of(handle, store)
    found = {name: effect_of(way, expected) for name, (expected, way) in ways.items()}
    assert {name: found[name] for name, (effect, _) in ways.items() if found[name] != effect} == {}
