"""The events of orders for other systems: written with each change, published once and in order."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import aio_pika
import pytest
from redis.asyncio import Redis
from sqlalchemy import Engine
from trypact.outbox import (
    Delivered,
    Message,
    Publisher,
    PublishResult,
    RabbitDelivery,
    RedisSubscription,
    Relay,
    RelayConfig,
)
from trypact_shop.contracts.errors import Invalid
from trypact_shop.flows.flow import Refused
from trypact_shop.order.__main__ import publishing_events
from trypact_shop.order.brokers import UNROUTED, open_broker
from trypact_shop.order.submit import record_refusal
from trypact_shop.order.tables import order_event
from trypact_shop.runtime.endpoints import EVENTS_VARIABLE

from tests.integration.shop import harnesses
from tests.integration.shop.harnesses import Fixture
from tests.integration.shop.participant_harness import ParticipantHarness
from tests.servers.nats import NatsServer
from tests.servers.rabbitmq import RabbitMqServer
from tests.servers.redis import RedisServer

HarnessOf = Callable[[Fixture], ParticipantHarness]
TIMEOUT_S = 20
# The life of the order that `sell` changes, with the amount of each event.
LIFE = [
    ("order.created", 0, 1100),
    ("order.paid", 0, 1100),
    ("order.shipped", 1007, 1100),
    ("order.received", 1007, 1100),
]


@pytest.fixture(autouse=True)
def broker_is_configured(monkeypatch: pytest.MonkeyPatch) -> None:
    """Events are written into the outbox."""
    monkeypatch.setenv(EVENTS_VARIABLE, "redis://127.0.0.1:1")


def written(harness: ParticipantHarness) -> list[tuple[str, int, int]]:
    """The topic, the shop's order and the amount of each event."""
    rows = [Message(row["topic"], row["payload"]) for row in harness.rows()["order_event"]]
    return [(row.topic, row.read()["shop_order_id"], row.read()["amount_cents"]) for row in rows]


def sell(harness: ParticipantHarness) -> None:
    """Create an order, pay, ship and receive it."""
    harness.confirm("create", harnesses.an_order(), "create")
    harness.confirm("pay", harnesses.PAYMENT, "pay")
    harness.confirm("ship", harnesses.SHIP, "ship")
    harness.confirm("receive", harnesses.RECEIVE, "receive")


def test_order_writes_an_event_for_each_change_of_its_status(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    sell(harness)
    assert written(harness) == LIFE
    assert {row["message_key"] for row in harness.rows()["order_event"]} == {"7"}


def test_order_writes_no_event_when_a_transaction_is_cancelled(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.result_of("try", "create", harnesses.an_order(order_id=8), "a")
    harness.result_of("cancel", "create", harnesses.an_order(order_id=8), "a")
    harness.confirm("create", harnesses.an_order(), "b")
    harness.result_of("try", "pay", harnesses.PAYMENT, "c")
    harness.result_of("cancel", "pay", harnesses.PAYMENT, "c")
    assert written(harness) == LIFE[:1]


def test_new_price_of_an_order_is_an_event(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "a")
    harness.confirm("reprice", harnesses.REPRICE, "b")
    assert written(harness)[1:] == [("order.repriced", 0, 1000)]


def test_new_price_is_an_event_when_the_total_is_unchanged(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "a")
    payment, shop, item = harnesses.REPRICE["prices"]
    fee = {"ship_expense_cents": 100}
    prices = [payment | fee | {"price_cents": 1000}, shop | fee, item]
    harness.confirm("reprice", harnesses.REPRICE | {"prices": prices}, "b")
    assert written(harness) == [("order.created", 0, 1100), ("order.repriced", 0, 1100)]


def test_order_that_is_paid_at_once_has_one_event(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order() | {"money_paid_cents": 1100}, "a")
    assert written(harness) == [("order.paid", 0, 1100)]


def test_refusal_of_an_order_is_one_event(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.insert(
        "order_submission", request_id="a", order_id=7, buyer_user_id=1, request="", priced=""
    )
    for _ in range(2):
        record_refusal(harness.engine, 7, Refused("inventory", "out_of_stock: sku 1"))
    (event,) = harness.rows()["order_event"]
    assert event["topic"] == "order.failed"
    assert Message("x", event["payload"]).read()["reason"] == "inventory: out_of_stock: sku 1"


def test_event_is_only_logged_without_a_broker(
    harness_of: HarnessOf, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv(EVENTS_VARIABLE)
    caplog.set_level("INFO", "trypact_shop")
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "a")
    assert written(harness) == []
    (line,) = (record.message for record in caplog.records if "order.created" in record.message)
    assert '"order_id":7' in line


class OneBatch:
    """Publishes one batch; then the relay stops, or is killed before it records the results."""

    def __init__(self, publisher: Publisher, *, is_killed: bool) -> None:
        self._publisher = publisher
        self._is_killed = is_killed

    async def relay(self, engine: Engine) -> None:
        """Run a relay until it has published a batch."""
        # A claim of a killed relay expires after twice the timeout.
        pace = RelayConfig(publish_timeout=0.2, poll_interval=0.01)
        self._relay = Relay(engine, order_event, self, config=pace)
        async with asyncio.timeout(TIMEOUT_S):
            await self._relay.run()

    async def publish(self, messages: Sequence[Message], /) -> Sequence[PublishResult]:
        results = await self._publisher.publish(messages)
        if self._is_killed:
            raise asyncio.CancelledError
        self._relay.stop()
        return results


async def test_events_arrive_once_and_in_order_when_each_relay_is_killed(
    harness_of: HarnessOf, redis_server: RedisServer
) -> None:
    harness = harness_of(harnesses.ORDER)
    sell(harness)
    async with Redis.from_url(redis_server.url) as redis, open_broker(redis_server.url) as broker:
        await redis.flushall()
        for count in range(1, len(LIFE) + 1):
            with pytest.raises(asyncio.CancelledError):
                await OneBatch(broker, is_killed=True).relay(harness.engine)
            assert await received(redis) == [topic for topic, _, _ in LIFE[:count]]
            # The next relay publishes the same event again, and records that it is delivered.
            await OneBatch(broker, is_killed=False).relay(harness.engine)
        assert await received(redis) == [topic for topic, _, _ in LIFE]


async def test_order_service_publishes_events_to_its_broker(
    harness_of: HarnessOf, redis_server: RedisServer
) -> None:
    harness = harness_of(harnesses.ORDER)
    async with (
        publishing_events(harness.engine, redis_server.url),
        Redis.from_url(redis_server.url) as redis,
        asyncio.timeout(TIMEOUT_S),
    ):
        await redis.flushall()
        harness.confirm("create", harnesses.an_order(), "a")
        async for delivery in RedisSubscription(redis, "order.created", "mail", "mail-1"):
            assert delivery.message.read()["order_id"] == 7
            break


async def received(redis: "Redis[Any]") -> list[str]:
    """The topics of all entries in Redis, in the order of their arrival."""
    entries = []
    async for stream in redis.scan_iter("trypact:*}"):
        entries += [
            (entry, fields[b"topic"].decode()) for entry, fields in await redis.xrange(stream)
        ]
    return [topic for _, topic in sorted(entries)]


async def test_event_arrives_at_nats_once(nats_server: NatsServer) -> None:
    import nats

    first, paid = (Message("order.paid", {"order_id": number}, key="7") for number in (6, 7))
    async with open_broker(nats_server.url) as broker, asyncio.timeout(TIMEOUT_S):
        await broker.publish([first])
        client = await nats.connect(nats_server.url)
        jetstream = client.jetstream()
        # Another test may have created a stream with the events' subjects.
        stream = await jetstream.find_stream_name_by_subject("order.paid")
        before = (await jetstream.stream_info(stream)).state.messages
        for _ in range(2):
            await broker.publish([paid])
        after = (await jetstream.stream_info(stream)).state.messages
        await client.close()
    assert after - before == 1


async def test_rabbitmq_keeps_events_without_a_subscriber(rabbitmq_server: RabbitMqServer) -> None:
    paid = Message("order.paid", {"order_id": 7}, key="7")
    async with (
        open_broker(rabbitmq_server.url) as broker,
        await aio_pika.connect_robust(rabbitmq_server.url) as connection,
        asyncio.timeout(TIMEOUT_S),
    ):
        assert await broker.publish([paid]) == [Delivered()]
        channel = await connection.channel()
        unrouted = await channel.get_queue(UNROUTED)
        delivery = RabbitDelivery(await unrouted.get())
        await delivery.ack()
    assert delivery.message == paid


@pytest.mark.parametrize("url", ["redis", "kafka://127.0.0.1:9092", "redis://127.0.0.1:x"])
async def test_invalid_broker_url_is_rejected(url: str) -> None:
    with pytest.raises(
        Invalid, match="allowed: redis://HOST:PORT, nats://HOST:PORT or amqp://HOST:PORT"
    ):
        async with open_broker(url):
            pass
