"""Messages that kill their consumer cost no other message, although RabbitMQ counts each crash."""

import asyncio
import contextlib
from pathlib import Path

import pytest
from sqlalchemy import select
from trypact.fence import async_sqlite_engine, sqlite_engine
from trypact.inbox import Consumer, Inbox, State
from trypact.outbox import Delivered, Message, RabbitPublisher, RabbitSubscription, connect_rabbitmq

from tests.support.waiting import SECONDS_MAX

HEALTHY = 12


async def declared(connection, name):
    channel = await connection.channel()
    arguments = {"x-queue-type": "quorum"}
    return await channel.declare_queue(name, durable=True, arguments=arguments)


async def with_run(consumer, subscription):
    await consumer.run(subscription)


async def with_handle(consumer, subscription):
    async for delivery in subscription:
        await consumer.handle(delivery)


@pytest.mark.one_case
@pytest.mark.parametrize("consume", [with_run, with_handle])
async def test_quorum_queue_drops_no_message_behind_those_that_crash(
    rabbitmq_server, tmp_path: Path, consume
):
    name, deadly, handled = f"crashes-{consume.__name__}", 10, set()
    inbox, engine = Inbox("warehouse"), async_sqlite_engine(tmp_path / "inbox.db")
    observer = sqlite_engine(tmp_path / "inbox.db")
    with observer.begin() as connection:
        inbox.create_tables(connection)
    async with await connect_rabbitmq(rabbitmq_server.url) as broker:
        publisher = RabbitPublisher((await declared(broker, name)).channel.default_exchange)
        for number in range(deadly + HEALTHY):
            assert await publisher.publish([Message(name, number)]) == [Delivered()]
    ended = asyncio.Event()

    async def ship(message, connection):
        if message.read() >= deadly:
            handled.add(message.read())
        if message.read() < deadly or len(handled) == HEALTHY:
            # As after a kill, nothing records an outcome.
            ended.set()
            await asyncio.Event().wait()

    async with asyncio.timeout(SECONDS_MAX):
        while len(handled) < HEALTHY:
            ended.clear()
            async with await connect_rabbitmq(rabbitmq_server.url) as broker:
                subscription = RabbitSubscription(await declared(broker, name))
                running = asyncio.create_task(consume(Consumer(engine, inbox, ship), subscription))
                await ended.wait()
            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running

    with observer.begin() as connection:
        stored = select(inbox.table.c.payload).where(inbox.table.c.state == State.PROCESSING)
        payloads = set(connection.scalars(stored))
    assert payloads >= {b"%d" % number for number in range(deadly)}
    observer.dispose()
    await engine.dispose()
