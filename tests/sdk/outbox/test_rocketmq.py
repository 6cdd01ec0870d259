"""Names, queues, groups and outages of the RocketMQ publisher and subscription."""

import asyncio
import contextlib
import itertools
import subprocess
import sys
import zlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from trypact import new_xid
from trypact.errors import InvalidRequest
from trypact.inbox import Delivery
from trypact.outbox import (
    Delivered,
    Failed,
    Message,
    Record,
    RocketMqConnection,
    RocketMqPublisher,
    RocketMqSubscription,
    Unknown,
)
from trypact.outbox._brokers import rocketmq, rocketmq_client
from trypact.outbox._brokers.rocketmq import rocketmq_topic

from tests.support.servers.process import free_address
from tests.support.servers.proxy import Proxy
from tests.support.servers.rocketmq import RocketMqServer
from tests.support.waiting import wait_until
from tests.system.docs.fragments import fragments

pytestmark = pytest.mark.long

TOPIC = "order.paid"
WAIT_S_MAX = 60
# The server sends these keys to different queues of two.
KEYS = ("a", "d")


class Topic:
    """TOPIC with two queues, and an ordered consumer group, behind a TCP proxy."""

    def __init__(self, server: RocketMqServer, proxy: Proxy) -> None:
        self.server, self.proxy = server, proxy
        self.connection = RocketMqConnection(f"127.0.0.1:{proxy.port}")
        self.group = f"test_{new_xid().replace('-', '')}"
        self.prefix = f"{self.group}."
        server.create_topics(self.prefix + TOPIC, queues=2)
        server.create_groups(self.group)
        self.publisher = RocketMqPublisher(self.connection, prefix=self.prefix, timeout=3)

    async def publish(self, queue: int, *payloads: int) -> None:
        for payload in payloads:
            message = Message(TOPIC, payload, key=KEYS[queue])
            async with asyncio.timeout(WAIT_S_MAX):
                while await self.publisher.publish([message]) != [Delivered()]:
                    pass

    def deliveries(self, topic: str = TOPIC, **options: Any) -> Any:
        """Return a context manager with the iterator of a new subscription."""
        subscription = RocketMqSubscription(
            self.connection, topic, self.group, prefix=self.prefix, idle=10, **options
        )
        return contextlib.aclosing(aiter(subscription))


@pytest.fixture
async def topic(rocketmq_server: RocketMqServer) -> AsyncIterator[Topic]:
    async with Proxy(rocketmq_server.port) as proxy:
        topic = Topic(rocketmq_server, proxy)
        async with topic.connection:
            yield topic


async def take(deliveries: AsyncIterator[Delivery]) -> Delivery:
    async with asyncio.timeout(WAIT_S_MAX):
        return await anext(deliveries)


async def acknowledged(deliveries: AsyncIterator[Delivery]) -> Message:
    delivery = await take(deliveries)
    await delivery.ack()
    return delivery.message


async def test_two_consumers_receive_the_messages_of_each_queue_in_order(topic: Topic) -> None:
    seen: list[int] = []

    async def consume() -> None:
        async with topic.deliveries() as deliveries:
            async for delivery in deliveries:
                seen.append(delivery.message.read(int))
                await delivery.ack()

    await topic.publish(0, *range(30))
    await topic.publish(1, *range(30, 60))
    consumers = [asyncio.create_task(consume()) for _ in range(2)]
    await asyncio.to_thread(wait_until, lambda: len(seen) >= 60, seconds_max=WAIT_S_MAX)
    for consumer in consumers:
        consumer.cancel()
    await asyncio.wait(consumers)

    assert sorted(seen, key=lambda number: number >= 30) == list(range(60))


async def test_unacknowledged_message_comes_again_and_delays_only_its_queue(topic: Topic) -> None:
    await topic.publish(0, 1, 2)
    async with topic.deliveries() as deliveries:
        first = await take(deliveries)
        await topic.publish(1, 11, 12)
        assert [(await acknowledged(deliveries)).read() for _ in range(2)] == [11, 12]
    async with topic.deliveries() as deliveries:
        again = await take(deliveries)
        await again.ack()
        assert (await acknowledged(deliveries)).read() == 2
    assert (first.message.read(), first.redelivered) == (1, False)
    assert (again.message, again.redelivered) == (first.message, True)


async def test_publisher_preserves_fields_that_rocketmq_limits(topic: Topic) -> None:
    message = Message(TOPIC, b"\0", key="ü" * 64, tag="a|b", id="an id " + "x" * 58)
    assert await topic.publisher.publish([message]) == [Delivered()]
    async with topic.deliveries() as deliveries:
        assert await acknowledged(deliveries) == message


def test_subscription_decodes_foreign_records_without_a_server() -> None:
    definitions = rocketmq_client.definitions
    subscription = RocketMqSubscription(
        RocketMqConnection("127.0.0.1:1"), TOPIC, "g", message_id=lambda one: one.headers["event"]
    )

    def decode(position: str, encoding: int = definitions.IDENTITY, **headers: str) -> Any:
        record = definitions.Message(body=b"17", user_properties=headers)
        system = record.system_properties
        system.message_id, system.message_group, system.body_encoding = position, "k", encoding
        system.body_digest.type = definitions.CRC32
        system.body_digest.checksum = f"{zlib.crc32(record.body):X}"
        return subscription._decode(record)

    assert decode("1", event="a") == Message(TOPIC, 17, id="a", key="k")
    assert decode("1").id == decode("1").id != decode("2").id
    assert "unsupported message encoding" in decode("1", 0, event="a").reason


def key_and_tag(record: Record) -> bytes | None:
    """Identify the messages that have a tag as a consumer of the classic Java client does."""
    tag = record.headers.get("rocketmq.tag")
    return tag and tag + b":" + record.headers["rocketmq.keys"]


def test_subscription_passes_on_the_keys_the_tag_and_the_id_of_a_foreign_record() -> None:
    records: list[Record] = []

    def message_id(record: Record) -> bytes | None:
        records.append(record)
        return key_and_tag(record)

    subscription = RocketMqSubscription(
        RocketMqConnection("127.0.0.1:1"), TOPIC, "g", message_id=message_id
    )
    received = rocketmq_client.definitions.Message(body=b"17")
    system = received.system_properties
    system.message_id = "7F0001"
    system.tag = "cancel"
    system.keys.extend(["17", "ada"])
    system.body_encoding = rocketmq_client.definitions.IDENTITY
    system.body_digest.type = rocketmq_client.definitions.CRC32
    system.body_digest.checksum = f"{zlib.crc32(received.body):X}"

    assert subscription._decode(received) == Message(TOPIC, 17, id="cancel:17 ada", tag="cancel")
    assert records[0].headers["rocketmq.message_id"] == b"7F0001"

    (shown,) = fragments("docs/how-to/outbox.md", "Messages from other producers")
    names: dict[str, Any] = {
        "RocketMqSubscription": RocketMqSubscription,
        "connection": RocketMqConnection("127.0.0.1:1"),
    }
    exec(shown, names)
    assert names["deliveries"]._decode(received).id == "cancel:17 ada"

    fixed_id: Any = RocketMqSubscription(names["connection"], TOPIC, "g", message_id=lambda _: "a")
    system.tag = "x" * 64
    assert fixed_id._decode(received).read() == 17
    system.tag = "x" * 65
    assert "tag must be at most 64 bytes, got 65" in fixed_id._decode(received).reason


async def test_subscription_delivers_a_record_of_apaches_producer(topic: Topic) -> None:
    def send() -> None:
        from rocketmq import Producer

        apache = rocketmq_client
        producer = Producer(apache.ClientConfiguration(topic.server.address, apache.Credentials()))
        producer.startup()
        record = apache.Message()
        record.topic = rocketmq_topic(TOPIC, topic.prefix)
        record.body, record.message_group = b"{}", KEYS[0]
        producer.send(record)
        record.keys, record.tag = "17", "cancel"
        producer.send(record)
        producer.shutdown()

    await asyncio.to_thread(send)
    await topic.publish(0, 1)
    async with topic.deliveries(message_id=key_and_tag) as deliveries:
        with pytest.raises(InvalidRequest, match="the message has no id"):
            (await acknowledged(deliveries)).read()
        tagged = await acknowledged(deliveries)
        assert (tagged.id, tagged.tag) == ("cancel:17", "cancel")
        assert (await acknowledged(deliveries)).read() == 1


async def test_normal_topic_accepts_only_messages_without_a_key(topic: Topic) -> None:
    topic.server.create_topics(f"{topic.prefix}normal", kind="NORMAL")
    topic.server.create_groups(topic.group, is_ordered=False)
    plain, keyed = Message("normal", 1), Message("normal", 2, key="17")
    first, second = await topic.publisher.publish([plain, keyed])
    assert first == Delivered()
    assert isinstance(second, Failed)
    assert "has the type NORMAL, so the messages of a key would be reordered" in second.reason
    async with topic.deliveries("normal") as deliveries:
        assert await acknowledged(deliveries) == plain


async def test_subscription_waits_until_its_group_is_ordered(
    topic: Topic, caplog: pytest.LogCaptureFixture
) -> None:
    topic.server.create_groups(topic.group, is_ordered=False)
    await topic.publish(0, 1)
    async with topic.deliveries() as deliveries:
        waiting = asyncio.create_task(take(deliveries))
        await asyncio.to_thread(
            wait_until, lambda: "is missing or not ordered" in caplog.text, seconds_max=WAIT_S_MAX
        )
        assert not waiting.done()
        topic.server.create_groups(topic.group)
        assert (await waiting).message.read() == 1


@pytest.mark.parametrize("fault", [Proxy.close_connections, Proxy.abandon_connections])
async def test_publisher_and_subscription_replace_a_lost_connection(
    topic: Topic, fault: Callable[[Proxy], None]
) -> None:
    await topic.publish(0, 1)
    async with topic.deliveries() as deliveries:
        assert (await acknowledged(deliveries)).read() == 1
        waiting = asyncio.create_task(acknowledged(deliveries))
        await topic.publish(1, 11)
        assert (await waiting).read() == 11
        waiting = asyncio.create_task(acknowledged(deliveries))
        fault(topic.proxy)
        await topic.publish(0, 2)
        assert (await waiting).read() == 2


async def test_publisher_and_subscription_log_an_unreachable_server(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with RocketMqConnection(free_address()) as connection:
        (result,) = await RocketMqPublisher(connection).publish([Message(TOPIC)])
    assert isinstance(result, Unknown)
    assert "cannot be reached" in caplog.text
    caplog.clear()
    async with RocketMqConnection(free_address()) as connection:
        waiting = asyncio.create_task(take(aiter(RocketMqSubscription(connection, TOPIC, "mail"))))
        await asyncio.to_thread(
            wait_until,
            lambda: "check that its proxy is running" in caplog.text,
            seconds_max=WAIT_S_MAX,
        )
        assert waiting.cancel()
        await asyncio.wait([waiting])


class StandIn:
    """Answers a publisher's calls with routes like those of the proxy's `RouteActivity`."""

    def __init__(self) -> None:
        self.brokers = ["a", "b"]
        self.types = ["FIFO"]
        self.sent: list[Any] = []

    async def call(self, endpoints: Any, method: str, request: Any, seconds: float) -> Any:
        if method == "SendMessage":
            self.sent += request.messages
            return rocketmq_client.service.SendMessageResponse(entries=[{}])
        queue = {"topic": request.topic, "permission": "READ_WRITE"}
        queue["accept_message_types"] = self.types
        queues = [{**queue, "broker": {"name": name}} for name in self.brokers]
        return rocketmq_client.service.QueryRouteResponse(message_queues=queues)


@pytest.fixture
def stand_in(monkeypatch: pytest.MonkeyPatch) -> StandIn:
    stand_in = StandIn()
    monkeypatch.setattr(rocketmq._Client, "call", stand_in.call)
    return stand_in


async def test_messages_with_a_key_wait_while_a_broker_is_down(stand_in: StandIn) -> None:
    publisher = RocketMqPublisher(RocketMqConnection("127.0.0.1:1"))
    messages = [Message(TOPIC, key="17"), Message(TOPIC)]
    assert await publisher.publish(messages) == [Delivered(), Delivered()]

    stand_in.brokers = ["a"]
    keyed, plain = await publisher.publish(messages)
    assert (type(keyed), plain) == (Unknown, Delivered())
    assert "the broker 'b' is down" in keyed.reason

    stand_in.brokers = ["a", "b"]
    assert await publisher.publish(messages) == [Delivered(), Delivered()]


async def test_mixed_topic_keeps_the_order_of_a_key(stand_in: StandIn) -> None:
    stand_in.types = ["NORMAL", "FIFO", "DELAY", "TRANSACTION"]
    publisher = RocketMqPublisher(RocketMqConnection("127.0.0.1:1"))
    await publisher.publish([Message(TOPIC, key="17"), Message(TOPIC)])

    keyed, plain = (each.system_properties for each in stand_in.sent)
    assert (keyed.message_type, keyed.message_group) == (rocketmq_client.definitions.FIFO, "17")
    assert plain.message_type == rocketmq_client.definitions.NORMAL


async def test_namespace_is_a_part_of_the_name(stand_in: StandIn) -> None:
    connection = RocketMqConnection("127.0.0.1:1", namespace="staging")
    await RocketMqPublisher(connection).publish([Message(TOPIC)])

    (sent,) = stand_in.sent
    assert (sent.topic.name, sent.topic.resource_namespace) == ("staging%order-paid", "")


def test_topics_have_different_names_in_rocketmq() -> None:
    topics = ["".join(each) for n in range(1, 6) for each in itertools.product(".-_2D", repeat=n)]
    assert len({rocketmq_topic(topic) for topic in topics}) == len(topics)
    assert rocketmq_topic("add_points", "member.") == "member-add_points"


@pytest.mark.parametrize("name", ["订单", "a b", "a%2Db", "x" * 128, "-" * 43])
async def test_topic_that_rocketmq_cannot_name_is_rejected(name: str) -> None:
    connection = RocketMqConnection("127.0.0.1:1")
    (result,) = await RocketMqPublisher(connection).publish([Message(name)])
    assert isinstance(result, Failed)
    assert "a RocketMQ topic must be" in result.reason
    with pytest.raises(InvalidRequest, match="a RocketMQ topic must be"):
        RocketMqSubscription(connection, name, "mail")


def test_clients_reject_invalid_arguments() -> None:
    for address in ("127.0.0.1", "127.0.0.1:0", "rocketmq://127.0.0.1:8081"):
        with pytest.raises(InvalidRequest, match="address must be HOST:PORT"):
            RocketMqConnection(address)
    connection = RocketMqConnection("127.0.0.1:1")
    with pytest.raises(InvalidRequest, match=r"group must be .*, got 'mail\.paid'"):
        RocketMqSubscription(connection, TOPIC, "mail.paid")
    with pytest.raises(InvalidRequest, match=r"idle must be between 10 and .*, got 9"):
        RocketMqSubscription(connection, TOPIC, "mail", idle=9)
    assert RocketMqSubscription(connection, TOPIC, "mail", prefix="shop.").name == f"shop.{TOPIC}"


@pytest.mark.processes
def test_connection_writes_no_files_and_keeps_the_log_handlers(tmp_path: Path) -> None:
    script = (
        "import logging; logging.basicConfig(filename='log', filemode='w');"
        "from trypact.outbox import RocketMqConnection; RocketMqConnection('127.0.0.1:1');"
        "import rocketmq; logging.warning('after the import')"
    )
    environment = {"HOME": str(tmp_path)}
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment, check=True)
    assert [path.name for path in tmp_path.iterdir()] == ["log"]
    assert "after the import" in (tmp_path / "log").read_text()
