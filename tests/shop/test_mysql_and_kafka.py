"""The whole shop with MySQL as the database of each service, and Kafka as the broker."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition
from trypact.outbox import Delivered, KafkaPublisher, KafkaSubscription, Message
from trypact_shop.contracts.events import GROUPS, Event
from trypact_shop.demo import money_back
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.demo.processes import Children
from trypact_shop.runtime.messaging.brokers import group_of
from trypact_shop.runtime.process.endpoints import EVENTS_VARIABLE
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import member_pb2, order_pb2, payment_pb2

from tests.shop.checkout import preview, set_item, submit
from tests.shop.storefront_user import PASSWORD
from tests.support.servers.kafka import KafkaServer
from tests.support.servers.mysql import MySqlServer
from tests.support.shop.buyer import TIMEOUT, Buyer

pytestmark = pytest.mark.soak

WAIT_S_MAX = 60


@pytest.fixture
def shop(
    mysql_server: MySqlServer, kafka_server: KafkaServer, tmp_path: Path, processes: None
) -> Iterator[ShopCluster]:
    def database_of(name: str) -> str:
        # The carts are in Redis.
        return "" if name == "checkout" else mysql_server.create_database()

    with Children(tmp_path) as children:
        cluster = ShopCluster(children, database_of, {EVENTS_VARIABLE: kafka_server.url})
        cluster.open()
        yield cluster
        cluster.close()


async def publish_again(kafka: KafkaServer, topic: str, user_id: int) -> Event:
    """Wait for a buyer's event, and resend it as a relay does after a crash."""
    subscription = KafkaSubscription(kafka.settings, topic, f"test-{topic}")
    async with asyncio.timeout(WAIT_S_MAX), contextlib.aclosing(aiter(subscription)) as deliveries:
        message = Message(topic, Event(0, 0, 0, 0))
        while message.read(Event).buyer_user_id != user_id:
            delivery = await anext(deliveries)
            await delivery.ack()
            message = delivery.message
    assert await KafkaPublisher(kafka.settings, timeout=WAIT_S_MAX).publish([message]) == [
        Delivered()
    ]
    return message.read(Event)


def is_consumed(kafka: KafkaServer, topic: str) -> bool:
    """Whether the member service has acknowledged all events of a topic."""
    consumer = Consumer({**kafka.settings, "group.id": group_of(topic, "member")})
    with contextlib.closing(consumer):
        (committed,) = consumer.committed([TopicPartition(topic, 0)], WAIT_S_MAX)
        return committed.offset == consumer.get_watermark_offsets(committed, WAIT_S_MAX)[1]


# The limit includes the starts of MySQL, Kafka and all services.
@pytest.mark.timeout(300)
@pytest.mark.soak
def test_order_goes_from_the_cart_to_its_refund_and_each_event_is_consumed_once(
    shop: ShopCluster, kafka_server: KafkaServer
) -> None:
    buyer = Buyer(shop)

    def spending_after_duplicate(topic: str) -> tuple[int, int]:
        event = asyncio.run(publish_again(kafka_server, topic, buyer.user_id))
        # 3 x 8.00 less the coupon.
        assert (event.order_id, event.amount_cents) == (order.order_id, 1900)
        wait_for(f"{topic} is consumed", lambda: is_consumed(kafka_server, topic), WAIT_S_MAX)
        request = member_pb2.GetSpendingRequest(user_id=buyer.user_id)
        sums = shop.member.GetSpending(request, timeout=TIMEOUT)
        return sums.paid_orders, sums.spent_cents

    paid, refunded = GROUPS["member"]
    account = member_pb2.RegisterRequest(user_id=buyer.user_id, name="buyer", password=PASSWORD)
    shop.member.Register(account, timeout=TIMEOUT)
    buyer.save_address()
    set_item(buyer, 3)
    order = submit(buyer, preview(buyer).token)
    opening = payment_pb2.OpenPaymentRequest(order_id=order.order_id)
    browser.pay(shop.payment.OpenPayment(opening, timeout=TIMEOUT).url)
    assert spending_after_duplicate(paid) == (1, 1900)
    wait_for("the pieces are sold", lambda: buyer.stock()[0] == 7, WAIT_S_MAX)

    query = order_pb2.GetOrderRequest(order_id=order.order_id)
    order = shop.order.GetOrder(query, timeout=TIMEOUT).order
    assert money_back.refund(shop, order, single_piece=False) == 1900
    assert spending_after_duplicate(refunded) == (1, 0)
    wait_for("the stock and the coupon are back", buyer.holds_nothing, WAIT_S_MAX)
