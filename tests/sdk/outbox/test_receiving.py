"""Subscriptions and deliveries of Redis Streams, NATS JetStream and RabbitMQ."""

import asyncio
import contextlib
import itertools
import subprocess
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import aio_pika
import nats
import pytest
import trypact
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisClusterException, ResponseError
from sqlalchemy import Connection
from trypact._drivers.redis.server import BLOCK_S_MAX
from trypact.errors import InvalidRequest
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import (
    Delivered,
    Failed,
    JetStreamPublisher,
    JetStreamSubscription,
    Message,
    Outbox,
    RabbitPublisher,
    RabbitSubscription,
    RedisPublisher,
    RedisSubscription,
    Relay,
    Unknown,
)

from tests.support.outbox import RecordingPublisher
from tests.support.servers.nats import NatsServer
from tests.support.servers.rabbitmq import RabbitMqServer
from tests.support.servers.redis import DEPLOYMENTS, RedisDeployment, RedisServer
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

TOPIC = "order.paid"
_numbers = itertools.count(1)


@pytest.fixture(params=DEPLOYMENTS)
def servers(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(DEPLOYMENTS[request.param])


@pytest.fixture(params=[("redis", 2), *((name, 3) for name in DEPLOYMENTS)], ids=str)
async def client(request: pytest.FixtureRequest) -> AsyncIterator[Redis]:
    """Yield a client of each deployment, and also one for RESP2, whose replies differ."""
    name, protocol = request.param
    async with request.getfixturevalue(DEPLOYMENTS[name]).async_client(protocol=protocol) as client:
        yield client


@pytest.fixture
def prefix() -> str:
    return f"receiving{next(_numbers)}:"


async def first_of(subscription: RedisSubscription) -> Delivery:
    async with asyncio.timeout(SECONDS_MAX):
        return await anext(aiter(subscription))


async def test_redis_subscription_claims_unacknowledged_entries(client: Redis, prefix: str) -> None:
    message = Message(TOPIC, {"order": 17}, key="17", tag="books", group="orders")
    await RedisPublisher(client, prefix=prefix, replicas=0).publish([message])
    first_consumer = RedisSubscription(client, TOPIC, "members", "members-1", prefix=prefix)
    second_consumer = RedisSubscription(
        client, TOPIC, "members", "members-2", prefix=prefix, idle=0.0
    )
    other = RedisSubscription(client, TOPIC, "billing", "billing-1", prefix=prefix)

    left = await first_of(first_consumer)
    taken_over = await first_of(second_consumer)
    await taken_over.ack()
    elsewhere = await first_of(other)

    assert (left.message, left.redelivered) == (message, False)
    assert (taken_over.message, taken_over.redelivered) == (message, True)
    assert (elsewhere.message, elsewhere.redelivered) == (message, False)
    await RedisPublisher(client, prefix=prefix, replicas=0).publish([Message(TOPIC, 2)])
    assert (await first_of(second_consumer)).message.read() == 2


async def test_redis_subscription_begins_with_its_own_unacknowledged_entries(
    client: Redis, prefix: str
) -> None:
    await RedisPublisher(client, prefix=prefix, replicas=0).publish(
        [Message(TOPIC, n) for n in range(2)]
    )
    subscription = RedisSubscription(client, TOPIC, "g", "c", prefix=prefix, batch_size=1)

    before, after_restart = await first_of(subscription), await first_of(subscription)

    assert (after_restart.message, after_restart.redelivered) == (before.message, True)
    assert subscription.name == prefix + TOPIC


async def test_redis_subscription_wakes_for_a_new_entry(client: Redis, prefix: str) -> None:
    subscription = RedisSubscription(client, TOPIC, "members", "members-1", prefix=prefix)
    waiting = asyncio.create_task(first_of(subscription))
    await asyncio.sleep(0)
    await RedisPublisher(client, prefix=prefix, replicas=0).publish([Message(TOPIC, 1)])
    assert (await waiting).message.read() == 1


async def test_redis_subscription_blocks_for_less_than_the_socket_timeout(
    redis_server: RedisServer, prefix: str
) -> None:
    async with redis_server.async_client(socket_timeout=0.3) as hasty:
        subscription = RedisSubscription(hasty, TOPIC, "members", "members-1", prefix=prefix)
        with pytest.raises(TimeoutError):  # of `asyncio.timeout`, not of the client
            async with asyncio.timeout(0.4):
                await anext(aiter(subscription))
    ordinary = Redis().connection_pool.make_connection().socket_timeout
    # Older versions of redis-py have no default timeout.
    assert ordinary is None or ordinary > BLOCK_S_MAX


class CancellationLosingRedis(Redis):
    """A client that swallows a cancellation after it has sent a command."""

    losing = ""
    sent: asyncio.Event

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        reply = await super().execute_command(*args, **options)
        if args[0] == self.losing:
            self.losing = ""
            self.sent.set()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        return reply


@pytest.mark.parametrize("command", ["XGROUP CREATE", "XAUTOCLAIM", "XREADGROUP", "XACK"])
async def test_redis_subscription_is_cancelled_when_redis_py_loses_the_cancellation(
    redis_server: RedisServer, prefix: str, command: str
) -> None:
    async with CancellationLosingRedis.from_url(redis_server.url) as client:
        client.losing, client.sent = command, asyncio.Event()
        await RedisPublisher(client, prefix=prefix, replicas=0).publish([Message(TOPIC, 1)])
        subscription = RedisSubscription(client, TOPIC, "members", "members-1", prefix=prefix)

        async def acknowledge_all() -> None:
            async for delivery in subscription:
                await delivery.ack()

        running = asyncio.create_task(acknowledge_all())
        await client.sent.wait()
        running.cancel()
        await asyncio.wait([running], timeout=SECONDS_MAX)
        cancelled = running.cancelled()
        running.cancel()
    assert cancelled


@pytest.mark.redis
async def test_redis_consumer_continues_after_the_server_lost_its_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server, finished = RedisServer(appendonly="no"), asyncio.Event()
    loop = asyncio.get_running_loop()
    engine, inbox = sqlite_engine(tmp_path / "members.db"), Inbox("members")
    done: list[int] = []
    with engine.begin() as connection:
        inbox.create_tables(connection)

    async def publish(number: int) -> None:
        async with Redis.from_url(server.url) as client:
            await RedisPublisher(client, durable=True).publish([Message(TOPIC, number)])

    def handle(message: Message, connection: Connection) -> None:
        done.append(message.read())
        if done == [1]:
            # Kills Redis before the acknowledgement, which deletes the stream and the group.
            server.kill()
            server.start()
            asyncio.run_coroutine_threadsafe(publish(2), loop)
        else:
            loop.call_soon_threadsafe(finished.set)

    async with Redis.from_url(server.url, retry=Retry(NoBackoff(), 0)) as client:
        subscription = RedisSubscription(client, TOPIC, "members", "members-1", idle=1.0)
        running = asyncio.create_task(Consumer(engine, inbox, handle).run(subscription))
        await publish(1)
        async with asyncio.timeout(60):
            await asyncio.wait(
                [running, asyncio.ensure_future(finished.wait())],
                return_when=asyncio.FIRST_COMPLETED,
            )
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    server.remove()
    engine.dispose()
    assert done == [1, 2]
    assert {record.levelname for record in caplog.records} == {"WARNING"}


async def test_redis_subscription_raises_permanent_errors(
    servers: RedisDeployment, prefix: str
) -> None:
    client = servers.async_client(username="unknown", password="x")
    with pytest.raises((AuthenticationError, RedisClusterException), match="invalid username"):
        await first_of(RedisSubscription(client, TOPIC, "g", "c", prefix=prefix))
    await client.aclose()
    async with servers.async_client() as client:
        await client.set(f"{prefix}{{{TOPIC}}}", "no stream")
        with pytest.raises(ResponseError, match="WRONGTYPE"):
            await first_of(RedisSubscription(client, TOPIC, "g", "c", prefix=prefix))


async def test_redis_subscription_claims_all_idle_entries(client: Redis, prefix: str) -> None:
    messages = [Message(TOPIC, number) for number in range(25)]
    await RedisPublisher(client, prefix=prefix, replicas=0).publish(messages)
    first_consumer = RedisSubscription(
        client, TOPIC, "members", "members-1", prefix=prefix, batch_size=100
    )
    second_consumer = RedisSubscription(
        client, TOPIC, "members", "members-2", prefix=prefix, idle=0, batch_size=1
    )
    await first_of(first_consumer)

    taken_over = aiter(second_consumer)
    async with asyncio.timeout(SECONDS_MAX):
        given = [(await anext(taken_over)).message for _ in messages]
    assert given == messages


async def test_redis_subscription_reads_the_fields_of_a_foreign_stream(
    client: Redis, prefix: str
) -> None:
    fields: Any = {"id": "17", "event": "e1", "topic": "paid", "payload": "x", "created_at": "9"}
    await client.xadd(prefix, fields)
    subscribe = partial(RedisSubscription, client, TOPIC, consumer="c", stream=prefix)

    found = await first_of(subscribe("a", message_id=lambda record: record.headers["event"]))
    missing = await first_of(subscribe("b"))

    assert (found.message.id, found.message.read()) == ("e1", fields)
    assert found.message.created_at == 0
    with pytest.raises(trypact.errors.InvalidRequest, match="the message has no id"):
        missing.message.read()
    for wrong in list[Any](["event", first_of]):
        with pytest.raises(
            trypact.errors.InvalidRequest, match="message_id must be a sync function"
        ):
            subscribe("c", message_id=wrong)


async def test_redis_publisher_fails_only_the_topic_whose_stream_is_full(
    client: Redis, prefix: str
) -> None:
    await client.xadd(f"{prefix}{{full}}", {"id": "last"}, id=f"{2**64 - 1}-{2**64 - 1}")
    messages = [Message(TOPIC, 1), Message("full"), Message(TOPIC, 2)]
    results = await RedisPublisher(client, prefix=prefix, replicas=0).publish(messages)
    assert list(map(type, results)) == [Delivered, Failed, Delivered]


async def test_redis_publisher_trims_old_entries_that_every_group_has_acknowledged(
    client: Redis, prefix: str
) -> None:
    stream, publisher = f"{prefix}{{{TOPIC}}}", RedisPublisher(client, prefix=prefix, replicas=0)
    for ms in range(1, 301):
        await client.xadd(stream, {"id": ms}, id=f"{ms}-0")

    async def oldest_after_publishing() -> bytes:
        assert await publisher.publish([Message(TOPIC)]) == [Delivered()]
        entries: Any = await client.xrange(stream, count=1)
        return bytes(entries[0][0])

    assert await oldest_after_publishing() == b"1-0"
    await client.xgroup_create(stream, "fast", id="$")
    await client.xgroup_create(stream, "slow", id="2-0")
    assert await oldest_after_publishing() == b"3-0"
    await client.xreadgroup("slow", "slow-1", {stream: ">"})
    await client.xack(stream, "slow", "3-0", *(f"{ms}-0" for ms in range(5, 301)))
    assert await oldest_after_publishing() == b"4-0"
    assert publisher.purge_lag > 3600

    await client.xack(stream, "slow", "4-0")
    for _ in range(2):
        await oldest_after_publishing()
    assert (await client.xlen(stream), publisher.purge_lag) == (5, 0)


async def test_redis_publisher_returns_unknown_for_temporary_server_errors(
    client: Redis, prefix: str
) -> None:
    publisher, message = RedisPublisher(client, prefix=prefix, replicas=0), Message(TOPIC, 1)
    for setting, trouble in (("min-replicas-to-write", "2"), ("maxmemory", "1")):
        await client.config_set(setting, trouble)
        try:
            (answer,) = await publisher.publish([message])
        finally:
            await client.config_set(setting, "0")
        assert isinstance(answer, Unknown), setting
    assert await publisher.publish([message]) == [Delivered()]


async def test_jetstream_subscription_repeats_unacknowledged_messages(
    nats_server: NatsServer,
) -> None:
    message = Message(TOPIC, {"order": 17}, key="17")
    async with await nats.connect(nats_server.url) as connection, asyncio.timeout(SECONDS_MAX):
        jetstream = connection.jetstream()
        await jetstream.add_stream(name="receiving", subjects=["receiving.>"])
        await JetStreamPublisher(jetstream, prefix="receiving.").publish([message])
        subscribe = partial(JetStreamSubscription, connection, group="members", prefix="receiving.")
        deliveries = aiter(subscribe(TOPIC, idle=0.1))
        first, second = await anext(deliveries), await anext(deliveries)
        await jetstream.delete_consumer("receiving", "members_order-paid")
        after_loss = await anext(deliveries)
        with pytest.raises(trypact.errors.InvalidRequest, match=r"reads 'receiving\.order\.paid'"):
            await anext(aiter(subscribe("order-paid")))
        with pytest.raises(trypact.errors.InvalidRequest, match="must be a NATS client"):
            JetStreamSubscription(jetstream, TOPIC, "members")  # type: ignore[arg-type]

    assert (first.message, first.redelivered) == (message, False)
    assert (second.message, second.redelivered) == (message, True)
    assert after_loss.message == message


async def test_rabbitmq_subscription_returns_unacknowledged_messages_to_the_queue(
    rabbitmq_server: RabbitMqServer,
) -> None:
    message = Message(TOPIC, {"order": 17}, key="17")
    deliveries: list[Delivery] = []
    async with await aio_pika.connect_robust(rabbitmq_server.url) as connection:
        channel = await connection.channel()
        exchange = await channel.declare_exchange("receiving", "topic", durable=True)
        queue = await channel.declare_queue("members", durable=True)
        await queue.bind(exchange, TOPIC)
        await RabbitPublisher(exchange).publish([message])
        async with asyncio.timeout(SECONDS_MAX):
            async for delivery in RabbitSubscription(queue, idle=0.0):
                deliveries.append(delivery)
                if delivery.redelivered:
                    await delivery.ack()
                    break
        left = await queue.get(fail=False)

    assert [(each.message, each.redelivered) for each in deliveries] == [
        (message, False),
        (message, True),
    ]
    assert left is None


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"publisher_confirms": False}, "the channel has no publisher confirms"),
        ({"on_return_raises": True}, "no queue of the exchange 'unbound' has a binding for"),
    ],
)
async def test_rabbitmq_publisher_fails_without_confirmation(
    rabbitmq_server: RabbitMqServer, options: dict[str, bool], reason: str
) -> None:
    async with await aio_pika.connect_robust(rabbitmq_server.url) as connection:
        channel = await connection.channel(**options)
        exchange = await channel.declare_exchange("unbound", "topic", durable=True)
        (result,) = await RabbitPublisher(exchange).publish([Message(TOPIC)])
    assert isinstance(result, Failed)
    assert result.reason.startswith(reason)


async def test_rabbitmq_clients_refuse_only_what_a_restart_would_delete_by_accident(
    rabbitmq_server: RabbitMqServer,
) -> None:
    async with await aio_pika.connect_robust(rabbitmq_server.url) as connection:
        channel = await connection.channel()
        with pytest.raises(InvalidRequest, match="exchange 'transient' is not durable"):
            RabbitPublisher(await channel.declare_exchange("transient", "topic"))
        with pytest.raises(InvalidRequest, match="queue 'transient' is not durable"):
            RabbitSubscription(await channel.declare_queue("transient"))

        await channel.declare_queue("existing", durable=True)
        other = await connection.channel()
        RabbitPublisher(other.default_exchange)
        RabbitPublisher(await other.get_exchange("amq.topic"))
        RabbitSubscription(await other.get_queue("existing"))
        RabbitSubscription(await other.declare_queue(exclusive=True))
        RabbitSubscription(await other.declare_queue("temporary", auto_delete=True))


async def test_redis_clients_reject_invalid_arguments(
    servers: RedisDeployment,
) -> None:
    client = servers.async_client()

    def subscribe(redis: Redis, **options: float) -> RedisSubscription:
        return RedisSubscription(redis, TOPIC, "g", "c", **options)  # type: ignore[arg-type]

    with pytest.raises(trypact.errors.InvalidRequest, match="decode_responses=False"):
        subscribe(servers.async_client(decode_responses=True))
    with pytest.raises(
        trypact.errors.InvalidRequest, match="idle must be between 0 and 86400 seconds, got -1"
    ):
        subscribe(client, idle=-1)
    with pytest.raises(
        trypact.errors.InvalidRequest, match="batch_size must be between 1 and 1000, got 0"
    ):
        subscribe(client, batch_size=0)
    with pytest.raises(
        trypact.errors.InvalidRequest,
        match="duplicate_window must be between 1 and 31622400 seconds, got 0",
    ):
        RedisPublisher(client, duplicate_window=0)
    with pytest.raises(
        trypact.errors.InvalidRequest, match=r"duplicate_window must be .*, got 31622401"
    ):
        RedisPublisher(client, duplicate_window=31_622_401)
    with pytest.raises(
        trypact.errors.InvalidRequest, match="replicas must be between 0 and 100, got 101"
    ):
        RedisPublisher(client, replicas=101)
    RedisPublisher(client, duplicate_window=31_622_400, replicas=100)


@pytest.mark.processes
def test_messaging_packages_import_optional_dependencies_lazily() -> None:
    script = (
        "import sys, trypact.outbox, trypact.inbox;"
        "optional = ('sqlalchemy', 'redis', 'nats', 'aio_pika', 'click');"
        "print([name for name in optional if name in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert done.stdout == "[]\n"


@pytest.mark.parametrize("package", ["outbox", "inbox"])
def test_messaging_packages_export_documented_names(package: str) -> None:
    module = getattr(__import__(f"trypact.{package}"), package)
    assert [name for name in module.__all__ if getattr(module, name).__doc__ is None] == []
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        module.nothing  # noqa: B018


@pytest.mark.one_case
async def test_consumer_moves_a_backlog_into_the_database_once(
    client: Redis, prefix: str, tmp_path: Path
) -> None:
    engine = sqlite_engine(str(tmp_path / "members.db"))
    inbox, backlog = Inbox("members"), Outbox()
    with engine.begin() as connection:
        inbox.create_tables(connection)
        backlog.create_tables(connection)
    messages = [Message(TOPIC, number, key="17") for number in range(3)]
    await RedisPublisher(client, prefix=prefix, replicas=0).publish(messages)

    def store(message: Message, connection: Connection) -> None:
        backlog.add(connection, message)

    consumer = Consumer(engine, inbox, store)
    deliveries = aiter(RedisSubscription(client, TOPIC, "members", "members-1", prefix=prefix))
    for _ in messages:
        delivery = await anext(deliveries)
        await consumer.handle(delivery)
        await consumer.handle(delivery)
    worker = RecordingPublisher()
    await Relay(engine, backlog, worker).drain()
    engine.dispose()

    assert [message for batch in worker.batches for message in batch] == messages
