"""Views with the usual test client of each framework, beside a real coordinator."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import django.test
import fastapi
import flask
import httpx
import pytest
import trypact
from django.db import connections
from django.db.transaction import atomic
from django.http import HttpResponse
from django.urls import path
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from starlette.testclient import TestClient
from trypact.contrib import fastapi as for_fastapi
from trypact.contrib import flask as for_flask
from trypact.django._service import service
from trypact.fence import AsyncSqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, XidReused, assert_atomic

from tests.support.databases import execute, update
from tests.support.world import Bank, World, freeze

pytestmark = pytest.mark.long

ASYNC = ("aiosqlite", "asyncpg", "psycopg, async")
DJANGO = ("django sqlite", "django postgresql")
SELL = update(sold=1)
# The xid, the amount and the status: an order, its repetition, a refusal and another order.
REQUESTS = (("a", 10, 200), ("a", 10, 200), ("b", 999, 409), ("c", 10, 200))
on = partial(pytest.mark.parametrize, "store", indirect=True)


def branches(amount: int) -> list[trypact.Branch]:
    return [trypact.tcc("bank.freeze", freeze(amount))]


class Site:
    """An application whose view sells a piece if and only if the bank is paid."""

    own: trypact.Participant[Any]

    def __init__(self, store: Any, server: str, bank: Bank) -> None:
        self.store = store
        self.server = server
        self.bank = bank

    def fastapi(self, *, has_pool: bool) -> fastapi.FastAPI:
        engine = self.store.async_engine
        self.engine = engine = create_async_engine(engine.url) if has_pool else engine
        fence = AsyncSqlAlchemyFence(engine)
        self.own = trypact.Participant("shop", fence=fence)

        @asynccontextmanager
        async def lifespan(app: object) -> AsyncIterator[None]:
            await fence.create_tables()
            yield
            await engine.dispose()

        app = fastapi.FastAPI(lifespan=lifespan)
        # The real coordinator has this port, so the participant cannot listen on it.
        pact = for_fastapi.Trypact(
            app, participants=[self.own], coordinator=self.server, listen=self.server
        )

        @app.put("/{xid}/{amount}")
        async def order(xid: str, amount: int) -> None:
            async def store(tx: object, connection: Any) -> None:
                await connection.execute(text(SELL))

            await pact.client.execute("order", branches(amount), xid=xid, store=store)

        return app

    def flask(self) -> flask.Flask:
        self.own = trypact.Participant("shop", fence=self.store.fence)
        app = flask.Flask("shop")
        pact = for_flask.Trypact(app, participants=[self.own], coordinator=self.server)

        @app.put("/<xid>/<int:amount>")
        def order(xid: str, amount: int) -> str:
            pact.client.execute("order", branches(amount), xid=xid, store=sell)
            return ""

        return app

    @contextmanager
    def django(self) -> Iterator[None]:
        def order(request: object, xid: str, amount: int) -> HttpResponse:
            connection = connections[self.store.alias]
            try:
                service().sync_client.execute("order", branches(amount), xid=xid, store=sell)
            finally:
                connection.close()
            return HttpResponse()

        async def state(request: object, xid: str) -> HttpResponse:
            return HttpResponse(str((await service().async_client.get(xid)).state))

        self.own = trypact.Participant("shop", fence=self.store.fence)
        self.urlpatterns = [path("<xid>/<int:amount>", order), path("<xid>", state)]
        with django.test.override_settings(
            ROOT_URLCONF=self,
            ALLOWED_HOSTS=["testserver"],
            MIDDLEWARE=["trypact.django.TrypactMiddleware"],
            TRYPACT={"COORDINATOR": self.server},
        ):
            service.cache_clear()
            service().declare([self.own])
            try:
                yield
            finally:
                service.cache_clear()

    def environment(self) -> Environment:
        return Environment([self.own, self.bank.participant])

    def order(self, env: Any, put: Callable[[str], Any]) -> None:
        add_faults(env)
        for xid, amount, status in REQUESTS:
            assert put(f"/{xid}/{amount}").status_code == status, env.timeline()
        env.run(self.audit)

    async def order_async(self, env: Environment, put: Callable[[str], Awaitable[Any]]) -> None:
        add_faults(env)
        for xid, amount, status in REQUESTS:
            assert (await put(f"/{xid}/{amount}")).status_code == status, env.timeline()
        await self.audit(env)

    async def audit(self, env: Environment) -> None:
        await assert_atomic(env)
        assert (self.store.stock()[2], self.bank.account) == (2, (80, 0))
        assert env.timeline().count("reply lost") == 2
        # A retry would hide a connection of another event loop.
        assert "returned an error" not in env.timeline()


def sell(tx: object, connection: Any) -> None:
    execute(connection, SELL)


def add_faults(env: Environment) -> None:
    env.faults("bank.freeze", "try").lose_reply()
    env.faults("bank.freeze", "confirm").lose_reply()


@pytest.fixture
async def site(
    store: Any,
    world: World,
    client: trypact.Client,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> AsyncIterator[Site]:
    """A site whose real coordinator must receive neither a transaction nor a registration."""
    bank = Bank(sqlite_engine(tmp_path / "test-bank.db"))
    yield Site(store, world.endpoint, bank)
    bank.engine.dispose()
    assert not world.bank.calls
    assert "shop.local_commit" not in await client.actions()
    assert {str(each.decision) for each in await client.decisions(["a", "b", "c"])} == {"unknown"}
    assert not [each for each in caplog.get_records("call") if each.name.startswith("sqlalchemy")]


@on(ASYNC)
async def test_starlette_client_with_a_lifespan_needs_no_listed_participant(site: Site) -> None:
    def blocking_part() -> None:
        app = site.fastapi(has_pool=True)
        with Environment([site.bank.participant]) as env, TestClient(app) as web:
            site.order(env, web.put)

    await asyncio.to_thread(blocking_part)


@on(ASYNC)
async def test_async_fence_moves_between_lifespans_and_the_environment(site: Site) -> None:
    def blocking_part() -> None:
        app = site.fastapi(has_pool=True)
        loops = []

        @site.own.saga("note", compensation=False)
        async def note(call: object, connection: object) -> None:
            loops.append(asyncio.get_running_loop())

        for xid in "ab":
            with site.environment() as env:
                send = partial(env.execute, "note", [trypact.saga("shop.note")])
                send()
                with TestClient(app) as web:
                    assert web.put(f"/{xid}/10").status_code == 200
                    send()
                    assert web.portal is not None
                    assert loops[-1] is web.portal.call(asyncio.get_running_loop)
                send()
                assert "returned an error" not in env.timeline()

    await asyncio.to_thread(blocking_part)


@on(ASYNC)
async def test_starlette_client_without_a_lifespan_calls_the_environment(site: Site) -> None:
    def blocking_part() -> None:
        # Each request has a new event loop, so asyncpg allows no pool even without trypact.
        app = site.fastapi(has_pool=site.store.async_engine.driver != "asyncpg")
        with site.environment() as env:
            site.order(env, TestClient(app).put)

    await asyncio.to_thread(blocking_part)
    await site.engine.dispose()


@on(ASYNC)
async def test_asgi_transport_calls_the_environment(site: Site) -> None:
    transport = httpx.ASGITransport(site.fastapi(has_pool=True))
    async with (
        site.environment() as env,
        httpx.AsyncClient(transport=transport, base_url="http://test") as web,
    ):
        await site.order_async(env, web.put)
    await site.engine.dispose()


@on(ASYNC)
async def test_concurrent_requests_commit_once_each(site: Site) -> None:
    transport = httpx.ASGITransport(site.fastapi(has_pool=True))
    async with (
        site.environment() as env,
        httpx.AsyncClient(transport=transport, base_url="http://test") as web,
    ):
        responses = await asyncio.gather(*(web.put(f"/{xid}/10") for xid in "aac"))
        assert [each.status_code for each in responses] == [200] * 3, env.timeline()
        await assert_atomic(env)
    assert (site.store.stock()[2], site.bank.account) == (2, (80, 0))
    await site.engine.dispose()


@on(["sqlite", "postgresql"])
async def test_flask_client_calls_the_environment_and_shows_a_reused_xid(site: Site) -> None:
    def blocking_part() -> None:
        web = site.flask().test_client()
        with site.environment() as env:
            site.order(env, web.put)
        # The shop's fence has a row of "a", and only the bank's fence has a row of "b".
        for xid in "ab":
            with pytest.raises(XidReused, match=f"'{xid}'"), site.environment():
                web.put(f"/{xid}/10")

    await asyncio.to_thread(blocking_part)


@on(DJANGO)
async def test_django_client_calls_the_environment(site: Site) -> None:
    def blocking_part() -> None:
        with site.django(), site.environment() as env:
            site.order(env, django.test.Client().put)
            assert django.test.Client().get("/a").content == b"confirmed"

    await asyncio.to_thread(blocking_part)


@on(["django sqlite"])
@pytest.mark.filterwarnings("error::UserWarning")
def test_environment_warns_inside_a_transaction_of_django(store: Any) -> None:
    shop = trypact.Participant("shop", fence=store.fence)
    shop.local_commits()

    with Environment([shop]):
        pass
    with atomic(store.alias), pytest.warns(match="TransactionTestCase"), Environment([shop]):
        pass


@on(DJANGO)
async def test_django_async_client_calls_the_environment(site: Site) -> None:
    with site.django():
        async with site.environment() as env:
            await site.order_async(env, django.test.AsyncClient().put)
            assert (await django.test.AsyncClient().get("/a")).content == b"confirmed"


@on(["sqlite"])
async def test_virtual_time_stands_still_during_a_local_commit(site: Site) -> None:
    """Another thread advances the time, which would end the coordinator's wait for the report."""
    site.own = trypact.Participant("shop", fence=site.store.fence)

    def blocking_part() -> None:
        with (
            trypact.SyncClient(site.server, participant=site.own) as client,
            site.environment() as env,
            ThreadPoolExecutor() as threads,
        ):

            def count_instants(tx: object, connection: object) -> int:
                threads.submit(env.advance, minutes=1)
                # Each reading lets the environment's event loop run.
                return len({env.run(lambda env: env.elapsed) for _ in range(50)})

            assert client.execute("order", branches(10), store=count_instants).value == 1

    await asyncio.to_thread(blocking_part)
