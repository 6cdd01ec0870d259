"""The events of orders for other systems: written with each change, published once and in order."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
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
    RedisSubscription,
    Relay,
    RelayConfig,
)
from trypact_shop.contracts.errors import Invalid
from trypact_shop.contracts.events import GROUPS, TOPICS, Event
from trypact_shop.demo import money_back
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.flows.flow import Refused
from trypact_shop.participants.member import spending
from trypact_shop.participants.member.tables import inbox, metadata
from trypact_shop.participants.order.api.submit import record_refusal
from trypact_shop.participants.order.storage import events
from trypact_shop.participants.order.storage.tables import order_event
from trypact_shop.runtime.messaging.brokers import (
    UNROUTED,
    consuming,
    group_of,
    open_broker,
    publishing,
)
from trypact_shop.runtime.persistence.database import open_database
from trypact_shop.runtime.persistence.redis_storage import RedisStorage
from trypact_shop.runtime.process.endpoints import EVENTS_VARIABLE

from tests.shop.storefront_user import StorefrontUser
from tests.support.marks import soak_except
from tests.support.servers.nats import NatsServer
from tests.support.servers.rabbitmq import RabbitMqServer
from tests.support.servers.redis import RedisSentinel, RedisServer
from tests.support.shop import harnesses
from tests.support.shop.buyer import TIMEOUT, Buyer
from tests.support.shop.deployments import restarted
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

HarnessOf = Callable[[Fixture], ParticipantHarness]
TIMEOUT_S = 60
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
        record_refusal(harness.engine, 7, Refused("inventory", "out_of_stock", "sku 1"))
    (row,) = harness.rows()["order_event"]
    assert row["topic"] == "order.failed"
    assert Message("x", row["payload"]).read()["reason"] == "inventory: out_of_stock: sku 1"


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
        self._running = asyncio.create_task(self._relay.run())
        async with asyncio.timeout(TIMEOUT_S):
            await self._running

    async def publish(self, messages: Sequence[Message], /) -> Sequence[PublishResult]:
        results = await self._publisher.publish(messages)
        if self._is_killed:
            self._running.cancel()
        else:
            self._relay.stop()
        return results


@pytest.mark.soak
async def test_events_arrive_once_and_in_order_when_each_relay_is_killed(
    harness_of: HarnessOf, redis_server: RedisServer
) -> None:
    harness = harness_of(harnesses.ORDER)
    sell(harness)
    async with Redis.from_url(redis_server.url) as redis, open_broker(redis_server.url) as broker:
        await redis.flushall()
        for count in range(1, len(LIFE) + 1):
            with pytest.raises(asyncio.CancelledError):
                await OneBatch(broker.publisher, is_killed=True).relay(harness.engine)
            assert await received(redis) == [topic for topic, _, _ in LIFE[:count]]
            # The next relay publishes the same event again, and records that it is delivered.
            await OneBatch(broker.publisher, is_killed=False).relay(harness.engine)
        assert await received(redis) == [topic for topic, _, _ in LIFE]


async def test_order_service_publishes_events_to_its_broker(
    harness_of: HarnessOf, redis_server: RedisServer
) -> None:
    harness = harness_of(harnesses.ORDER)
    async with (
        publishing(redis_server.url, harness.engine, order_event),
        Redis.from_url(redis_server.url) as redis,
        asyncio.timeout(TIMEOUT_S),
    ):
        await redis.flushall()
        harness.confirm("create", harnesses.an_order(), "a")
        async for delivery in RedisSubscription(redis, "order.created", "mail", "mail-1"):
            assert delivery.message.read()["order_id"] == 7
            break


async def received(redis: Redis[Any]) -> list[str]:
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
        await broker.publisher.publish([first])
        client = await nats.connect(nats_server.url)
        jetstream = client.jetstream()
        # Another test may have created a stream with the events' subjects.
        stream = await jetstream.find_stream_name_by_subject("order.paid")
        before = (await jetstream.stream_info(stream)).state.messages
        for _ in range(2):
            await broker.publisher.publish([paid])
        after = (await jetstream.stream_info(stream)).state.messages
        await client.close()
    assert after - before == 1


@pytest.mark.soak
async def test_rabbitmq_keeps_events_without_a_subscriber(rabbitmq_server: RabbitMqServer) -> None:
    created = Message("order.created", {"order_id": 7}, key="7")
    async with (
        open_broker(rabbitmq_server.url) as broker,
        await aio_pika.connect_robust(rabbitmq_server.url) as connection,
        asyncio.timeout(TIMEOUT_S),
    ):
        assert await broker.publisher.publish([created]) == [Delivered()]
        channel = await connection.channel()
        unrouted = await channel.get_queue(UNROUTED)
        delivery = await unrouted.get()
        await delivery.ack()
    assert (delivery.message_id, delivery.body) == (created.id, created.payload)


@pytest.fixture(
    params=[*soak_except(["redis", "jetstream", "rabbitmq", "kafka"], "redis"), "rocketmq"]
)
def broker_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of each kind of broker."""
    if request.param == "jetstream":
        # The streams of other tests have some subjects of the events.
        server = NatsServer()
        yield server.url
        server.remove()
    elif request.param == "rocketmq":
        rocketmq = request.getfixturevalue("rocketmq_server")
        rocketmq.create_topics(*TOPICS)
        rocketmq.create_groups(*(group_of(topic, "member") for topic in GROUPS["member"]))
        yield rocketmq.url
    else:
        yield request.getfixturevalue(f"{request.param}_server").url


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Engine]:
    """The database of the member service."""
    engine = open_database(f"sqlite:///{tmp_path}/member.db", metadata)
    yield engine
    engine.dispose()


def event(topic: str, order_id: int, cents: int) -> Message:
    """An event of buyer 77, who has no events in other tests."""
    return events.message(topic, Event(order_id, 77, 0, cents))


async def publish(url: str, *messages: Message) -> None:
    async with open_broker(url) as broker, asyncio.timeout(TIMEOUT_S):
        for message in messages:
            # Kafka announces a new topic after a moment.
            while await broker.publisher.publish([message]) != [Delivered()]:
                pass


async def wait_for_spending(members: Engine, orders: int, cents: int) -> None:
    def has_sums() -> bool:
        with members.connect() as connection:
            sums = spending.of_user(connection, 77)
        return (sums.paid_orders, sums.spent_cents) == (orders, cents)

    await asyncio.to_thread(wait_for, f"{orders} orders cost {cents}", has_sums, TIMEOUT_S)


@pytest.mark.soak
async def test_member_service_adds_each_event_of_a_backlog_once(
    broker_url: str, members: Engine
) -> None:
    first = event("order.paid", 1, 1)
    # A consumer was killed between its commit and the acknowledgement.
    with members.begin() as connection:
        assert inbox.take(connection, first)
        spending.add_event(first, connection)
    await publish(broker_url, first, event("order.paid", 2, 1_000), event("order.refunded", 2, 300))

    # Two instances of the service share the backlog.
    instances = [consuming(broker_url, members, inbox, spending.add_event) for _ in range(2)]
    async with instances[0], instances[1]:
        await wait_for_spending(members, 2, 701)
        # A duplicate that is counted late would show in the next sums.
        await publish(broker_url, event("order.paid", 3, 10))
        await wait_for_spending(members, 3, 711)


@pytest.mark.soak
@pytest.mark.processes
async def test_member_service_follows_an_embedded_broker_that_starts_later_and_restarts(
    members: Engine, tmp_path: Path
) -> None:
    url = f"embedded:{tmp_path / 'redis'}"
    async with consuming(url, members, inbox, spending.add_event):
        for count in (1, 2):
            with RedisStorage().open(url):
                await publish(url, event("order.paid", count, 100))
                await wait_for_spending(members, count, count * 100)


async def test_shop_uses_a_redis_with_a_replica_only_if_its_url_declares_it(
    redis_sentinel: RedisSentinel,
) -> None:
    url = f"{redis_sentinel.primary.url}?client_name=shop"
    with pytest.raises(ValueError, match="has a replica"), RedisStorage().open(url):
        pass
    with pytest.raises(Invalid, match="replicas must be a number, got 'one'"):
        open_broker(f"{url}&replicas=one")

    with RedisStorage().open(f"{url}&replicas=1") as (_, fence):
        assert fence.identity()
    async with open_broker(f"{url}&replicas=1") as broker:
        assert await broker.publisher.publish([Message("order.counted")]) == [Delivered()]


@pytest.mark.soak
@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
@pytest.mark.parametrize("broker_url", ["jetstream", "rabbitmq"], indirect=True)
def test_page_shows_the_spending_of_orders_that_were_paid_while_it_had_no_consumer(
    cluster: ShopCluster, broker_url: str, user: StorefrontUser, goods: Buyer
) -> None:
    """The demo shows the same with Redis."""
    broker = {EVENTS_VARIABLE: broker_url}
    user.register()
    fields = {"buyer_user_id": user.pay_in(cluster), "coupon_ids": []}
    with restarted(cluster, "order", broker):
        _, refunded = (goods.submit(goods.request(**fields)) for _ in range(2))
        money_back.refund(cluster, refunded, single_piece=True)
        assert "Paid orders" not in user.open("/orders")

        with restarted(cluster, "member", broker):
            sums = "Paid orders: 2 · Spent after refunds: ¥24.00"
            wait_for(sums, lambda: sums in user.open("/orders"), TIMEOUT)


@pytest.mark.parametrize(
    "url",
    [
        "redis",
        "pulsar://127.0.0.1:6650",
        "redis://127.0.0.1:x",
        "kafka://127.0.0.1:1?acks=0",
        "rocketmq://127.0.0.1",
    ],
)
async def test_invalid_broker_url_is_rejected(url: str) -> None:
    with pytest.raises(
        Invalid, match=r"(must be|use) SCHEME://HOST:PORT with the scheme redis, nats"
    ):
        async with open_broker(url):
            pass
