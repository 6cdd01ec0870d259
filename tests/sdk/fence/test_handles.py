"""Each public way from a handler's argument to a connection or a transaction, and its effect.

Each way writes once, and commits as code would that does not run in a handler.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from enum import Enum, auto
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias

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
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence, allow_other_connections

from tests.sdk.fence.stock import ASYNC, DJANGO, MONGODB, PSYCOPG, Shop, open_store
from tests.support.databases import REDIS_STOCK, update
from tests.support.mongodb_stock import finish
from tests.support.servers.redis import DEPLOYMENTS

SELL = update(sold=1)
ONE_MORE = {"_id": "a"}, {"$inc": {"sold": 1}}


class Effect(Enum):
    # The write is committed or rolled back with the fence's row.
    JOINS = auto()
    # The call fails, and neither the write nor the fence's row is committed.
    FAILS = auto()
    # The write survives a refusal. docs/reference/pitfalls.md must list each such way.
    ESCAPES = auto()


JOINS, FAILS, ESCAPES = Effect
Way: TypeAlias = Callable[[Any], object]
Ways: TypeAlias = dict[str, tuple[Effect, Way]]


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
    within(closing(connection), lambda raw: commit(sell_with_cursor(raw)))


def session_on(bind: Any, **options: Any) -> Any:
    return (AsyncSession if hasattr(bind, "sync_engine") else Session)(bind, **options)


def second_engine(connection: Any) -> Any:
    create = create_async_engine if isinstance(connection, AsyncConnection) else create_engine
    return create(connection.engine.url, poolclass=NullPool)


def sync(connection: Any) -> Any:
    return connection.sync_connection if isinstance(connection, AsyncConnection) else connection


def pooled(connection: Any) -> Any:
    return sync(connection).connection


CONNECTION: Ways = {
    "execute": (JOINS, sell),
    "execution_options": (JOINS, lambda c: sell(finish(c.execution_options(logging_token="a")))),
    "begin_nested": (JOINS, lambda c: within(c.begin_nested(), lambda _: sell(c))),
    "Session(connection)": (JOINS, lambda c: sell_and_commit(session_on(c))),
    "Session(connection).begin": (
        JOINS,
        lambda c: within((session := session_on(c)).begin(), lambda _: sell(session)),
    ),
    "connection.cursor": (JOINS, lambda c: sell_with_cursor(pooled(c))),
    "commit": (FAILS, lambda c: commit(sell(c))),
    "begin": (FAILS, lambda c: within(c.begin(), lambda _: sell(c))),
    "begin_twophase": (FAILS, lambda c: within(sync(c).begin_twophase(), lambda _: sell(c))),
    "get_transaction.commit": (FAILS, lambda c: commit(sync(sell(c)).get_transaction())),
    "rollback": (FAILS, lambda c: (finish(c.rollback()), commit(sell(c)))),
    "close": (FAILS, lambda c: finish(sell(c).close())),
    "AUTOCOMMIT": (
        FAILS,
        lambda c: sell(finish(c.execution_options(isolation_level="AUTOCOMMIT"))),
    ),
    "Session(connection, control_fully)": (
        FAILS,
        lambda c: sell_and_commit(session_on(c, join_transaction_mode="control_fully")),
    ),
    "connection.commit": (FAILS, lambda c: commit(pooled(sell(c)))),
    "driver_connection.commit": (FAILS, lambda c: commit(pooled(sell(c)).driver_connection)),
    "engine.begin": (FAILS, lambda c: within(c.engine.begin(), sell)),
    "engine.connect": (FAILS, lambda c: sell_and_commit(c.engine.connect())),
    "engine with AUTOCOMMIT": (
        FAILS,
        lambda c: within(c.engine.execution_options(isolation_level="AUTOCOMMIT").connect(), sell),
    ),
    "Session(engine)": (FAILS, lambda c: sell_and_commit(session_on(c.engine))),
    "create_engine(engine.url)": (FAILS, lambda c: within(second_engine(c).begin(), sell)),
    "engine.raw_connection": (ESCAPES, lambda c: sell_on_raw(sync(c).engine.raw_connection())),
    "engine.pool.connect": (ESCAPES, lambda c: sell_on_raw(c.engine.pool.connect())),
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
        FAILS,
        lambda s: sell(finish(s.connection(execution_options={"isolation_level": "AUTOCOMMIT"}))),
    ),
    "connection.commit": (FAILS, lambda s: commit(sell(connection_of(s)))),
    "connection.connection.commit": (FAILS, lambda s: commit(pooled(sell(connection_of(s))))),
    "connection.engine.begin": (FAILS, lambda s: within(connection_of(s).engine.begin(), sell)),
    "get_bind.connect": (FAILS, lambda s: sell_and_commit(s.get_bind().connect())),
    "get_bind.begin": (FAILS, lambda s: within(s.get_bind().begin(), sell)),
    "get_bind.engine.begin": (FAILS, lambda s: within(s.get_bind().engine.begin(), sell)),
    "bind.connect": (FAILS, lambda s: sell_and_commit(s.bind.connect())),
    "bind.begin": (FAILS, lambda s: within(s.bind.begin(), sell)),
}
# Its `bind` is the connection if the fence has an engine, and the engine if it has a factory.
SESSION_OF_ENGINE: Ways = SESSION | {
    "Session(bind)": (JOINS, lambda s: sell_and_commit(session_on(s.bind))),
}
SESSION_OF_FACTORY: Ways = SESSION | {
    "Session(bind)": (FAILS, lambda s: sell_and_commit(session_on(s.bind))),
}

PSYCOPG_CONNECTION: Ways = {
    "execute": (JOINS, lambda c: c.execute(SELL)),
    "cursor": (JOINS, sell_with_cursor),
    "ClientCursor(connection)": (JOINS, lambda c: psycopg.ClientCursor(c).execute(SELL)),
    "transaction": (JOINS, lambda c: within(c.transaction(), lambda _: c.execute(SELL))),
    "pipeline": (JOINS, lambda c: within(c.pipeline(), lambda _: c.execute(SELL))),
    "pgconn": (JOINS, lambda c: c.pgconn.exec_(SELL.encode())),
    "commit": (FAILS, lambda c: commit(sell_with_cursor(c))),
    "cursor.connection.commit": (FAILS, lambda c: commit(c.execute(SELL).connection)),
    "with connection": (FAILS, lambda c: within(c, sell_with_cursor)),
    "rollback": (FAILS, lambda c: (c.rollback(), commit(sell_with_cursor(c)))),
    "rollback, transaction": (
        FAILS,
        lambda c: (c.rollback(), within(c.transaction(), lambda _: c.execute(SELL))),
    ),
    "set_autocommit": (FAILS, lambda c: (c.set_autocommit(True), c.execute(SELL))),
    "tpc_begin": (FAILS, lambda c: (c.tpc_begin("a"), c.execute(SELL), c.tpc_commit())),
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
        FAILS,
        lambda c: within(transaction.atomic(c.alias, durable=True), lambda _: sell_with_cursor(c)),
    ),
    "commit": (FAILS, lambda c: commit(sell_with_cursor(c))),
    "set_autocommit": (FAILS, lambda c: sell_with_cursor(c).set_autocommit(True)),
    "close": (FAILS, lambda c: (c.close(), sell_with_cursor(c))),
    "connection.commit": (FAILS, lambda c: commit(sell_with_cursor(c).connection)),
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
    "without multi": (FAILS, increment),
    "execute": (FAILS, lambda p: queue(p).execute()),
    "with pipeline": (FAILS, lambda p: within(p, queue)),
    "reset": (FAILS, lambda p: (p.reset(), increment(p).execute())),
    "pipeline": (FAILS, lambda p: increment(p.pipeline()).execute()),
    "pipeline without transaction": (FAILS, lambda p: increment(p.pipeline(False)).execute()),
    "pipeline that watches": (
        FAILS,
        lambda p: within(p.pipeline(), lambda own: (own.watch(REDIS_STOCK), increment(own))),
    ),
    "transaction": (FAILS, lambda p: p.transaction(queue, REDIS_STOCK)),
    "client": (FAILS, lambda p: increment(p.client())),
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
    "commit_transaction": (FAILS, lambda s: (update_one(s), finish(s.commit_transaction()))),
    "start_transaction": (FAILS, lambda s: (finish(s.start_transaction()), update_one(s))),
    "with_transaction": (FAILS, lambda s: finish(s.with_transaction(update_one))),
    "abort_transaction": (FAILS, lambda s: (finish(s.abort_transaction()), update_one(s))),
    "with session": (FAILS, lambda s: within(s, update_one)),
    "second session": (FAILS, with_second_session(lambda own: update_one(own, session=own))),
    "second session, transaction": (
        FAILS,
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

    def run(way: Way, *, refuses: bool) -> tuple[object, int]:
        """Return the answer of a Try, and the number of its writes that were committed."""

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
        except Exception:
            stored = shop.store.keys()
            answer = "failed with a row" if (xid, "b") in stored else "failed"
        return answer, shop.stock[2] - before

    def effect_of(way: Way) -> object:
        match run(way, refuses=False), run(way, refuses=True):
            case (Ok(), 1), (Refused(), 0):
                return JOINS
            case ("failed", 0), ("failed" | Refused(), 0):
                return FAILS
            case (Ok(), 1), (Refused(), 1):
                return ESCAPES
            case other:
                return other

    _, ways = HANDLES[handle]
    found = {name: effect_of(way) for name, (_, way) in ways.items()}
    assert {name: found[name] for name, (effect, _) in ways.items() if found[name] != effect} == {}
