"""The SDK's threads, streams and connections beside a neighbour that is down or hangs."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from sqlalchemy.ext.asyncio import create_async_engine
from trypact.fence import (
    AsyncSqlAlchemyFence,
    SqlAlchemyFence,
    postgresql_engine,
    sqlite_engine,
)
from trypact.inbox import Consumer, Inbox
from trypact.outbox import Delivered, Message

from tests.support.http_participant import deployed, serving
from tests.support.inbox import Delivery
from tests.support.outbox import OutboxDatabase
from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.processes

QUICK = [trypact.tcc("bank.book")]


class HangingParticipant:
    """A participant with the default workers and pool, whose action `pay` hangs in its Try."""

    def __init__(self, fence: Any) -> None:
        self.participant = trypact.Participant("bank", fence=fence)
        self.hanging: list[str] = []
        self.released = threading.Event()

        def run(call: trypact.Call[Any], connection: Any) -> None:
            if call.request == "hang":
                self.hanging.append(call.xid)
                self.released.wait()

        async def run_async(call: trypact.Call[Any], connection: Any) -> None:
            if call.request == "hang":
                self.hanging.append(call.xid)
                await until(self.released.is_set, seconds_max=2 * SECONDS_MAX)

        handler = staticmethod(run_async if self.participant.fence.is_async else run)
        for verb in ("pay", "book"):
            handlers = dict.fromkeys(("try_", "confirm", "cancel"), handler)
            self.participant.tcc(verb, call_timeout=4 * SECONDS_MAX)(type(verb, (), handlers))


@pytest.mark.one_case
@pytest.mark.parametrize("form", ["sync", "async"])
@pytest.mark.parametrize("front", ["grpc", "http"])
async def test_participant_serves_other_handlers_while_a_try_occupies_all_workers(
    front: str, form: str, postgres_url: str, tmp_path: Path
) -> None:
    engine = postgresql_engine(postgres_url)
    async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
    SqlAlchemyFence(engine).create_tables()
    bank = HangingParticipant(
        SqlAlchemyFence(engine) if form == "sync" else AsyncSqlAlchemyFence(async_engine)
    )
    async with (
        deployed(tmp_path, heartbeat_timeout_ms="60s") as site,
        serving(site, bank.participant, front),
    ):
        execute = partial(site.client.execute, "order", independent=True)
        try:
            async with site.client.transaction("order") as tx:
                await tx.try_("bank.pay")
                hung = asyncio.gather(
                    *(execute([trypact.tcc("bank.pay", "hang")]) for _ in range(40))
                )
                await until(lambda: len(bank.hanging) == 8)
            outcomes = [await site.client.get(tx.xid), await execute(QUICK)]
            outcomes += await asyncio.gather(*(execute(QUICK) for _ in range(20)))

            assert all(outcome.confirmed and outcome.settled for outcome in outcomes)
            assert len(bank.hanging) == 8
        finally:
            bank.released.set()
        await hung
    engine.dispose()
    await async_engine.dispose()


@pytest.mark.one_case
@pytest.mark.parametrize("form", ["sync", "async"])
async def test_client_executes_transactions_while_it_retries_rejected_ones(
    form: str, tmp_path: Path
) -> None:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "bank.db"))
    fence.create_tables()
    down, loop = [trypact.tcc("limits.use")], asyncio.get_running_loop()
    async with (
        deployed(tmp_path, heartbeat_timeout_ms="60s") as site,
        serving(site, HangingParticipant(fence).participant, "grpc"),
    ):
        await site.add(f"http://{free_address()}/")
        timeout = {"request_timeout": 4 * SECONDS_MAX}
        impatient = trypact.Client(site.server.address, request_timeout=0.4)

        async def is_rejected() -> bool:
            begin = partial(impatient.execute, "order", down, wait_until="begun")
            results = await asyncio.gather(*(begin() for _ in range(50)), return_exceptions=True)
            return any(isinstance(each, trypact.errors.Overloaded) for each in results)

        async with impatient:
            await until(is_rejected, period_s=0.2)
        with ThreadPoolExecutor(60) as threads:
            async with contextlib.AsyncExitStack() as stack:
                execute: Any
                if form == "sync":
                    sync = stack.enter_context(trypact.SyncClient(site.server.address, **timeout))
                    execute = partial(loop.run_in_executor, threads, sync.execute, "order")
                else:
                    client = trypact.Client(site.server.address, **timeout)
                    execute = partial((await stack.enter_async_context(client)).execute, "order")
                rejected = asyncio.gather(
                    *(execute(down) for _ in range(40)), return_exceptions=True
                )
                async with asyncio.timeout(SECONDS_MAX):
                    outcomes = [await execute(QUICK) for _ in range(3)]
                    outcomes += await asyncio.gather(*(execute(QUICK) for _ in range(20)))

                assert all(outcome.confirmed for outcome in outcomes)
                assert not rejected.done()
            await rejected


async def test_relay_and_consumer_work_while_the_handlers_of_other_consumers_hang(
    postgres_url: str,
) -> None:
    # As on a machine with one core.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(5))
    shop, inbox = OutboxDatabase(postgresql_engine(postgres_url), None), Inbox("shipping")
    with shop.engine.begin() as connection:
        inbox.create_tables(connection)
    hanging, released = [], threading.Event()

    def handler(message: Message, connection: sa.Connection) -> None:
        if message.topic == "slow":
            hanging.append(message)
            released.wait()

    def consume(topic: str) -> Any:
        return Consumer(shop.engine, inbox, handler).handle(Delivery(Message(topic)))

    shop.order("order.paid")
    hung = asyncio.gather(*(consume("slow") for _ in range(5)))
    try:
        await until(lambda: len(hanging) == 5)
        async with asyncio.timeout(SECONDS_MAX):
            assert await consume("quick")
            assert await shop.relay().publish_batch() == [Delivered()]
    finally:
        released.set()
    await hung
    shop.engine.dispose()
