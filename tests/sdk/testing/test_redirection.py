"""Clients and servers in a test: their threads, the order of fixtures, and reused xids."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import fastapi
import pytest
import trypact
from starlette.testclient import TestClient
from trypact import saga, tcc
from trypact.contrib.fastapi import Trypact
from trypact.fence import sqlite_engine
from trypact.outbox import BranchPublisher, transaction_message
from trypact.testing import Environment, XidReused, _redirection

from tests.sdk.testing.warehouse import Warehouse
from tests.support.world import Bank, World, freeze

pytestmark = pytest.mark.long

NOWHERE = "127.0.0.1:1"
FENCES = (
    "sqlite",
    "aiosqlite",
    "psycopg",
    "mariadb",
    "django sqlite",
    "redis",
    "mongodb",
    "external",
)
PAY = tcc("bank.freeze", freeze(10))
RESERVE = tcc("warehouse.reserve", {"pieces": 1})


@pytest.fixture
async def bank(tmp_path: Path) -> AsyncIterator[Bank]:
    bank = Bank(sqlite_engine(tmp_path / "test-bank.db"))
    yield bank
    bank.engine.dispose()


@pytest.mark.parametrize("block", ["with", "async with"])
async def test_connected_clients_call_the_environment_from_any_thread(
    world: World, client: trypact.Client, bank: Bank, block: str
) -> None:
    def join(headers: Any) -> None:
        with blocking.joined(headers.items()) as tx:
            tx.try_("bank.freeze", freeze(10))

    async def use_clients() -> None:
        await client.ping()
        await asyncio.to_thread(asyncio.run, client.execute("order", [PAY]))
        async with client.transaction("order", requires=["bank"]) as tx:
            call = await tx.outgoing("pay")
            await asyncio.to_thread(join, call.headers)
            call.set_status(200)
        await BranchPublisher(client).publish([transaction_message("order", [PAY], xid="relayed")])
        await client.wait("relayed")
        pending = saga("bank.pay", freeze(0, pending=True))
        await client.execute("order", [pending], xid="x", wait_until="begun")
        with pytest.raises(trypact.OutcomeUnknown):
            await client.wait("x", request_timeout=1)
        complete = bank.participant.completer(blocking).complete
        assert (await asyncio.to_thread(complete, "x", "pay", "try")).reported

    with trypact.SyncClient(world.endpoint) as blocking:
        await client.ping()
        await asyncio.to_thread(blocking.ping)
        if block == "with":
            with Environment([bank.participant]):
                await use_clients()
        else:
            async with Environment([bank.participant]):
                await use_clients()

    assert (bank.account, world.bank.calls) == ((70, 0), [])
    await client.execute("order", [PAY])
    assert world.bank.account == (90, 0)


async def test_listed_participant_replaces_a_served_one(world: World, bank: Bank) -> None:
    async with (
        Environment([bank.participant]) as env,
        world.bank.participant.serve(coordinator=NOWHERE) as server,
    ):
        await server.wait_registered()
        await env.execute("order", [PAY])

    assert (bank.account, world.bank.calls) == ((90, 0), [])


async def test_blocking_handler_can_use_a_client(bank: Bank, warehouse: Warehouse) -> None:
    @warehouse.participant.saga("buy", compensation=False)
    def buy(call: object, connection: object) -> None:
        trypact.SyncClient(NOWHERE).execute("pay", [PAY])

    async with Environment([bank.participant, warehouse.participant]) as env:
        await env.execute("order", [saga("warehouse.buy")])

    assert bank.account == (90, 0)


@pytest.fixture
def app(warehouse: Warehouse) -> fastapi.FastAPI:
    app = fastapi.FastAPI()
    pact = Trypact(app, participants=[warehouse.participant], coordinator=NOWHERE)

    @app.put("/")
    async def order() -> None:
        await pact.client.execute("order", [RESERVE])

    return app


@pytest.fixture
def web(app: fastapi.FastAPI) -> Iterator[TestClient]:
    with TestClient(app) as web:
        yield web
        with pytest.raises(trypact.CoordinatorUnavailable, match="no open environment"):
            trypact.SyncClient(NOWHERE).ping()


def test_lifespan_can_surround_the_fixture(
    web: TestClient, trypact_env: Any, warehouse: Warehouse, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        assert web.put("/").status_code == 503
        with trypact_env() as env:
            env.faults("warehouse.reserve").lose_reply()
            assert web.put("/").status_code == 200

    assert "no open environment" in caplog.text
    assert warehouse.shelf == (8, 0, 2)


async def test_blocked_environment_fails_instead_of_hanging(
    app: fastapi.FastAPI, warehouse: Warehouse, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_redirection, "START_TIMEOUT_S", 0.01)

    with pytest.raises(trypact.CoordinatorUnavailable, match="`with` instead of `async with`"):
        async with Environment([warehouse.participant]):
            TestClient(app).put("/")


async def test_end_of_the_environment_releases_a_waiting_thread(bank: Bank) -> None:
    execute = trypact.SyncClient(NOWHERE).execute
    held = tcc("bank.freeze", freeze(10, hold=True))
    async with Environment([bank.participant]):
        waiting = asyncio.create_task(asyncio.to_thread(execute, "order", [held]))
        waiting.add_done_callback(lambda _: bank.release.set())
        await bank.until(lambda: bool(bank.calls))

    with pytest.raises(trypact.CoordinatorUnavailable, match="no open environment"):
        await waiting


@pytest.mark.parametrize("store", FENCES, indirect=True)
async def test_xid_of_an_earlier_environment_is_an_error(store: Any) -> None:
    async def do_nothing(call: object, handle: object) -> None: ...

    fence = getattr(store, "asynchronous", store.fence)
    shop = trypact.Participant("shop", fence=fence)
    handler = do_nothing if fence.is_async else lambda call, handle: None
    shop.saga("step", compensation=False)(handler)
    async with Environment([shop]) as env:
        env.faults("shop.step").lose_reply()
        for _ in range(2):
            await env.execute("order", [saga("shop.step")], xid="x")
            await env.restart()
    status = store.status()

    with pytest.raises(XidReused, match="'x'"):
        async with Environment([shop]) as env:
            (result,) = await asyncio.gather(
                env.execute("order", [saga("shop.step")], xid="x"), return_exceptions=True
            )
            await env.run_until_idle()

    assert "XID_REUSED" in str(result)
    assert store.status() == status
