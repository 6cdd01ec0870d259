"""Partitions, offsets, rebalances and settings of the Kafka publisher and subscription."""

import asyncio
import contextlib
import itertools
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, Producer
from confluent_kafka.admin import AdminClient
from sqlalchemy import Connection, text
from trypact.errors import InvalidRequest
from trypact.fence import sqlite_engine
from trypact.inbox import Consumer, Delivery, Inbox
from trypact.outbox import (
    Delivered,
    Failed,
    KafkaPublisher,
    KafkaSubscription,
    Message,
    Unknown,
    UnreadableMessage,
)

from tests.support.servers.kafka import KafkaServer
from tests.support.servers.process import free_address
from tests.support.waiting import wait_until

pytestmark = pytest.mark.long

TOPIC = "order.paid"
WAIT_S_MAX = 60
# Java's client sends these keys to the partitions 0 and 1 of two.
KEYS = ("a", "d")
NOWHERE = {"bootstrap.servers": "127.0.0.1:1"}
# A member notices a rebalance with its next heartbeat.
FAST_GROUP = {"heartbeat.interval.ms": 100}
_numbers = itertools.count(1)


class Topic:
    """TOPIC with two partitions, and a consumer group."""

    def __init__(self, server: KafkaServer) -> None:
        self.server = server
        self.group = f"kafka{next(_numbers)}"
        self.prefix = f"{self.group}."
        server.create_topics(self.prefix + TOPIC, partitions=2)
        self.publisher = KafkaPublisher(server.settings, prefix=self.prefix, timeout=WAIT_S_MAX)
        self._admin = AdminClient(server.settings)

    async def publish(self, partition: int, *payloads: int) -> None:
        for payload in payloads:
            message = Message(TOPIC, payload, key=KEYS[partition])
            assert await self.publisher.publish([message]) == [Delivered()]

    def subscription(self, idle: float = 0.0, **settings: Any) -> KafkaSubscription:
        settings = self.server.settings | FAST_GROUP | settings
        return KafkaSubscription(settings, TOPIC, self.group, prefix=self.prefix, idle=idle)

    def deliveries(self, idle: float = 0.0, **settings: Any) -> Any:
        """Return a context manager with the iterator of a new subscription."""
        return contextlib.aclosing(aiter(self.subscription(idle, **settings)))

    def offsets(self) -> dict[int, int]:
        """Return the group's committed offset of each partition."""
        groups = self._admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(self.group)])
        return {one.partition: one.offset for one in groups[self.group].result().topic_partitions}

    def members(self) -> int:
        """Return the number of the group's members that have partitions."""
        group = self._admin.describe_consumer_groups([self.group])[self.group].result()
        return sum(bool(member.assignment.topic_partitions) for member in group.members)


@pytest.fixture
async def topic(kafka_server: KafkaServer) -> Topic:
    return Topic(kafka_server)


async def take(deliveries: AsyncIterator[Delivery]) -> Delivery:
    async with asyncio.timeout(WAIT_S_MAX):
        return await anext(deliveries)


async def acknowledged(deliveries: AsyncIterator[Delivery]) -> int:
    """Acknowledge the next message, and return its payload."""
    delivery = await take(deliveries)
    await delivery.ack()
    return delivery.message.read(int)


async def test_unacknowledged_message_comes_again_and_delays_only_its_partition(
    topic: Topic,
) -> None:
    await topic.publish(0, 1, 2, 3)
    async with topic.deliveries() as deliveries:
        assert await acknowledged(deliveries) == 1
        await topic.publish(1, 11, 12)
        seen: list[int] = []
        async with asyncio.timeout(WAIT_S_MAX):
            while 12 not in seen or seen.count(2) < 2:
                delivery = await anext(deliveries)
                seen.append(delivery.message.read(int))
                if seen[-1] != 2:
                    await delivery.ack()
        assert [number for number in seen if number != 2] == [11, 12]
    assert topic.offsets() == {0: 1, 1: 2}

    async with topic.deliveries() as deliveries:
        assert (await take(deliveries)).message.read() == 2
        assert [await acknowledged(deliveries) for _ in range(2)] == [2, 3]


async def test_late_acknowledgement_resumes_the_partition(topic: Topic) -> None:
    await topic.publish(0, 1, 2)
    async with topic.deliveries(idle=3600) as deliveries:
        first = await take(deliveries)
        await topic.publish(1, 11)
        assert await acknowledged(deliveries) == 11
        await first.ack()
        assert await acknowledged(deliveries) == 2


async def test_delivery_is_redelivered_unless_it_is_newer_than_its_consumer(topic: Topic) -> None:
    await topic.publish(0, 1)
    async with topic.deliveries() as deliveries:
        older = await take(deliveries)
        await older.ack()
        await topic.publish(0, 2)
        newer, again = await take(deliveries), await take(deliveries)
    assert [each.redelivered for each in (older, newer, again)] == [True, False, True]


async def test_subscription_keeps_keys_of_foreign_records_despite_unusual_headers(
    topic: Topic,
) -> None:
    foreign = Producer(topic.server.settings)
    records: Any = [
        (b"17", [("trypact-id", None)]),
        (b"17", [(b"\xff", b"")]),
        (b"17", [("trypact-id", b"a")]),
        (b"\xff", [("trypact-id", b"b")]),
        (b"\xff", [("trypact-id", b"c")]),
    ]
    for key, headers in records:
        foreign.produce(topic.prefix + TOPIC, None, key, partition=0, headers=headers)
    assert foreign.flush(WAIT_S_MAX) == 0
    messages = []
    async with topic.deliveries() as deliveries:
        for _ in records:
            delivery = await take(deliveries)
            await delivery.ack()
            messages.append(delivery.message)
    assert list(map(type, messages)) == [UnreadableMessage] * 2 + [Message] * 3
    assert [message.key for message in messages[:3]] == ["17"] * 3
    assert messages[3].key == messages[4].key != ""


async def test_cancelled_subscription_commits_and_leaves_its_group(topic: Topic) -> None:
    handled = asyncio.Event()
    await topic.publish(0, 1)
    # Neither a periodic commit nor the end of the session can pass the test.
    rarely = {"auto.commit.interval.ms": 3_600_000, "session.timeout.ms": 200_000}

    async def consume() -> None:
        async for delivery in topic.subscription(**rarely):
            await delivery.ack()
            handled.set()
            await asyncio.Future()

    consuming = asyncio.create_task(consume())
    await asyncio.to_thread(wait_until, handled.is_set, seconds_max=WAIT_S_MAX)
    consuming.cancel()
    await asyncio.to_thread(
        wait_until,
        lambda: (topic.members(), topic.offsets()) == (0, {0: 1}),
        seconds_max=WAIT_S_MAX,
    )


@pytest.mark.one_case
@pytest.mark.parametrize(
    "group",
    [{}, {"partition.assignment.strategy": "cooperative-sticky"}],
    ids=["eager", "cooperative"],
)
async def test_rebalances_keep_unacknowledged_messages(topic: Topic, group: dict[str, str]) -> None:
    await topic.publish(0, 1, 2)
    await topic.publish(1, 11, 12)
    seen: list[int] = []
    acknowledges = False

    async def consume() -> None:
        async for delivery in topic.subscription(idle=0.05, **group):
            seen.append(delivery.message.read(int))
            if acknowledges:
                await delivery.ack()

    first = asyncio.create_task(consume())
    await asyncio.to_thread(wait_until, lambda: {1, 11} <= set(seen), seconds_max=WAIT_S_MAX)
    second = asyncio.create_task(consume())
    await asyncio.to_thread(wait_until, lambda: topic.members() == 2, seconds_max=WAIT_S_MAX)
    seen.clear()
    await asyncio.to_thread(wait_until, lambda: {1, 11} <= set(seen), seconds_max=WAIT_S_MAX)
    second.cancel()
    await asyncio.to_thread(wait_until, lambda: topic.members() == 1, seconds_max=WAIT_S_MAX)
    assert set(seen) == {1, 11}
    acknowledges = True
    await asyncio.to_thread(
        wait_until, lambda: topic.offsets() == {0: 2, 1: 2}, seconds_max=WAIT_S_MAX
    )
    first.cancel()
    assert set(seen) == {1, 2, 11, 12}
    for partition in ({1, 2}, {11, 12}):
        in_order = [number for number in seen if number in partition]
        assert in_order == sorted(in_order)


@pytest.mark.soak
async def test_each_effect_happens_once_when_a_handler_outlasts_the_poll_interval(
    topic: Topic, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    engine, inbox, may_end = sqlite_engine(tmp_path / "mail.db"), Inbox("mail"), threading.Event()
    with engine.begin() as connection:
        inbox.create_tables(connection)
        connection.execute(text("CREATE TABLE mail (number INTEGER)"))
    has_begun = threading.Event()

    def handle(message: Message, connection: Connection) -> None:
        has_begun.set()
        may_end.wait(WAIT_S_MAX)
        connection.execute(text("INSERT INTO mail VALUES (:number)"), {"number": message.read()})

    await topic.publish(0, 1, 2, 3)
    short = topic.subscription(**{"max.poll.interval.ms": 3000, "session.timeout.ms": 3000})
    consuming = asyncio.create_task(Consumer(engine, inbox, handle).run(short))
    await asyncio.to_thread(
        wait_until, lambda: has_begun.is_set() and topic.members() == 0, seconds_max=WAIT_S_MAX
    )
    may_end.set()
    await asyncio.to_thread(wait_until, lambda: topic.offsets() == {0: 3}, seconds_max=WAIT_S_MAX)
    consuming.cancel()

    with engine.connect() as connection:
        assert connection.scalars(text("SELECT number FROM mail")).all() == [1, 2, 3]
    engine.dispose()
    assert "Application maximum poll interval (3000ms) exceeded" in caplog.text


@pytest.mark.soak
async def test_publisher_and_subscription_find_a_topic_that_is_created_later(
    topic: Topic, caplog: pytest.LogCaptureFixture
) -> None:
    message = Message("later", 1)
    settings = topic.server.settings | {"topic.metadata.refresh.interval.ms": 500}
    subscription = KafkaSubscription(settings, "later", topic.group, prefix=topic.prefix)
    async with contextlib.aclosing(aiter(subscription)) as deliveries:
        waiting = asyncio.create_task(take(deliveries))
        missing = Failed(f"Kafka has no topic '{topic.prefix}later'; create it")
        for _ in range(2):
            assert await topic.publisher.publish([message]) == [missing]
        await asyncio.to_thread(
            wait_until,
            lambda: "Subscribed topic not available" in caplog.text,
            seconds_max=WAIT_S_MAX,
        )
        topic.server.create_topics(f"{topic.prefix}later")
        async with asyncio.timeout(WAIT_S_MAX):
            while await topic.publisher.publish([message]) != [Delivered()]:
                await asyncio.wait([waiting], timeout=0.05)
        assert (await waiting).message == message
    assert subscription.name == topic.prefix + "later"


# The limit includes the starts of two brokers.
@pytest.mark.timeout(300)
async def test_publisher_waits_only_for_its_own_messages(topic: Topic) -> None:
    topic.server.create_leaderless_topic(f"{topic.prefix}stuck")
    stuck = [
        asyncio.create_task(topic.publisher.publish([Message("stuck", number)]))
        for number in range(100)
    ]
    await topic.publish(0, 1, 2, 3)
    assert not any(each.done() for each in stuck)
    for each in stuck:
        each.cancel()


@pytest.mark.soak
async def test_publisher_logs_the_cause_of_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    publisher = KafkaPublisher({"bootstrap.servers": free_address()}, timeout=0.1)
    (result,) = await publisher.publish([Message(TOPIC)])
    assert isinstance(result, Unknown)
    await asyncio.to_thread(
        wait_until,
        lambda: "Connection refused (logged once a minute)" in caplog.text,
        seconds_max=WAIT_S_MAX,
    )


async def test_publisher_rejects_a_topic_that_kafka_cannot_name() -> None:
    (result,) = await KafkaPublisher(NOWHERE).publish([Message("订单")])
    assert isinstance(result, Failed)
    assert result.reason.startswith("a Kafka topic must be")
    assert result.reason.endswith("got '订单'")
    with pytest.raises(InvalidRequest, match="a Kafka topic must be"):
        KafkaSubscription(NOWHERE, "^order.*", "mail")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("acks", 0),
        ("acks", "1"),
        ("request.required.acks", 1),
        ("topic.acks", 1),
        ("default.topic.config", {"acks": 0}),
        ("delivery.report.only.error", True),
        ("message.timeout.ms", 0),
        ("partitioner", "random"),
        ("transactional.id", "orders"),
        ("no.such.setting", 1),
    ],
)
def test_publisher_rejects_unsafe_settings(name: str, value: object) -> None:
    with pytest.raises(InvalidRequest, match=rf"setting.*{name}"):
        KafkaPublisher(NOWHERE | {name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("auto.offset.reset", "latest"),
        ("topic.auto.offset.reset", "largest"),
        ("auto.commit.interval.ms", 0),
        ("enable.auto.commit", False),
        ("enable.auto.offset.store", "true"),
        ("group.id", "other"),
        ("bootstrap.servers", ""),
        ("no.such.setting", 1),
    ],
)
def test_subscription_rejects_unsafe_settings(name: str, value: object) -> None:
    with pytest.raises(InvalidRequest, match=rf"setting.*{name}"):
        KafkaSubscription(NOWHERE | {name: value}, TOPIC, "mail")


def test_clients_accept_safe_settings() -> None:
    KafkaPublisher(NOWHERE | {"acks": -1, "enable.idempotence": True, "partitioner": "fnv1a"})
    KafkaSubscription(NOWHERE | {"group.protocol": "consumer"}, TOPIC, "mail")
