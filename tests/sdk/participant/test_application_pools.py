"""A participant beside an application that uses up its threads or connections.

The rejected shapes are tested under real web servers, in http/test_own_participant.py.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
import trypact
from fastapi import FastAPI
from trypact import tcc
from trypact.fence import sqlite_engine
from trypact.participant.calls import own_callers
from trypact.testing import Environment

from tests.support.waiting import SECONDS_MAX, until
from tests.support.world import Bank, World

FREEZE = tcc("bank.freeze", {"amount": 1})


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """A running coordinator, with which the bank has not registered."""
    world = World(tmp_path)
    await world.start()
    yield world
    await world.stop()
    world.bank.engine.dispose()


@pytest.fixture
async def client(world: World) -> AsyncIterator[trypact.Client]:
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        yield client


@contextmanager
def occupied_default_executor() -> Iterator[None]:
    """Block all its threads, as calls of a SyncClient in `asyncio.to_thread` would."""
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    released = threading.Event()
    loop.run_in_executor(None, released.wait)
    try:
        yield
    finally:
        released.set()


async def test_participant_and_client_need_no_thread_of_the_default_executor(
    world: World, client: trypact.Client
) -> None:
    bank = world.bank
    coordinator = world.endpoint.replace("127.0.0.1", "localhost")
    pending = tcc("bank.freeze", {"amount": 0, "pending": True})

    with occupied_default_executor():
        async with (
            asyncio.timeout(SECONDS_MAX),
            bank.participant.serve("0.0.0.0:0", coordinator=coordinator) as server,
        ):
            await server.wait_registered()
            order = asyncio.create_task(client.execute("order", [pending], xid="x"))
            await bank.until(lambda: ("try", "freeze") in bank.calls)
            await bank.participant.completer(client).run("x", "freeze", "try", lambda _: None)

            assert (await order).confirmed


async def test_caller_outside_a_web_request_may_hold_a_connection(
    world: World, client: trypact.Client
) -> None:
    async with world.bank.participant.serve(coordinator=world.endpoint) as server:
        await server.wait_registered()
        with world.bank.engine.connect():
            assert (await client.execute("order", [FREEZE])).settled


async def test_request_may_hold_a_connection_in_a_test_environment(world: World) -> None:
    bank = world.bank
    app = FastAPI()
    app.add_route("/trypact", bank.participant.asgi())

    @app.post("/order")
    async def order() -> bool:
        with bank.engine.connect():
            async with env.transaction("order") as tx:
                await tx.try_("bank.freeze", {"amount": 1})
        return tx.outcome.confirmed

    async with (
        Environment([bank.participant]) as env,
        httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http,
    ):
        assert (await http.post("http://shop/order")).json() is True


async def test_caller_is_admitted_when_a_slow_handler_has_the_last_connection(
    world: World, client: trypact.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bank = Bank(sqlite_engine(tmp_path / "small.db", pool_size=1, max_overflow=0))

    async with bank.participant.serve(coordinator=world.endpoint) as server:
        await server.wait_registered()
        slow = [tcc("bank.freeze", {"amount": 1, "hold": True})]
        first = asyncio.create_task(client.execute("order", slow))
        await until(bank.holding.is_set)
        # Set earlier, this would reject the first caller if the connection were briefly in use.
        monkeypatch.setattr(own_callers, "_STANDSTILL_POLLS", 1)
        second = asyncio.create_task(client.execute("order", [FREEZE], xid="second"))

        async def has_begun() -> bool:
            return second.done() or (await client.decision("second")).decision != "unknown"

        await until(has_begun)
        bank.release.set()

        assert [outcome.confirmed for outcome in await asyncio.gather(first, second)] == [True] * 2
    bank.engine.dispose()
