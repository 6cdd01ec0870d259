"""An order from the cart to its settlement, through all processes and their timers."""

from collections.abc import Iterator

import pytest
from redis import Redis
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.endpoints import (
    EVENTS_VARIABLE,
    RECEIVED_AFTER_VARIABLE,
    RETURN_WITHIN_VARIABLE,
)
from trypact_shop.gateway import buyer as browser
from trypact_shop.v1 import order_pb2, payment_pb2, warehouse_pb2

from tests.integration.shop.buyer import TIMEOUT, Buyer
from tests.integration.shop.conftest import on_all_databases
from tests.integration.shop.test_checkout import preview, set_item, submit
from tests.servers.redis import RedisServer

pytestmark = on_all_databases


class Events:
    """The events in a message broker."""

    def __init__(self, url: str) -> None:
        self._redis = Redis.from_url(url)

    def of(self, order_id: int) -> list[str]:
        """The topics of an order's events, in the order of their arrival."""
        entries = []
        for stream in self._redis.scan_iter("trypact:*}"):
            entries += [
                (entry, fields[b"topic"].decode())
                for entry, fields in self._redis.xrange(stream)
                if fields[b"key"] == b"%d" % order_id
            ]
        return [topic for _, topic in sorted(entries)]


@pytest.fixture
def events(cluster: ShopCluster, redis_server: RedisServer) -> Iterator[Events]:
    """The order service publishes its events, and its timers for parcels take a second."""
    settings = {
        EVENTS_VARIABLE: redis_server.url,
        RECEIVED_AFTER_VARIABLE: "1",
        RETURN_WITHIN_VARIABLE: "1",
    }
    child = cluster.participants["order"]
    child.stop()
    child.start(cluster.environment() | settings)
    yield Events(redis_server.url)
    child.stop()
    child.start(cluster.environment())


def pack(cluster: ShopCluster, order_id: int) -> None:
    """Pack the parcel of an order, once the warehouse has deducted its pieces."""
    query = warehouse_pb2.ListShipmentsRequest(
        order_id=order_id, state=warehouse_pb2.SHIPMENT_STATE_OPEN
    )

    def find() -> list[warehouse_pb2.Shipment]:
        return list(cluster.warehouse.ListShipments(query, timeout=TIMEOUT).shipments)

    (parcel,) = wait_for("the order is dispatched", find, TIMEOUT)
    packed = warehouse_pb2.PackShipmentRequest(shipment_id=parcel.shipment_id)
    cluster.warehouse.PackShipment(packed, timeout=TIMEOUT)


def test_order_is_paid_shipped_received_and_settled(cluster: ShopCluster, events: Events) -> None:
    buyer = Buyer(cluster)
    buyer.save_address()
    set_item(buyer, 3)
    order = submit(buyer, preview(buyer).token)
    opening = payment_pb2.OpenPaymentRequest(order_id=order.order_id)
    browser.pay(cluster.payment.OpenPayment(opening, timeout=TIMEOUT).url)
    pack(cluster, order.order_id)
    topics = ["created", "paid", "shipped", "received", "completed"]
    expected = [f"order.{topic}" for topic in topics]

    wait_for("the order is settled", lambda: events.of(order.order_id) == expected, TIMEOUT)

    query = order_pb2.GetOrderRequest(order_id=order.order_id)
    found = cluster.order.GetOrder(query, timeout=TIMEOUT).order
    assert found.status == order_pb2.ORDER_STATUS_COMPLETED
    assert buyer.stock() == (7, 0, 0)
    shop_order_id = found.shops[0].order_id

    def settled() -> list[tuple[int, int, int]]:
        request = payment_pb2.ListSettlementsRequest()
        rows = cluster.payment.ListSettlements(request, timeout=TIMEOUT).settlements
        return [
            (row.buyer_cents, row.seller_cents, row.platform_cents)
            for row in rows
            if row.shop_order_id == shop_order_id
        ]

    # 3 x 8.00 less the coupon of the platform.
    ((buyer_cents, seller_cents, platform_cents),) = wait_for("the ledger", settled, TIMEOUT)
    assert (buyer_cents, seller_cents + platform_cents) == (-1900, 1900)


def test_refused_and_cancelled_orders_are_events(cluster: ShopCluster, events: Events) -> None:
    buyer = Buyer(cluster)
    refused = buyer.submit(buyer.request(quantity=11))
    cancelled = buyer.submit(buyer.request(money_paid_cents=0))
    cancel = order_pb2.CancelOrderRequest(order_id=cancelled.order_id, reason="by the buyer")
    cluster.order.CancelOrder(cancel, timeout=TIMEOUT)

    def arrive(order: order_pb2.Order, *topics: str) -> None:
        wait_for(f"{topics} arrive", lambda: events.of(order.order_id) == [*topics], TIMEOUT)

    arrive(refused, "order.failed")
    arrive(cancelled, "order.created", "order.cancelled")
    assert buyer.holds_nothing()
