"""Orders from the cart to their settlement or refund, through all processes and their timers."""

from collections.abc import Iterator

import pytest
from redis import Redis
from trypact_shop import seed
from trypact_shop.contracts.business import Business
from trypact_shop.demo import money_back
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.process.endpoints import (
    EVENTS_VARIABLE,
    RECEIVED_AFTER_VARIABLE,
    RETURN_WITHIN_VARIABLE,
)
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import inventory_pb2, order_pb2, payment_pb2, warehouse_pb2

from tests.shop.checkout import preview, set_item, submit
from tests.support.servers.redis import RedisServer
from tests.support.shop.buyer import TIMEOUT, Buyer, Payer
from tests.support.shop.deployments import on_all_databases, restarted

pytestmark = [pytest.mark.processes, on_all_databases]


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
    with restarted(cluster, "order", settings):
        yield Events(redis_server.url)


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


@pytest.mark.soak
def test_refused_cancelled_and_refunded_orders_are_events(
    cluster: ShopCluster, events: Events
) -> None:
    buyer = Buyer(cluster)
    refused = buyer.submit(buyer.request(quantity=11))
    cancelled = buyer.submit(buyer.request(money_paid_cents=0))
    cancel = order_pb2.CancelOrderRequest(order_id=cancelled.order_id, reason="by the buyer")
    cluster.order.CancelOrder(cancel, timeout=TIMEOUT)
    refunded = buyer.submit(buyer.request(coupon_ids=[]))
    money_back.refund(cluster, refunded, single_piece=False)

    def arrive(order: order_pb2.Order, *topics: str) -> None:
        wait_for(f"{topics} arrive", lambda: events.of(order.order_id) == [*topics], TIMEOUT)

    arrive(refused, "order.failed")
    arrive(cancelled, "order.created", "order.cancelled")
    arrive(refunded, "order.paid", "order.refunded")
    assert buyer.holds_nothing()


def test_returned_piece_is_refunded_to_the_gateway_and_the_balance(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    payer.pay()
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_ACCEPTED)
    query = order_pb2.GetOrderRequest(order_id=payer.order_id)

    refunded_cents = money_back.return_piece(
        cluster, cluster.order.GetOrder(query, timeout=TIMEOUT).order
    )

    # Half of 10.00 at the gateway and of 1.00 from the balance.
    assert refunded_cents == 550
    assert payer.flows() == [1000, -500]
    payer.wait_for_stock((9, 0, 0))
    wait_for("the balance is refunded", lambda: payer.money() == (9_950, 0, 50), TIMEOUT)


def order_of_type(buyer: Buyer, business: Business, extra: str = "") -> order_pb2.Order:
    """Order goods of a type without stock for 8.00, which the balance pays."""
    seed.register_order_types(buyer.cluster.channels["order"])
    goods = inventory_pb2.Goods(
        sku_id=84_000 + business.type,
        shop_id=11,
        goods_name=business.name,
        price_cents=800,
        list_price_cents=800,
        order_type=business.type,
    )
    stock = inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1)
    buyer.cluster.inventory.AddStock(stock, timeout=TIMEOUT)
    line = order_pb2.SubmitOrderLine(sku_id=goods.sku_id, quantity=1)
    return buyer.submit(buyer.request(lines=[line], coupon_ids=[], extra=extra))


@pytest.mark.soak
def test_membership_is_delivered_and_refunded(goods: Buyer) -> None:
    order = order_of_type(goods, seed.MEMBERSHIP)
    assert order.status == order_pb2.ORDER_STATUS_RECEIVED

    assert money_back.refund(goods.cluster, order, single_piece=False) == 800
    wait_for("the balance is refunded", goods.holds_nothing, TIMEOUT)


@pytest.mark.soak
def test_phone_credit_is_charged_only_when_the_supplier_delivers(goods: Buyer) -> None:
    refused = order_of_type(goods, seed.PHONE_CREDIT, "138 0000 0000")
    delivered = order_of_type(goods, seed.PHONE_CREDIT, "138 0000 0001")

    assert refused.refusal.participant == "supplier"
    assert delivered.status == order_pb2.ORDER_STATUS_RECEIVED
    wait_for("one order is charged", lambda: goods.money() == (9_200, 0, 800), TIMEOUT)


@pytest.mark.usefixtures("no_periodic_query")
def test_reconciliation_pays_the_order_of_a_lost_callback(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    payer.pay("lost")
    (payment,) = payer.payments()
    assert payment.status == payment_pb2.PAYMENT_STATUS_OPEN

    found = cluster.payment.Reconcile(payment_pb2.ReconcileRequest(), timeout=TIMEOUT)

    (difference,) = (d for d in found.differences if d.out_trade_no == payment.out_trade_no)
    assert (difference.billed_cents, difference.repaired) == (1000, True)
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_ACCEPTED)
    assert (payer.status(), payer.flows()) == (order_pb2.ORDER_STATUS_PAID, [1000])
