"""`execute(commit=...)`, judged by the orders in each database and the payments of the bank."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trypact
from django.db import connections, transaction
from sqlalchemy import String, create_engine, event, make_url, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session
from trypact import errors
from trypact._participant.calls.lock_waits import LockWaits
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, XidReused

from tests.sdk.fence.proxy_thread import ProxyThread
from tests.sdk.fence.stock import ASYNC, DJANGO, ENGINES, open_store
from tests.support import cli
from tests.support.cleanup import CLOSED, clean_up
from tests.support.databases import execute
from tests.support.pages import files, sections
from tests.support.servers.proxy import Cut
from tests.support.waiting import SECONDS_MAX, until
from tests.support.world import World, freeze

ALL = (*ENGINES, *ASYNC, *DJANGO)
SERVERS = tuple(name for name in ALL if "sqlite" not in name)
UNPAID = (100, 0)
PAID = (90, 0)
PAY = trypact.tcc("bank.freeze", freeze(10))
HELD = trypact.tcc("bank.freeze", freeze(10, hold=True))
on = partial(pytest.mark.parametrize, "store", indirect=True)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    # Without a unique key, which would hide a second order.
    xid: Mapped[str] = mapped_column(String(16))


class Orders:
    """An order service. Like a web framework, it commits its session again after each request."""

    def __init__(self, store: Any, world: World, proxies: list[ProxyThread]) -> None:
        self.store = store
        self.proxies = proxies
        self.engine = store.observer
        Base.metadata.create_all(self.engine)
        self.fence = getattr(store, "asynchronous", store.fence)
        self.participant = trypact.Participant("shop", fence=self.fence, workers=2)
        options: Any = {"participant": self.participant, "request_timeout": SECONDS_MAX}
        self.client = trypact.Client(world.endpoint, **options)
        self.sync_client = trypact.SyncClient(world.endpoint, **options)

    async def place(self, xid: str, *branches: trypact.Branch, orm: bool = True) -> trypact.Outcome:
        if not self.fence.is_async:
            return await asyncio.to_thread(self._place, xid, branches, orm)
        engine = self.store.async_engine
        async with AsyncSession(engine) if orm else engine.connect() as handle:
            await handle.run_sync(write, xid)
            try:
                return await self.client.execute("order", branches, xid=xid, commit=handle)
            finally:
                await handle.commit()

    def _place(self, xid: str, branches: Any, orm: bool) -> trypact.Outcome:
        place = partial(self.sync_client.execute, "order", branches, xid=xid)
        if alias := getattr(self.store, "alias", ""):
            try:
                return place(commit=lambda: write(connections[alias], xid))
            finally:
                connections[alias].close()
        with Session(self.engine) if orm else self.engine.connect() as handle:
            write(handle, xid)
            try:
                return place(commit=handle)
            finally:
                handle.commit()

    def sql(self, statement: str) -> list[Any]:
        with self.engine.begin() as connection:
            result = connection.execute(text(statement))
            return list(result.scalars()) if result.returns_rows else []

    @property
    def xids(self) -> list[str]:
        return self.sql("SELECT xid FROM orders ORDER BY xid")


def write(handle: Any, xid: str) -> None:
    if isinstance(handle, Session):
        handle.add(Order(xid=xid))
    else:
        execute(handle, f"INSERT INTO orders (xid) VALUES ('{xid}')")


@pytest.fixture
def proxies() -> Iterator[list[ProxyThread]]:
    """Receives the proxy in front of the store's server, if it has one."""
    started: list[ProxyThread] = []
    yield started
    for proxy in started:
        proxy.close()


@pytest.fixture
def store(
    request: pytest.FixtureRequest, tmp_path: Path, proxies: list[ProxyThread]
) -> Iterator[Any]:
    def through(url: str) -> str:
        proxies.append(ProxyThread(make_url(url).port or 0))
        return proxies[0].proxy.url(url)

    store = open_store(request.param, request, tmp_path, through)
    yield store
    store.close()


@pytest.fixture
async def orders(store: Any, proxies: list[ProxyThread], world: World) -> AsyncIterator[Orders]:
    orders = Orders(store, world, proxies)
    async with orders.participant.serve(coordinator=world.endpoint) as server, orders.client:
        await server.wait_registered()
        # The coordinator has given the fence its id.
        await until(lambda: asyncio.to_thread(orders.sql, "SELECT 1 FROM trypact_fence"))
        with orders.sync_client:
            yield orders


@on(ALL)
async def test_order_commits_once_and_only_with_its_payment(orders: Orders, world: World) -> None:
    mail = trypact.message("bank.mail", {})
    for xid, orm in (("a", True), ("b", False)):
        clicks = [orders.place(xid, PAY, mail, orm=orm) for _ in range(2)]
        assert all(each.confirmed and each.settled for each in await asyncio.gather(*clicks))
        with pytest.raises(errors.XidConflict):
            await orders.place(xid, PAY, orm=orm)
        with pytest.raises(errors.TransactionCancelled, match="TOO_LITTLE"):
            await orders.place("refused", trypact.tcc("bank.freeze", freeze(999)), orm=orm)

    assert (orders.xids, world.bank.account) == (["a", "b"], (80, 0))
    await until(lambda: world.bank.calls.count(("deliver", "mail")) == 2)


@on(["postgresql", "mysql", "mariadb"])
async def test_serializable_orders_and_their_duplicates_do_not_fail_each_other(
    orders: Orders, world: World
) -> None:
    engine = orders.engine.execution_options(isolation_level="SERIALIZABLE")
    if engine.name == "postgresql":
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        # Any read of this small table now scans it, and so conflicts with each concurrent order.
        orders.sql("ANALYZE trypact_fence")
    else:
        waiting = "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'INSERT%fence%'"

    def place(xid: str, amount: int) -> str:
        pay = trypact.tcc("bank.freeze", freeze(amount, hold=True))
        with Session(engine) as session:
            write(session, xid)
            try:
                return orders.sync_client.execute("order", [pay], xid=xid, commit=session).decision
            except errors.TransactionCancelled as cancelled:
                return cancelled.reason

    # After the rollback of "c", its two duplicates deadlock on MySQL.
    requests = [("a", 10)] * 2 + [("b", 10)] + [("c", 999)] * 3
    with ThreadPoolExecutor(len(requests)) as threads:
        placing = [asyncio.wrap_future(threads.submit(place, *each)) for each in requests]
        await until(lambda: len(orders.sql(waiting)) >= 3)
        world.bank.release.set()
        answers = await asyncio.gather(*placing, return_exceptions=True)

    assert answers == ["confirm"] * 3 + ["TOO_LITTLE: 999 wanted"] * 3
    assert (orders.xids, world.bank.account) == (["a", "b"], (80, 0))


@on(["sqlite"])
async def test_retry_takes_no_payment_when_its_writes_were_rolled_back(
    orders: Orders, world: World
) -> None:
    def check(xid: str, handle: Any) -> None:
        place = partial(orders.sync_client.execute, "order", xid=xid, commit=handle)
        with handle:
            write(handle, xid)
            with pytest.raises(errors.UnknownParticipant):
                place([trypact.tcc("absent.pay")])
            with pytest.raises(errors.InvalidRequest, match="nothing to commit"):
                place([PAY])
            write(handle, xid)
            # After the commit, a retry needs no writes.
            assert all(place([PAY]).confirmed for _ in range(2))

    await asyncio.to_thread(check, "a", Session(orders.engine))
    await asyncio.to_thread(check, "b", orders.engine.connect())

    assert (orders.xids, world.bank.account) == (["a", "b"], (80, 0))


def test_order_commits_when_each_sqlite_transaction_takes_the_write_lock(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    Base.metadata.create_all(engine)
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    shop = trypact.Participant("shop", fence=fence)

    with Environment([shop], participant=shop) as env, Session(engine) as session:
        write(session, "x")
        assert env.execute("order", [], commit=session).confirmed
        assert [order.xid for order in session.query(Order)] == ["x"]
    engine.dispose()


@on(["aiosqlite"])
async def test_example_of_the_guide_places_one_order(
    orders: Orders, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRYPACT_SERVER", world.endpoint)
    code = files(sections("docs/how-to/own-rows.md")["Commit with the transaction"])["orders.py"]
    names = {"Order": Order, "engine": orders.store.async_engine}
    exec(code.replace("from .database", "#"), names)

    async with names["pact"].client, AsyncSession(names["engine"]) as session:
        scoped = async_scoped_session(lambda: session, asyncio.current_task)
        for each in (scoped, session):
            async with each.begin():
                await names["place_order"](each, "x", [PAY])

    assert (orders.xids, world.bank.account) == (["x"], PAID)


@on(SERVERS)
async def test_decision_follows_a_commit_that_loses_its_connection(
    orders: Orders, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The participant keeps its fence's id, because the proxy could cut the commit of that read.
    monkeypatch.setattr("trypact._participant.calls.runner.ID_AGE_MAX_S", 1e6)
    await orders.place("first")

    async def place(xid: str, cut: Cut, orm: bool) -> trypact.Outcome:
        world.bank.holding.clear()
        world.bank.release.clear()
        placing = asyncio.create_task(orders.place(xid, HELD, orm=orm))
        await until(world.bank.holding.is_set)
        # MySQL's whole command, because SET AUTOCOMMIT contains the word too.
        orders.proxies[0].cut(b"\x03COMMIT" if orders.engine.name == "mysql" else b"COMMIT", cut)
        world.bank.release.set()
        if cut is Cut.REQUEST:
            # The server keeps the transaction, and so the pivot waits, until the connection ends.
            await until(lambda: orders.proxies[0].proxy.next_cut is Cut.NOTHING)
            orders.proxies[0].close_connections()
        return await placing

    for orm in (False, True):
        assert (await place(f"kept-{orm}", Cut.REPLY, orm)).confirmed
        with pytest.raises(errors.TransactionFailed, match="NOT_COMMITTED") as raised:
            await place(f"lost-{orm}", Cut.REQUEST, orm)
        assert raised.value.__cause__ is not None
        await orders.client.wait(f"lost-{orm}")

    assert orders.proxies[0].proxy.cuts == 4
    assert (orders.xids, world.bank.account) == (["first", "kept-False", "kept-True"], (80, 0))


@on(["sqlite", "aiosqlite", "django sqlite", "postgresql", "asyncpg", "django postgresql"])
async def test_failed_commit_cancels_the_payment(orders: Orders, world: World) -> None:
    orders.sql("DROP TABLE orders")
    orders.sql(
        "CREATE TABLE orders (id INTEGER DEFAULT 1,"
        " xid VARCHAR(8) REFERENCES stock DEFERRABLE INITIALLY DEFERRED)"
    )
    for xid, orm in (("x", True), ("y", False)):
        with pytest.raises(errors.TransactionFailed, match="NOT_COMMITTED") as raised:
            await orders.place(xid, PAY, orm=orm)
        assert type(raised.value.__cause__).__name__ == IntegrityError.__name__
        await orders.client.wait(xid)
    orders.sql("INSERT INTO stock VALUES ('x', 0, 0, 0)")
    with pytest.raises(errors.TransactionFailed, match="NOT_COMMITTED"):
        await orders.place("x", PAY)

    assert (orders.xids, world.bank.account) == ([], UNPAID)


@on(["sqlite"])
async def test_slow_commit_survives_the_deadline_an_operator_and_a_restart(
    orders: Orders, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    committing = threading.Event()
    resumed = threading.Event()

    def stall(session: Session) -> None:
        committing.set()
        resumed.wait(SECONDS_MAX)

    with Session(orders.engine) as session:
        event.listen(session, "before_commit", stall)
        write(session, "x")
        place = partial(orders.sync_client.execute, "order", [PAY], xid="x", timeout=10)
        placing = asyncio.create_task(asyncio.to_thread(place, commit=session))
        await until(committing.is_set)
        await world.skip_time("x", 11, monkeypatch)
        cancel = await cli.run("tx", "cancel", "x", "--reason", "slow", server=world.endpoint)
        await world.stop()
        await world.start()
        resumed.set()
        assert (await placing).confirmed

    assert "PIVOT_SENT" in cancel.err
    assert (orders.xids, world.bank.account) == (["x"], PAID)


@on(["sqlite"])
async def test_local_commit_returns_when_a_confirm_is_stuck(orders: Orders, world: World) -> None:
    await world.stop()
    world.settings["attempts_until_stuck"] = 8
    await world.start()
    with world.bank.engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER bug BEFORE UPDATE ON account WHEN new.frozen = 0 "
            "BEGIN SELECT RAISE(ABORT, 'a bug'); END"
        )

    # The request timeout would end the wait with the same outcome.
    async with asyncio.timeout(orders.client._rpc_client.request_timeout * 0.9):
        outcome = await orders.place("x", PAY)

    assert (outcome.confirmed, outcome.settled, orders.xids) == (True, False, ["x"])


@on(ASYNC)
async def test_cancelled_task_leaves_no_order_and_no_payment(orders: Orders, world: World) -> None:
    placing = asyncio.create_task(orders.place("x", HELD))
    await until(world.bank.holding.is_set)
    placing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await placing
    world.bank.release.set()

    assert (await orders.client.wait("x")).cancelled
    assert (orders.xids, world.bank.account) == ([], UNPAID)


@on(["sqlite"])
async def test_repeated_request_writes_nothing_after_cleanup(orders: Orders, world: World) -> None:
    await orders.place("x", PAY)

    def place_with_another_journal() -> None:
        with (
            Environment([orders.participant, world.bank.participant]),
            pytest.raises(errors.XidConflict, match="the fence has a row"),
        ):
            orders._place("x", [PAY], True)

    with pytest.raises(XidReused):
        await asyncio.to_thread(place_with_another_journal)
    orders.store.clock.us += 2 * 3600 * 10**6
    await asyncio.to_thread(clean_up, orders.fence.inspect, {"x": CLOSED}, participant="shop")
    assert not orders.store.keys()

    assert (await orders.place("x", PAY)).confirmed
    assert (orders.xids, world.bank.account) == (["x"], PAID)


@on(["sqlite"])
async def test_reconcile_leaves_a_lost_order_to_an_operator(orders: Orders, world: World) -> None:
    orders.fence.now = world.bank.fence.now
    await orders.place("x", PAY)
    assert (await cli.run("reconcile", server=world.endpoint)).code == 0
    orders.sql("DELETE FROM orders")
    orders.sql("DELETE FROM trypact_fence WHERE xid = 'x'")

    repair = ("reconcile", "--apply", "--action", "shop.local_commit", "--reason", "restored")
    assert (await cli.run(*repair, server=world.endpoint)).code != 0

    assert "stuck" in (await cli.run("tx", "show", "x", server=world.endpoint)).out
    with pytest.raises(errors.ParticipantError, match="lacks its commit"):
        await orders.place("x", PAY)


@on(["sqlite"])
async def test_token_needs_the_scope_of_the_local_commit(
    orders: Orders, world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def create(name: str, *scopes: str, token: str = "") -> str:
        options = [f"--scope={scope}" for scope in scopes]
        created = await cli.run(
            "token", "create", name, *options, server=world.endpoint, token=token
        )
        return created.out.strip()

    admin = await create("admin", "admin")
    monkeypatch.setenv("TRYPACT_TOKEN", await create("shop", "initiator:bank.*", token=admin))

    with pytest.raises(errors.NotAllowed, match=r"initiator:shop\.local_commit"):
        await orders.place("x", PAY)
    assert (orders.xids, world.bank.account) == ([], UNPAID)


@on(["sqlite with an ordinary engine", "postgresql", "mysql", "mariadb"])
async def test_unsupported_session_is_rejected_before_any_request(
    orders: Orders, world: World, tmp_path: Path
) -> None:
    engine = orders.engine
    other = sqlite_engine(tmp_path / "other.db")
    option = {"isolation_level": None} if engine.name == "sqlite" else {"autocommit": True}
    in_autocommit = create_engine(engine.url, connect_args=option)

    def rejects(why: str, handle: Any, *branches: trypact.Branch, **options: Any) -> None:
        with handle:
            if isinstance(handle, Session):
                write(handle, "x")
            with pytest.raises(errors.InvalidRequest, match=why):
                orders.sync_client.execute(
                    "order", [PAY, *branches], xid="x", commit=handle, **options
                )
            handle.commit()

    def check() -> None:
        rejects("autocommit", Session(engine.execution_options(isolation_level="AUTOCOMMIT")))
        rejects("autocommit", Session(in_autocommit))
        rejects("same engine", Session(other))
        rejects("savepoint", Session(engine).begin_nested().session)
        rejects("savepoint", engine.connect().begin_nested().connection)
        rejects("only pivot", Session(engine), trypact.saga("bank.pay", pivot=True))
        rejects("another id", Session(engine), trypact.saga("bank.pay", id="local_commit"))
        rejects("wait_until", Session(engine), wait_until="begun")
        rejects("timeout", Session(engine), timeout=-1)
        with engine.connect() as connection:
            connection.begin()
            rejects("has joined", Session(connection))
        with Session(engine) as session:
            session.connection({"bind": other})
            rejects("several engines", session)
        if engine.name == "sqlite":
            rejects("write lock", Session(engine), trypact.saga("shop.count"))
            stray = create_engine(engine.url, creator=lambda: sqlite3.connect(tmp_path / "bank.db"))
            rejects("same engine", Session(stray))
            stray.dispose()

    await asyncio.to_thread(check)
    with pytest.raises(errors.InvalidRequest, match="SyncClient"):
        await orders.client.execute("order", [PAY], xid="x", commit=Session(engine))
    other.dispose()
    in_autocommit.dispose()

    assert (await orders.client.decision("x")).decision == "unknown"
    assert (orders.xids, orders.store.keys()) == ([], set())


@on(["django sqlite"])
async def test_django_needs_a_function_outside_of_atomic(orders: Orders) -> None:
    place = partial(orders.sync_client.execute, "order", [PAY], xid="x")

    async def asave() -> None: ...

    def check() -> None:
        alias = orders.store.alias
        for unfinished in (asave, partial(asave), lambda: asyncio.to_thread(print)):
            with pytest.raises(errors.ParticipantError, match="never awaited"):
                place(commit=unfinished)
        for wrong in (connections[alias], transaction.atomic(alias), None, scoped_session(Session)):
            with pytest.raises(errors.InvalidRequest, match="a function"):
                place(commit=wrong)
        with pytest.raises(ZeroDivisionError):
            place(commit=lambda: 1 / 0)
        with transaction.atomic(alias), pytest.raises(errors.InvalidRequest, match="non_atomic"):
            place(commit=lambda: None, independent=True)
        connections[alias].close()

    await asyncio.to_thread(check)

    assert (await orders.client.decision("x")).decision == "unknown"
    assert not orders.store.keys()


def test_pivot_reads_the_database_in_which_its_tenant_has_committed(tmp_path: Path) -> None:
    engines = {name: sqlite_engine(tmp_path / f"{name}.db") for name in "ab"}
    fences = {name: SqlAlchemyFence(engine) for name, engine in engines.items()}
    for name, fence in fences.items():
        fence.create_tables()
        Base.metadata.create_all(engines[name])
    # Each entry is used once, so a second choice for the pivot's Try would refuse it.
    directory = {"acme": "b", "other": "a"}
    shop = trypact.Participant(
        "shop", fence=fences, database=lambda call: directory.pop(call.metadata["tenant"])
    )

    with Environment([shop], participant=shop) as env, Session(engines["b"]) as session:
        for tenant, why in (("other", "same engine"), ("unknown", "no database")):
            write(session, tenant)
            with pytest.raises(errors.InvalidRequest, match=why):
                env.execute("order", [], metadata={"tenant": tenant}, commit=session)
        write(session, "acme")
        scoped = scoped_session(lambda: session)
        assert env.execute("order", [], metadata={"tenant": "acme"}, commit=scoped).confirmed
        assert [order.xid for order in session.query(Order)] == ["acme"]
    for engine in engines.values():
        engine.dispose()


async def test_waiting_pivots_leave_workers_for_other_handlers(
    postgres_engine: Callable[..., Any], world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Neither a spare worker nor the end of a lock wait may rescue the other handlers.
    monkeypatch.setattr("trypact._participant.calls.scheduler.STALL_S", 1e6)
    monkeypatch.setattr(LockWaits, "limit_ms", lambda *_: 10**6)
    engine = postgres_engine()
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    shop = trypact.Participant("shop", fence=fence, workers=2)
    shop.saga("check", compensation=False)(lambda call, connection: None)
    stalled: list[Session] = []
    resumed = threading.Event()

    class StallingSession(Session):
        def commit(self) -> None:
            stalled.append(self)
            resumed.wait()
            super().commit()

    with trypact.SyncClient(world.endpoint, participant=shop) as client:
        place = partial(asyncio.to_thread, client.execute, "order")
        async with shop.serve(coordinator=world.endpoint) as server:
            await server.wait_registered()
            sessions = [StallingSession(engine).begin().session for _ in range(3)]
            placing = asyncio.gather(*(place([], commit=session) for session in sessions))
            try:
                await until(lambda: len(stalled) == 3)
                for _ in range(2):
                    assert (await place([trypact.saga("shop.check")])).confirmed
            finally:
                resumed.set()
            assert all(outcome.confirmed for outcome in await placing)
