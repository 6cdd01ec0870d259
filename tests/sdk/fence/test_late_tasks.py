"""The tasks and threads that a handler has started, and that continue after it has ended."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trypact
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from pymongo.errors import PyMongoError
from sqlalchemy import NullPool, String, text
from sqlalchemy.ext.asyncio import AsyncConnection, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn
from trypact import Participant, batch_handler
from trypact._call import PENDING, IncomingCall, Ok, Refused
from trypact._enums import Kind, Operation
from trypact._participant.handlers.sessions import blocking_handler
from trypact.errors import ParticipantError, Refuse, RetryLater, TransactionCancelled
from trypact.fence import (
    AsyncSqlAlchemyFence,
    SqlAlchemyFence,
    after_transaction,
    allow_other_connections,
)
from trypact.inbox import Consumer, Inbox
from trypact.testing import Environment

from tests.sdk.fence.stock import ASYNC, open_store
from tests.support.calls import answer_async, answer_many_async, answer_one, run_effect
from tests.support.databases import update
from tests.support.inbox import Delivery
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

SELL = text(update(sold=1))
TRY = IncomingCall("x", "b", "shop.sell", Kind.SAGA, Operation.TRY)
UNCHANGED = (10, 0, 0)
# Outside of requests, all tasks have the same scope.
REQUEST_ID = ContextVar("request_id", default=None)

type Handler = Callable[..., Awaitable[object]]
on = partial(pytest.mark.parametrize, "store", indirect=True)


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "stock"
    sku: Mapped[str] = mapped_column(String(8), primary_key=True)
    sellable: Mapped[int] = mapped_column(default=0)
    frozen: Mapped[int] = mapped_column(default=0)
    sold: Mapped[int] = mapped_column(default=0)


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    store = open_store(request.param, request, tmp_path)
    yield store
    store.close()


def participant_of(fence: Any, handler: Any) -> Participant:
    shop = Participant("shop", fence=fence)
    action = type("Sell", (), {"try_": staticmethod(handler)})
    shop.saga("sell", handler=action, compensation=False)
    return shop


class Service:
    """An async service with a global scoped session, and the tasks that its handlers start."""

    def __init__(self, store: Any, scope: Callable[[], object] = asyncio.current_task) -> None:
        self.store = store
        self.db = async_scoped_session(async_sessionmaker(store.async_engine), scope)
        self.fence = AsyncSqlAlchemyFence(self.db)
        self.tasks: list[asyncio.Task[object]] = []
        self.answered = asyncio.Event()

    def start(self, work: Callable[[], Awaitable[object]], *, waits: bool = True) -> None:
        """Start a task, which by default waits until the handler's transaction has ended."""

        async def run() -> None:
            try:
                if waits:
                    await self.answered.wait()
                await work()
            finally:
                await self.db.remove()

        self.tasks.append(asyncio.create_task(run()))

    async def results(self) -> list[object]:
        """Let the tasks continue, and return their exceptions, or None for a success."""
        self.answered.set()
        async with asyncio.timeout(SECONDS_MAX):
            return await asyncio.gather(*self.tasks, return_exceptions=True)

    async def sell(self) -> None:
        await self.db.execute(SELL)
        await self.db.commit()

    async def add(self) -> None:
        self.db.add(Item(sku="c"))
        await self.db.commit()

    async def try_(self, handler: Any) -> object:
        return await answer_async(participant_of(self.fence, handler), TRY)


@pytest.fixture
async def service(store: Any) -> AsyncIterator[Service]:
    service = Service(store)
    yield service
    await service.results()


# ---------------------------------------------------------------- after a refusal or a failure


async def raises(error: Exception, service: Service, work: Handler) -> None:
    async def handler(call: Any, session: Any) -> None:
        await work(session)
        raise error

    with suppress(type(error)):
        await service.try_(handler)


async def returns_refusal(service: Service, work: Handler) -> None:
    async def handler(call: Any, session: Any) -> Refuse:
        await work(session)
        return Refuse("no")

    assert await service.try_(handler) == Refused("no")


async def refuses_with_connection(service: Service, work: Handler) -> None:
    async def handler(call: Any, connection: AsyncConnection) -> None:
        await work(service.db())
        raise Refuse("no")

    assert await service.try_(handler) == Refused("no")


async def refuses_in_batch(service: Service, work: Handler) -> None:
    @batch_handler
    async def handler(calls: list[Any], session: Any) -> list[Refuse | None]:
        if len(calls) == 1:
            return [None]
        await work(session)
        return [None, Refuse("no")]

    shop, calls = participant_of(service.fence, handler), [TRY, TRY._replace(xid="y")]
    await greenlet_spawn(shop.runner.databases.identified, "", "")
    assert await answer_many_async(shop, calls) == [Ok(), Refused("no")]


async def refuses_in_completer(service: Service, work: Handler) -> None:
    async def pending(call: Any, session: Any) -> object:
        return PENDING

    async def effect(session: Any) -> None:
        await work(session)
        # This refusal is committed with its writes, because no Cancel follows.
        raise Refuse("no")

    await service.try_(pending)
    blocking = blocking_handler("the completer", effect, 0, is_async=True)
    assert await greenlet_spawn(run_effect, service.fence, "x", "b", "try", blocking) == (
        Refused("no")
    )


async def do_nothing(call: Any, session: Any) -> None: ...


async def refuses_in_store(service: Service, work: Handler) -> None:
    async def save(tx: Any, session: Any) -> None:
        await work(session)
        raise Refuse("no")

    shop = Participant("shop", fence=service.fence)
    shop.message("note")(do_nothing)
    async with Environment([shop], participant=shop) as environment:
        with pytest.raises(TransactionCancelled):
            await environment.execute("order", [trypact.message("shop.note")], store=save)


async def fails_in_consumer(service: Service, work: Handler) -> None:
    async def handler(message: Any, session: Any) -> None:
        await work(session)
        raise LookupError

    inbox = Inbox("shop")
    with service.store.observer.begin() as connection:
        inbox.create_tables(connection)
    assert not await Consumer(service.db, inbox, handler).handle(Delivery())


ENDINGS = {
    "Refuse": partial(raises, Refuse("no")),
    "RetryLater": partial(raises, RetryLater()),
    "exception": partial(raises, LookupError()),
    "returned Refuse": returns_refusal,
    "with a connection": refuses_with_connection,
    "batch": refuses_in_batch,
    "completer": refuses_in_completer,
    "store": refuses_in_store,
    "consumer": fails_in_consumer,
}


@pytest.mark.one_case
@on(ASYNC)
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("scope", [asyncio.current_task, REQUEST_ID.get], ids=["task", "request"])
async def test_task_gets_no_session_after_its_handler_has_refused_or_failed(
    store: Any, ending: str, scope: Callable[[], object]
) -> None:
    service = Service(store, scope)

    async def add_in_savepoint(session: Any) -> None:
        async with session.begin_nested():
            session.add(Item(sku="d"))

    async def start_lines(session: Any) -> None:
        await session.execute(text(update(sold=0)))
        # Without the wait, a task starts while the fence ends the transaction.
        for waits in (False, True):
            service.start(service.sell, waits=waits)
            service.start(service.add, waits=waits)
        service.start(partial(add_in_savepoint, session))
        with allow_other_connections():
            service.start(service.sell)

    callers = service.db()
    await ENDINGS[ending](service, start_lines)

    for result in await service.results():
        assert isinstance(result, ParticipantError)
        assert "after its handler had refused or failed" in str(result)
        # The task's `remove()` has raised no second error.
        assert not isinstance(result.__context__, ParticipantError)
    assert (store.stock(), service.db()) == (UNCHANGED, callers)


@on(("sqlite", "postgresql", "mariadb", "mysql"))
@pytest.mark.parametrize("library", ["SQLAlchemy", "Flask"])
def test_thread_gets_no_session_after_its_handler_has_refused(store: Any, library: str) -> None:
    app, answered, lines = Flask("shop"), threading.Event(), []
    app.config["SQLALCHEMY_DATABASE_URI"] = store.engine.url
    flask_db = SQLAlchemy(app, engine_options={"poolclass": NullPool})
    db: Any = flask_db.session if library == "Flask" else scoped_session(sessionmaker(store.engine))

    def sell(session: Any) -> None:
        assert answered.wait(SECONDS_MAX)
        try:
            session.execute(SELL)
            session.commit()
        finally:
            db.remove()

    def handler(call: Any, session: Any) -> None:
        # As `asyncio.to_thread` does.
        lines.extend(threads.submit(copy_context().run, sell, each) for each in (db, session))
        raise Refuse("no")

    with app.app_context():
        shop = participant_of(SqlAlchemyFence(db), handler)
    with ThreadPoolExecutor(1) as threads:
        answer = answer_one(shop, TRY)
        answered.set()

    for line in lines:
        with pytest.raises(ParticipantError, match="after its handler had refused or failed"):
            line.result()
    assert (answer, store.stock()) == (Refused("no"), UNCHANGED)


@on(("mongodb, async",))
@pytest.mark.parametrize("has_started", [False, True])
def test_task_writes_nothing_to_mongodb_after_its_handler_has_refused(
    store: Any, has_started: bool
) -> None:
    async def order(fence: Any, client: Any) -> None:
        started, lines = asyncio.Event(), []

        async def sell() -> None:
            while True:
                await client.stock.stock.update_one({"_id": "a"}, {"$inc": {"sold": 1}})
                started.set()

        async def handler(call: Any, session: Any) -> None:
            lines.append(asyncio.create_task(sell()))
            if has_started:
                await started.wait()
            raise Refuse("no")

        assert await answer_async(participant_of(fence, handler), TRY) == Refused("no")
        async with asyncio.timeout(SECONDS_MAX):
            await asyncio.wait(lines)
        assert isinstance(lines[0].exception(), PyMongoError)

    store._run(order)
    assert store.stock() == UNCHANGED


# ---------------------------------------------------------------- statements in flight


@on(ASYNC)
async def test_task_gets_no_session_while_the_fence_waits_for_a_statement(service: Service) -> None:
    async def handler(call: Any, connection: AsyncConnection) -> None:
        started = asyncio.Event()

        async def sell() -> None:
            started.set()
            await connection.execute(SELL)

        service.start(sell, waits=False)
        await started.wait()
        service.start(service.sell, waits=False)
        raise Refuse("no")

    assert await service.try_(handler) == Refused("no")
    in_flight, late = await service.results()
    assert "after its handler had refused or failed" in str(late)
    assert (in_flight, service.store.stock()) == (None, UNCHANGED)


@on(ASYNC)
@pytest.mark.parametrize("waits", [False, True], ids=["during the rollback", "after it"])
async def test_connection_of_the_session_rejects_its_first_statement_after_a_refusal(
    service: Service, waits: bool
) -> None:
    async def handler(call: Any, session: Any) -> None:
        connection = await session.connection()
        service.start(lambda: connection.execute(SELL), waits=waits)
        raise Refuse("no")

    async with asyncio.timeout(SECONDS_MAX):
        assert await service.try_(handler) == Refused("no")
    (late,) = await service.results()
    assert "execute was called after its handler had ended" in str(late)
    assert service.store.stock() == UNCHANGED


@on(ASYNC)
@pytest.mark.parametrize("handle", ["session", "scoped session", "connection of the session"])
async def test_handler_fails_when_it_returns_with_a_statement_in_flight(
    service: Service, handle: str
) -> None:
    async def handler(call: Any, session: Any) -> None:
        connection, started = await session.connection(), asyncio.Event()
        db = {"session": session, "scoped session": service.db}.get(handle, connection)

        async def sell() -> None:
            started.set()
            await db.execute(SELL)
            await service.sell()

        service.start(sell, waits=False)
        await started.wait()

    with pytest.raises(ParticipantError, match="execute that was never awaited"):
        await service.try_(handler)
    (result,) = await service.results()
    assert isinstance(result, ParticipantError)
    assert (service.store.stock(), service.store.status()) == (UNCHANGED, None)


@on(("mongodb, async",))
def test_handler_fails_when_it_returns_with_a_write_to_mongodb_in_flight(store: Any) -> None:
    async def order(fence: Any, client: Any) -> None:
        started, lines = asyncio.Event(), []

        async def sell() -> None:
            started.set()
            await client.stock.stock.update_one({"_id": "a"}, {"$inc": {"sold": 1}})

        async def handler(call: Any, session: Any) -> None:
            lines.append(asyncio.create_task(sell()))
            await started.wait()

        with pytest.raises(ParticipantError, match="update_one that was never awaited"):
            await answer_async(participant_of(fence, handler), TRY)
        await asyncio.gather(*lines, return_exceptions=True)

    store._run(order)
    assert (store.stock(), store.status()) == (UNCHANGED, None)


# ---------------------------------------------------------------- correct code


@on(ASYNC)
@pytest.mark.parametrize(
    "way",
    [
        "empty context",
        "own session",
        "other scoped session",
        "callback",
        "task of a callback",
        "next handler",
    ],
)
async def test_work_that_must_outlive_a_refusal_is_committed(service: Service, way: str) -> None:
    other = Service(service.store)

    async def sell_in_own_session() -> None:
        async with service.db.session_factory.begin() as own:
            await own.execute(SELL)

    async def sell(call: Any, session: Any) -> None:
        await service.sell()

    async def start(session: Any) -> None:
        match way:
            case "empty context":
                Context().run(service.start, service.sell)
            case "own session":
                service.start(sell_in_own_session)
            case "other scoped session":
                service.start(other.sell)
            case "callback":
                after_transaction(service.sell)
            case "task of a callback":
                after_transaction(partial(service.start, service.sell))
            case _:
                shop = participant_of(service.fence, sell)
                service.start(partial(answer_async, shop, TRY._replace(xid="y")))

    await raises(Refuse("no"), service, start)

    assert not any(await service.results())
    assert service.store.stock() == (10, 0, 1)


# On SQLite, the worker would wait for the handler's write lock.
@on(ASYNC[1:])
@pytest.mark.parametrize("way", ["empty context", "own session"])
async def test_worker_commits_by_itself_while_its_handler_runs(service: Service, way: str) -> None:
    async def sell_in_scoped_session() -> None:
        await service.sell()
        await service.db.remove()

    async def sell_in_own_session() -> None:
        async with service.db.session_factory.begin() as own:
            await own.execute(SELL)

    async def handler(call: Any, session: Any) -> None:
        if way == "empty context":
            worker = asyncio.create_task(sell_in_scoped_session(), context=Context())
        else:
            with allow_other_connections():
                worker = asyncio.create_task(sell_in_own_session())
        await asyncio.gather(session.execute(text("SELECT 1")), worker)
        await session.execute(SELL)
        raise Refuse("no")

    assert await service.try_(handler) == Refused("no")
    assert service.store.stock() == (10, 0, 1)
