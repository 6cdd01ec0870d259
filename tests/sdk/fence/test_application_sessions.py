"""Existing code of each ORM joins the local transaction, or fails at its first call."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import sqlmodel
import trypact
import uvicorn
from django.db import connections, models, transaction
from flask import Flask, current_app
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.exc import IntegrityError, PendingRollbackError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from trypact import Participant, Refuse
from trypact._call import IncomingCall, Ok, Refused
from trypact._enums import Kind, Operation
from trypact.contrib.flask import Trypact
from trypact.errors import ParticipantError
from trypact.fence import AsyncSqlAlchemyFence, DjangoFence, SqlAlchemyFence
from trypact.inbox import Consumer, Inbox
from werkzeug.serving import make_server

from tests.support.call_sequences import STOCK, StockAction, judge
from tests.support.calls import answer_async, answer_one
from tests.support.django_stock import add_database
from tests.support.inbox import Delivery
from tests.support.language_services import SECRET
from tests.support.pages import sections

pytestmark = pytest.mark.long

db: Any = SQLAlchemy()
MOVES = {"try": (-2, 2), "confirm": (0, -2), "cancel": (2, -2)}
TRY = IncomingCall("x", "b", "shop.sell", Kind.TCC, Operation.TRY)


class Stock(db.Model):
    sku = db.Column(db.String, primary_key=True)
    free = db.Column(db.Integer)
    held = db.Column(db.Integer)


class Item(sqlmodel.SQLModel, table=True):
    __tablename__ = "stock"
    sku: str = sqlmodel.Field(primary_key=True)
    free: int
    held: int


@pytest.fixture
def engine(postgres_engine: Callable[..., sa.Engine], monkeypatch: pytest.MonkeyPatch) -> sa.Engine:
    monkeypatch.setenv("TRYPACT_SIGNING_SECRET", SECRET)
    engine = postgres_engine()
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        Inbox("shop").create_tables(connection)
        connection.exec_driver_sql(f"{STOCK}; INSERT INTO stock VALUES ('pen', 10, 0)")
    return engine


def flask_config(engine: sa.Engine) -> dict[str, Any]:
    options = {"poolclass": sa.NullPool}
    return {"SQLALCHEMY_DATABASE_URI": engine.url, "SQLALCHEMY_ENGINE_OPTIONS": options}


def asynchronous(engine: sa.Engine) -> Any:
    url = engine.url.set(drivername="postgresql+asyncpg")
    return create_async_engine(url, poolclass=sa.NullPool)


def action_of(handler: Any) -> Any:
    return type("Reserve", (), dict.fromkeys(("try_", "confirm", "cancel"), staticmethod(handler)))


def shop_of(source: Any, handler: Any, fence: Any = SqlAlchemyFence) -> Participant:
    shop = Participant("shop", fence=fence(source))
    shop.tcc("sell")(action_of(handler))
    return shop


def free(engine: sa.Engine) -> Any:
    """The committed stock, which must not be locked."""
    with engine.connect() as connection:
        return connection.scalar(sa.text("SELECT free FROM stock FOR UPDATE NOWAIT"))


# ---------------------------------------------------------------- the recipes of the guide


def recipe(page: str, heading: str, handler: Any, **given: Any) -> dict[str, Any]:
    """Run a recipe, whose imports are those of this module, and return its variables."""
    (block,) = sections(page)[heading]
    assert len(block.text.splitlines()) <= 10
    exec(block.text, names := {**globals(), **given, "Reserve": action_of(handler)})
    return names


def move(call: Any, stock: Any) -> None:
    stock.free += MOVES[call.operation][0]
    stock.held += MOVES[call.operation][1]


def finish(call: Any) -> None:
    if then := call.request["then"]:
        raise Refuse("late") if then == "refuse" else RuntimeError("late")


@asynccontextmanager
async def served(shop: Participant) -> AsyncIterator[int]:
    listening = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(shop.asgi(), ws="none", log_config=None))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(server.serve(sockets=[listening]))
        yield listening.getsockname()[1]
        server.should_exit = True


async def faults(port: int, engine: sa.Engine) -> dict[str, str]:
    url = engine.url.render_as_string(hide_password=False)
    action = StockAction(f"http://127.0.0.1:{port}/trypact", "shop.reserve", url)
    return await asyncio.to_thread(judge, action)


@pytest.mark.parametrize(
    ("page", "stack"),
    [
        ("docs/how-to/frameworks.md", "SQLAlchemy"),
        ("docs/how-to/frameworks.md", "Scoped sessions"),
        ("docs/how-to/frameworks.md", "SQLModel"),
    ],
)
async def test_recipe_of_sessions_leaves_right_rows(
    engine: sa.Engine, page: str, stack: str
) -> None:
    def reserve(call: Any, session: Any) -> None:
        session = names.get("db_session", session)
        run = session.exec if stack == "SQLModel" else session.scalars
        move(call, run(sqlmodel.select(Item).filter_by(sku=call.xid)).one())
        session.commit()
        finish(call)

    names = recipe(page, stack, reserve, engine=engine)
    async with served(names["shop"]) as port:
        assert await faults(port, engine) == {}


async def test_recipe_of_async_sessions_leaves_right_rows(engine: sa.Engine) -> None:
    async def reserve(call: Any, session: Any) -> None:
        async with session.begin():
            move(call, await session.get(Item, call.xid))
        finish(call)

    names = recipe(
        "docs/how-to/frameworks.md", "SQLAlchemy with asyncio", reserve, engine=asynchronous(engine)
    )
    async with served(names["shop"]) as port:
        assert await faults(port, engine) == {}


@pytest.mark.parametrize("commits", [False, True])
async def test_recipe_of_flask_leaves_right_rows(engine: sa.Engine, commits: bool) -> None:
    def reserve(call: Any, session: Any) -> None:
        move(call, Stock.query.filter_by(sku=call.xid).one())
        if commits:
            db.session.commit()
        finish(call)

    names = recipe(
        "docs/how-to/frameworks.md",
        "Flask-SQLAlchemy",
        reserve,
        Trypact=Trypact,
    )
    shop = names["create_app"](flask_config(engine)).extensions["shop"]
    server = make_server("127.0.0.1", 0, shop.wsgi(), threaded=True)
    serving = asyncio.create_task(asyncio.to_thread(server.serve_forever))
    try:
        assert await faults(server.port, engine) == {}
    finally:
        server.shutdown()
        await serving


async def test_recipe_of_django_leaves_right_rows(engine: sa.Engine) -> None:
    # The default database is shared with other tests.
    alias = add_database(engine.url)

    class Row(models.Model):
        sku = models.TextField(primary_key=True)
        free, held = models.IntegerField(), models.IntegerField()

        class Meta:
            app_label, db_table = alias, "stock"

    def reserve(call: Any, connection: Any) -> None:
        with transaction.atomic(alias):
            move(call, row := Row.objects.using(alias).get(sku=call.xid))
            row.save()
        finish(call)

    names = recipe(
        "docs/how-to/frameworks.md", "Django ORM", reserve, DjangoFence=lambda: DjangoFence(alias)
    )
    async with served(names["shop"]) as port:
        assert await faults(port, engine) == {}
    del connections.databases[alias]


# ---------------------------------------------------------------- the handler's session


@pytest.fixture(params=["threads", "Flask"])
def scoped(request: pytest.FixtureRequest, engine: sa.Engine) -> Iterator[Any]:
    app = Flask("shop")
    app.config.update(flask_config(engine))
    db.init_app(app)
    scoped = db.session if request.param == "Flask" else scoped_session(sessionmaker(engine))
    with app.app_context():
        yield scoped
        scoped.remove()


def sell(session: Any) -> Any:
    item = session.get(Item, "pen", with_for_update=True)
    item.free -= 1
    return item


def test_session_has_options_and_listeners_of_its_factory(engine: sa.Engine) -> None:
    factory, seen = sessionmaker(engine, info={"user": "ada"}), []

    @sa.event.listens_for(factory, "after_commit")
    def record(session: Session) -> None:
        seen.append((session.info["user"], session.info["sold"].free, free(engine)))

    def handler(call: Any, session: Session) -> Any:
        item = session.info["sold"] = sell(session)
        session.execute(sa.text("UPDATE stock SET held = 5"))
        session.commit()
        return item

    answer = answer_one(shop_of(factory, handler), TRY)
    assert isinstance(answer, Ok)
    assert b'"held":5' in answer.result
    assert seen == [("ada", 9, 9)]


def test_scoped_session_of_caller_is_unchanged_by_handler(engine: sa.Engine, scoped: Any) -> None:
    def handler(call: Any, connection: sa.Connection) -> None:
        for _ in range(2):
            with current_app.app_context():
                sell(scoped)
                scoped.commit()
                scoped.remove()
        assert connection.scalar(sa.select(Item.free)) == 8

    own = scoped()
    own.add(ink := Item(sku="ink", free=1, held=0))
    assert answer_one(shop_of(scoped, handler), TRY) == Ok()
    assert (free(engine), scoped(), list(own.new)) == (8, own, [ink])


@pytest.mark.one_case
@pytest.mark.parametrize("end", ["rollback", "close", "reset", "remove"])
@pytest.mark.parametrize("flushes", [False, True])
def test_handler_can_only_refuse_after_discarding_writes(
    engine: sa.Engine, scoped: Any, end: str, flushes: bool
) -> None:
    def handler(call: Any, session: Any) -> None:
        sell(scoped)
        if flushes:
            scoped.flush()
        getattr(scoped, end)()
        if call.attempt == 2:
            raise Refuse("no")

    shop = shop_of(scoped, handler)
    with pytest.raises(ParticipantError, match="discarded writes"):
        answer_one(shop, TRY)
    assert answer_one(shop, TRY._replace(attempt=2)) == Refused("no")
    assert free(engine) == 10


@pytest.mark.parametrize(
    "statements",
    [
        ["UPDATE stock SET free = -1"],
        ["INSERT INTO stock VALUES ('ink', 1, 0), ('pen', 1, 0)"],
        ["SELECT take()", "INSERT INTO stock VALUES ('pen', 1, 0)"],
        ["CALL sell()"],
    ],
    ids=["check", "several rows", "function", "procedure"],
)
def test_handler_cannot_succeed_after_rollback_of_failed_write_or_procedure(
    engine: sa.Engine, statements: list[str]
) -> None:
    def handler(call: Any, session: Session) -> None:
        with suppress(IntegrityError):
            for statement in statements:
                session.execute(sa.text(statement))
        session.rollback()

    body = "LANGUAGE sql AS 'UPDATE stock SET free = free - 1'"
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE stock ADD CHECK (free >= 0)")
        connection.exec_driver_sql(f"CREATE FUNCTION take() RETURNS void {body}")
        connection.exec_driver_sql(f"CREATE PROCEDURE sell() {body}")
    with pytest.raises(ParticipantError, match=r"discarded writes.*commit\(\).*begin_nested"):
        answer_one(shop_of(engine, handler), TRY)


def test_handler_succeeds_after_rollback_of_savepoint_or_reads(engine: sa.Engine) -> None:
    def handler(call: Any, session: Any) -> None:
        sell(session)
        with suppress(IntegrityError), session.begin_nested():
            session.add(Stock(sku="pen", free=0, held=0))
        session.commit()
        session.get(Stock, "pen")
        session.rollback()

    assert answer_one(shop_of(sessionmaker(engine), handler), TRY) == Ok()
    assert free(engine) == 9


async def test_completer_and_consumer_join_scoped_session(engine: sa.Engine, scoped: Any) -> None:
    def effect(*arguments: Any) -> None:
        assert arguments[-1] is scoped()
        sell(scoped)

    shop = shop_of(scoped, lambda call, session: trypact.PENDING)
    answer_one(shop, TRY)
    async with trypact.Client("127.0.0.1:1", request_timeout=0.01) as client:
        await shop.completer(client).run("x", "b", "try", effect)
    assert await Consumer(scoped, Inbox("shop"), effect).handle(Delivery())
    assert free(engine) == 8


async def test_async_scoped_session_joins_in_tasks_until_handler_returns(engine: sa.Engine) -> None:
    scoped = async_scoped_session(async_sessionmaker(asynchronous(engine)), asyncio.current_task)
    returned, later = asyncio.Event(), []

    async def service() -> None:
        await scoped().run_sync(sell)
        await scoped.commit()
        await scoped.remove()

    async def background() -> None:
        await returned.wait()
        await service()

    async def handler(call: Any, session: Any) -> None:
        later.append(asyncio.create_task(background(), context=Context()))
        await asyncio.create_task(service())
        raise Refuse("no")

    async def consume(message: Any, session: Any) -> None:
        await scoped().run_sync(sell)

    assert await answer_async(shop_of(scoped, handler, AsyncSqlAlchemyFence), TRY) == Refused("no")
    assert free(engine) == 10
    returned.set()
    await later[0]
    assert await Consumer(scoped, Inbox("shop"), consume).handle(Delivery())
    assert free(engine) == 8


async def test_task_that_starts_after_handler_has_its_own_session(engine: sa.Engine) -> None:
    scoped = async_scoped_session(async_sessionmaker(asynchronous(engine)), asyncio.current_task)
    later = []

    async def background() -> None:
        await scoped.execute(sa.text("UPDATE stock SET free = free - 1"))
        await scoped.commit()

    async def handler(call: Any, session: Any) -> None:
        await session.run_sync(sell)
        later.append(asyncio.create_task(background()))

    assert await answer_async(shop_of(scoped, handler, AsyncSqlAlchemyFence), TRY) == Ok()
    await later[0]
    assert free(engine) == 8


def test_closed_session_forgets_its_entities(engine: sa.Engine, scoped: Any) -> None:
    def handler(call: Any, session: Any) -> None:
        sa.event.listen(session, "after_commit", lambda _: seen.append(item.free))
        with scoped() as reader:
            preview = reader.get(Item, "pen")
        preview.free = 0
        with scoped() as writer, writer.begin():
            item = sell(writer)

    seen: list[int] = []
    assert answer_one(shop_of(scoped, handler), TRY) == Ok()
    assert (free(engine), seen) == (9, [9])


def test_nested_application_context_keeps_entities(engine: sa.Engine, scoped: Any) -> None:
    def handler(call: Any, session: Any) -> None:
        item = session.get(Item, "pen")
        with current_app.app_context():
            scoped.get(Item, "ink")
        item.free -= 1

    assert answer_one(shop_of(scoped, handler), TRY) == Ok()
    assert free(engine) == 9


# ---------------------------------------------------------------- mistakes


async def test_fence_rejects_forgotten_await_of_scoped_session(engine: sa.Engine) -> None:
    scoped: Any = async_scoped_session(
        async_sessionmaker(asynchronous(engine)), asyncio.current_task
    )

    async def handler(call: Any, session: Any) -> None:
        scoped.execute(sa.text("UPDATE stock SET free = 9"))

    with pytest.raises(ParticipantError, match="never awaited"):
        await answer_async(shop_of(scoped, handler, AsyncSqlAlchemyFence), TRY)


@pytest.mark.one_case
@pytest.mark.parametrize("end", ["in_transaction", "flush", "commit", "close"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_fence_rejects_each_attempt_that_changes_another_session(
    engine: sa.Engine, scoped: Any, end: str, has_begun: bool
) -> None:
    def handler(call: Any, connection: Any) -> None:
        sell(scoped)
        getattr(scoped(), end)()

    if has_begun:
        scoped.begin()
    shop = shop_of(engine, handler)
    for _ in range(2):
        with pytest.raises((ParticipantError, PendingRollbackError), match=r"Fence\(db.session"):
            answer_one(shop, TRY)
    with suppress(PendingRollbackError):
        scoped.commit()
    assert free(engine) == 10


def test_fence_rejects_write_to_another_bind(engine: sa.Engine, tmp_path: Path) -> None:
    other = sa.create_engine(f"sqlite:///{tmp_path / 'other.db'}", poolclass=sa.NullPool)
    Stock.__table__.create(other)

    def handler(call: Any, session: Any) -> None:
        sell(session)
        assert session.get(Stock, "ink") is None
        if call.attempt == 1:
            session.add(Stock(sku="ink"))

    shop = shop_of(sessionmaker(engine, binds={Stock: other}), handler)
    with pytest.raises(ParticipantError, match="writes on another connection"):
        answer_one(shop, TRY)
    assert answer_one(shop, TRY._replace(attempt=2)) == Ok()
    assert free(engine) == 9


@pytest.mark.parametrize("source", [db.session, sessionmaker()], ids=["Flask", "unbound"])
def test_fence_rejects_sessions_without_engine(source: Any) -> None:
    with pytest.raises(ValueError, match="in the application factory"):
        SqlAlchemyFence(source)
