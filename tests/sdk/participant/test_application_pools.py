"""A participant beside an application that uses up its threads or connections.

Bursts of orders are tested under real web servers, in http/test_own_participant.py.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import trypact
from trypact import tcc
from trypact.fence import sqlite_engine

from tests.support.waiting import SECONDS_MAX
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


async def test_caller_may_hold_the_last_connection_of_the_engine(
    world: World, client: trypact.Client, tmp_path: Path
) -> None:
    bank = Bank(sqlite_engine(tmp_path / "small.db", pool_size=2, max_overflow=0))

    async with bank.participant.serve(coordinator=world.endpoint) as server:
        await server.wait_registered()
        with bank.engine.connect(), bank.engine.connect():
            assert (await client.execute("order", [FREEZE])).settled
    bank.engine.dispose()
