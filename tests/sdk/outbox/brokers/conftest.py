"""Fixtures for the destinations of all publishers."""

import asyncio
import contextlib
import itertools
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, Self

import aio_pika
import nats
import pytest
from confluent_kafka import Producer
from nats.js.api import DiscardPolicy, StreamConfig
from sqlalchemy import Connection
from trypact import new_xid
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Inbox
from trypact.outbox import (
    JetStreamPublisher,
    JetStreamSubscription,
    KafkaPublisher,
    KafkaSubscription,
    Message,
    Publisher,
    RabbitPublisher,
    RabbitSubscription,
    RedisPublisher,
    RedisSubscription,
    RocketMqConnection,
    RocketMqPublisher,
    RocketMqSubscription,
)
from trypact.outbox._brokers import rocketmq
from trypact.outbox._brokers.redis_streams import stream_of
from trypact.outbox._brokers.rocketmq_client import definitions, service
from trypact.outbox._message import set_unchecked

from tests.sdk.outbox.brokers.destinations import (
    DESTINATIONS,
    FULL_TOPIC,
    NO_TOPIC,
    TOPIC,
    WAIT_S_MAX,
    Branches,
    Broker,
    Destination,
    publish_until_delivered,
)
from tests.support.servers.nats import NatsServer
from tests.support.servers.process import free_port
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import DEPLOYMENTS, RedisDeployment, RedisSentinel


class Streams(Broker):
    """A Redis server, a Sentinel's master or a cluster, and a consumer group."""

    def __init__(self, server: RedisDeployment, prefix: str) -> None:
        self._server = server
        self._prefix = prefix

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[Self]:
        async with self._server.async_client() as redis:
            self._redis = redis
            await redis.set(stream_of(NO_TOPIC, self._prefix), "no stream")
            replicas = int(isinstance(self._server, RedisSentinel))
            self.publisher = RedisPublisher(redis, prefix=self._prefix, replicas=replicas)
            yield self

    def subscription(self, **options: Any) -> RedisSubscription:
        consumer = f"mail-{next(_numbers)}"
        return RedisSubscription(
            self._redis, TOPIC, "mail", consumer, prefix=self._prefix, **options
        )

    async def produce(self, body: bytes | None, headers: dict[str, bytes]) -> None:
        # Only an entry with all of the publisher's fields has a body of its own.
        empty = dict.fromkeys(("id", "topic", "key", "tag", "group", "created_at"), b"")
        fields: Any = {**empty, **headers, "payload": body or b""}
        await self._redis.xadd(stream_of(TOPIC, self._prefix), fields)

    async def total(self) -> int:
        return int(await self._redis.xlen(stream_of(TOPIC, self._prefix)))

    async def stop(self) -> None:
        self._server.kill()

    async def start(self) -> None:
        self._server.start()


class JetStream(Broker):
    """A NATS server, with a stream for each topic."""

    def __init__(self, server: NatsServer, prefix: str) -> None:
        self._server = server
        self._prefix = prefix

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[Self]:
        client = await nats.connect(
            self._server.url,
            reconnect_time_wait=0.05,
            max_reconnect_attempts=-1,
            error_cb=_ignore,
        )
        self._stream = self._prefix.strip(".")
        self._client, self._jetstream = client, client.jetstream()
        subject = self._prefix + TOPIC
        await self._jetstream.add_stream(StreamConfig(self._stream, subjects=[subject]))
        full = StreamConfig(f"{self._stream}-full", subjects=[self._prefix + FULL_TOPIC])
        await self._jetstream.add_stream(full, max_msgs=1, discard=DiscardPolicy.NEW)
        self.publisher = JetStreamPublisher(self._jetstream, prefix=self._prefix)
        yield self
        await client.close()

    def subscription(self, **options: Any) -> JetStreamSubscription:
        return JetStreamSubscription(self._client, TOPIC, "mail", prefix=self._prefix, **options)

    async def produce(self, body: bytes | None, headers: dict[str, bytes]) -> None:
        # nats-py cannot send binary headers.
        lines = [name.encode() + b": " + value for name, value in headers.items()]
        head, body = b"\r\n".join([b"NATS/1.0", *lines, b"", b""]), body or b""
        command = f"HPUB {self._prefix}{TOPIC} {len(head)} {len(head + body)}\r\n".encode()
        reader, writer = await asyncio.open_connection("127.0.0.1", self._server.port)
        with contextlib.closing(writer):
            writer.write(b'CONNECT {"headers":true}\r\n' + command + head + body + b"\r\nPING\r\n")
            await reader.readuntil(b"PONG")

    async def total(self) -> int:
        return (await self._jetstream.stream_info(self._stream)).state.messages

    async def stop(self) -> None:
        self._server.kill()

    async def start(self) -> None:
        self._server.start()


class WithInbox(Broker):
    """A broker that does not detect duplicates, so that its consumer needs an inbox.

    The consumer starts with the first call of `received` or `total`.
    """

    def __init__(self, server: Any, name: str, folder: Path) -> None:
        self._server = server
        self._name = name
        self._engine, self._inbox = sqlite_engine(folder / "mail.db"), Inbox("mail")
        self._handled: list[Message] = []
        self._changed = asyncio.Condition()
        self._loop = asyncio.get_running_loop()
        self._consuming: asyncio.Task[None] | None = None

    @abstractmethod
    def _connected(self) -> contextlib.AbstractAsyncContextManager[Publisher]:
        """Create TOPIC, and yield a publisher."""

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[Self]:
        with self._engine.begin() as connection:
            self._inbox.create_tables(connection)
        async with self._connected() as self.publisher:
            yield self
            if self._consuming is not None:
                self._consuming.cancel()
                await asyncio.wait([self._consuming])
        self._engine.dispose()

    def _handle(self, message: Message, connection: Connection) -> None:
        asyncio.run_coroutine_threadsafe(self._note(message), self._loop)

    async def _note(self, message: Message) -> None:
        async with self._changed:
            self._handled.append(message)
            self._changed.notify_all()

    async def _consume_until(self, condition: Callable[[], bool]) -> None:
        if self._consuming is None:
            consumer = Consumer(self._engine, self._inbox, self._handle)
            self._consuming = asyncio.create_task(consumer.run(self.subscription()))
        async with self._changed, asyncio.timeout(WAIT_S_MAX):
            await self._changed.wait_for(condition)

    async def received(self, count: int) -> list[Message]:
        await self._consume_until(lambda: len(self._handled) >= count)
        return list(self._handled)

    async def total(self) -> int:
        # TOPIC is in order: after the last message, all others have been handled.
        last = Message(TOPIC, "last")
        await publish_until_delivered(self, [last])
        await self._consume_until(lambda: last in self._handled)
        return len(self._handled) - 1

    async def stop(self) -> None:
        self._server.kill()

    async def start(self) -> None:
        self._server.start()


class Rabbit(WithInbox):
    """A RabbitMQ server, and a queue."""

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[Publisher]:
        async with await aio_pika.connect_robust(
            self._server.url, reconnect_interval=0.05
        ) as connected:
            channel = await connected.channel()
            exchange = await channel.declare_exchange(self._name, "topic", durable=True)
            self._queue = await channel.declare_queue(self._name, durable=True)
            await self._queue.bind(exchange, TOPIC)
            limit: Any = {"x-max-length": 1, "x-overflow": "reject-publish"}
            full = await channel.declare_queue(f"{self._name}-full", durable=True, arguments=limit)
            await full.bind(exchange, FULL_TOPIC)
            yield RabbitPublisher(exchange)

    def subscription(self, **options: Any) -> RabbitSubscription:
        return RabbitSubscription(self._queue, **options)

    async def produce(self, body: bytes | None, headers: dict[str, bytes]) -> None:
        table: Any = {name: bytearray(value) for name, value in headers.items()}
        # aio-pika would replace a missing id with a random id.
        message = aio_pika.Message(body or b"", headers=table, message_id=" ")
        await (await self._queue.channel.get_exchange(self._name)).publish(message, TOPIC)


class Kafka(WithInbox):
    """A Kafka server, and a topic with one partition."""

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[Publisher]:
        self._server.create_topics(f"{self._name}.{TOPIC}")
        yield KafkaPublisher(self._server.settings, prefix=f"{self._name}.")

    def subscription(self, **options: Any) -> KafkaSubscription:
        return KafkaSubscription(
            self._server.settings, TOPIC, self._name, prefix=f"{self._name}.", **options
        )

    async def produce(self, body: bytes | None, headers: dict[str, bytes]) -> None:
        producer = Producer(self._server.settings)
        producer.produce(f"{self._name}.{TOPIC}", body, headers=[*headers.items()])
        assert await asyncio.to_thread(producer.flush, WAIT_S_MAX) == 0


class RocketMq(WithInbox):
    """A RocketMQ cluster behind a TCP proxy, and a topic with one queue."""

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[Publisher]:
        # The cluster outlives the test run.
        self._name = f"test_{new_xid().replace('-', '')}"
        self._server.create_topics(f"{self._name}.{TOPIC}")
        self._server.create_groups(self._name)
        self._proxy = Proxy(self._server.port, own_port=free_port())
        async with self._proxy, RocketMqConnection(f"127.0.0.1:{self._proxy.port}") as connection:
            self._connection = connection
            yield RocketMqPublisher(connection, prefix=f"{self._name}.")

    def subscription(self, **options: Any) -> RocketMqSubscription:
        prefix, options = f"{self._name}.", options | {"idle": 10}
        return RocketMqSubscription(self._connection, TOPIC, self._name, prefix=prefix, **options)

    async def produce(self, body: bytes | None, headers: dict[str, bytes]) -> None:
        client = rocketmq._Client(self._connection)
        topic = rocketmq.rocketmq_topic(TOPIC, f"{self._name}.")
        (queue,) = await client.queues(topic, definitions.WRITE, WAIT_S_MAX)
        record = rocketmq._outgoing(set_unchecked(Message(TOPIC), payload=body or b""), queue.topic)
        record.system_properties.message_type = definitions.FIFO
        record.system_properties.message_group = "foreign"
        del record.user_properties["trypact-id"], record.user_properties["trypact-created-at"]
        # The server accepts only properties that are text, and not empty.
        properties = {name: value.decode(errors="ignore") for name, value in headers.items()}
        record.user_properties.update({name: text for name, text in properties.items() if text})
        request = service.SendMessageRequest(messages=[record])
        await client.call(queue.broker.endpoints, "SendMessage", request, WAIT_S_MAX)

    async def stop(self) -> None:
        await self._proxy.__aexit__()

    async def start(self) -> None:
        await self._proxy.__aenter__()


async def _ignore(error: Exception) -> None:
    """Ignore errors while a test has stopped the server."""


_WITH_INBOX = {"rabbitmq": Rabbit, "kafka": Kafka, "rocketmq": RocketMq}
_numbers = itertools.count(1)


@pytest.fixture(params=DESTINATIONS)
async def destination(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Destination]:
    """Yield an empty destination of each type."""
    name, number = request.param, next(_numbers)
    if name in DEPLOYMENTS:
        redis = request.getfixturevalue(DEPLOYMENTS[name])
        opened: Any = Streams(redis, f"test{number}:").opened()
    elif name == "jetstream":
        opened = JetStream(request.getfixturevalue("nats_server"), f"test{number}.").opened()
    elif name in _WITH_INBOX:
        server = request.getfixturevalue(f"{name}_server")
        opened = _WITH_INBOX[name](server, f"test{number}", tmp_path).opened()
    else:
        opened = Branches(tmp_path).opened()
    async with opened as destination:
        yield destination
