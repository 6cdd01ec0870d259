"""Shipment and receipt of the orders of shops."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from trypact import Kind
from trypact._call import Ok
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.order.storage.tables import Status, StatusEx
from trypact_shop.runtime.process.endpoints import RECEIVED_AFTER_VARIABLE
from trypact_shop.v1 import order_pb2

from tests.support.shop import harnesses
from tests.support.shop.buyer import TIMEOUT, Buyer
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

PAID = order_pb2.ORDER_STATUS_PAID
SHIPPED = order_pb2.ORDER_STATUS_SHIPPED
RECEIVED = order_pb2.ORDER_STATUS_RECEIVED
CLOSED = order_pb2.ORDER_STATUS_CLOSED
# The second shop's order of the fixture `orders`.
SECOND = {"order_id": 7, "shop_order_id": 3007}


@pytest.fixture
def orders(harness_of: Callable[[Fixture], ParticipantHarness]) -> ParticipantHarness:
    """The order participant with a paid order of two shops: 1007 and 3007."""
    harness = harness_of(harnesses.ORDER)
    order: dict[str, Any] = harnesses.an_order()
    order["items"] += [order["items"][0] | {"shop_id": 12, "sku_id": 2}]
    harness.confirm("create", order, "create")
    harness.confirm("pay", harnesses.PAYMENT | {"amount_cents": 2100, "price_cents": 2700}, "pay")
    return harness


def statuses(harness: ParticipantHarness) -> list[Status]:
    """The status of the payment order, and of each shop's order with its item order."""
    rows = harness.rows("orders")["orders"]
    assert {row["status_ex"] for row in rows} == {StatusEx.NONE}
    payment, *shops = [Status(row["status"]) for row in rows]
    assert shops[::2] == shops[1::2], "item orders follow their shop's order"
    return [payment, *shops[::2]]


def test_payment_order_follows_its_least_advanced_shop_order(orders: ParticipantHarness) -> None:
    orders.confirm("ship", harnesses.SHIP, "a")
    assert statuses(orders) == [Status.PAID, Status.SHIPPED, Status.PAID]
    orders.confirm("receive", harnesses.RECEIVE, "b")
    assert statuses(orders) == [Status.PAID, Status.RECEIVED, Status.PAID]
    orders.confirm("ship", harnesses.SHIP | SECOND, "c")
    assert statuses(orders) == [Status.SHIPPED, Status.RECEIVED, Status.SHIPPED]
    orders.confirm("receive", SECOND, "d")
    assert statuses(orders) == [Status.RECEIVED] * 3
    parcels = orders.rows("order_ship")["order_ship"]
    assert [(row["order_id"], row["parcel_number"]) for row in parcels] == [
        (1007, "SF1"),
        (3007, "SF1"),
    ]
    assert all(row["receive_time"] for row in parcels)


def test_payment_order_ignores_closed_shop_orders(orders: ParticipantHarness) -> None:
    with orders.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE orders SET status = 5 WHERE order_id IN (3007, 4007)")
    orders.confirm("ship", harnesses.SHIP, "a")
    assert statuses(orders) == [Status.SHIPPED, Status.SHIPPED, Status.CLOSED]


def test_order_rejects_illegal_shipments_and_receipts(orders: ParticipantHarness) -> None:
    reason = orders.refusal_of("try", "receive", harnesses.RECEIVE, "a")
    assert reason == "illegal_receive: order 1007 is paid"
    unknown = harnesses.SHIP | {"shop_order_id": 2007}
    assert orders.refusal_of("try", "ship", unknown, "b").startswith("unknown_order: ")
    orders.confirm("ship", harnesses.SHIP, "c")
    reason = orders.refusal_of("try", "ship", harnesses.SHIP, "d")
    assert reason == "illegal_ship: order 1007 is shipped"


def test_shipment_and_refund_of_an_order_exclude_each_other(orders: ParticipantHarness) -> None:
    refund = harnesses.a_refund()
    orders.result_of("try", "refund", refund, "a")
    assert orders.retry_reason_of("try", "ship", harnesses.SHIP, "b").endswith("order 7: REFUNDING")
    orders.result_of("cancel", "refund", refund, "a")
    orders.result_of("try", "ship", harnesses.SHIP, "b")
    assert orders.retry_reason_of("try", "refund", refund, "c").endswith("order 7: SHIPPING")
    orders.result_of("confirm", "ship", harnesses.SHIP, "b")
    # The refund was calculated before the shipment.
    before = orders.rows()
    reason = orders.refusal_of("try", "refund", refund, "c")
    assert reason == "order_changed: order 7 has version 7, not 3"
    assert orders.rows() == before


@pytest.mark.parametrize("is_received", [False, True])
def test_order_timer_requests_the_receipt_of_shipped_orders(
    orders: ParticipantHarness, is_received: bool
) -> None:
    orders.confirm("ship", harnesses.SHIP, "a")
    if is_received:
        orders.confirm("receive", harnesses.RECEIVE, "b")
    assert orders.call("deliver", "receive_due", harnesses.RECEIVE, "c", Kind.MESSAGE) == Ok()
    requested = orders.rows("trypact_outbox")["trypact_outbox"]
    # The first message cancels the time limit for the payment.
    assert [(row["topic"], row["message_key"]) for row in requested[1:]] == (
        [("order.cancel_timer", "")] if is_received else [("order.receive", "1007")]
    )


# ---------------------------------------------------------------- with all processes


def place(cluster: ShopCluster) -> order_pb2.Order:
    """Place an order of two shops that the balance pays."""
    buyer, other = Buyer(cluster), Buyer(cluster, shop_id=12)
    request = buyer.request()
    request.lines.add(sku_id=other.sku_id, quantity=1)
    return buyer.submit(request)


def ship(
    cluster: ShopCluster, shop_order_id: int, parcel_number: str = "SF1"
) -> order_pb2.ShipOrderResponse:
    request = order_pb2.ShipOrderRequest(
        shop_order_id=shop_order_id, express_company="SF Express", parcel_number=parcel_number
    )
    return cluster.order.ShipOrder(request, timeout=TIMEOUT)


def receive(cluster: ShopCluster, shop_order_id: int) -> order_pb2.ReceiveOrderResponse:
    request = order_pb2.ReceiveOrderRequest(shop_order_id=shop_order_id)
    return cluster.order.ReceiveOrder(request, timeout=TIMEOUT)


def test_each_shop_ships_its_order(cluster: ShopCluster) -> None:
    order = place(cluster)
    first, second = (shop.order_id for shop in order.shops)
    assert receive(cluster, first).refusal.code == "illegal_receive"
    for _ in range(2):
        answer = ship(cluster, first)
        assert not answer.HasField("refusal")
        assert answer.order.status == PAID
        assert [shop.status for shop in answer.order.shops] == [SHIPPED, PAID]
        assert answer.order.shops[0].parcel.parcel_number == "SF1"
        assert not answer.order.shops[1].HasField("parcel")
    assert ship(cluster, first, "SF2").refusal.code == "illegal_ship"
    assert ship(cluster, second).order.status == SHIPPED
    for _ in range(2):
        assert not receive(cluster, first).HasField("refusal")
    assert receive(cluster, second).order.status == RECEIVED


@pytest.mark.soak
def test_shops_ship_at_the_same_time(cluster: ShopCluster) -> None:
    order = place(cluster)
    numbers = [shop.order_id for shop in order.shops] * 2
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(lambda number: ship(cluster, number), numbers))
    assert not any(answer.HasField("refusal") for answer in answers)
    query = order_pb2.GetOrderRequest(order_id=order.order_id)
    assert cluster.order.GetOrder(query, timeout=TIMEOUT).order.status == SHIPPED


def test_shipment_and_refund_at_once_have_one_outcome(cluster: ShopCluster) -> None:
    def race(buyer: Buyer) -> None:
        order = buyer.submit(buyer.request())
        refund = order_pb2.RefundOrderRequest(order_id=order.order_id, reason="by the buyer")
        with ThreadPoolExecutor(2) as pool:
            refunding = pool.submit(cluster.order.RefundOrder, refund, timeout=TIMEOUT)
            shipping = pool.submit(ship, cluster, order.shops[0].order_id)
        is_refunded = not refunding.result().HasField("refusal")
        assert shipping.result().HasField("refusal") is is_refunded
        query = order_pb2.GetOrderRequest(order_id=order.order_id)
        found = cluster.order.GetOrder(query, timeout=TIMEOUT).order
        assert found.status == found.shops[0].status == (CLOSED if is_refunded else SHIPPED)
        assert found.shops[0].HasField("parcel") is not is_refunded
        if is_refunded:
            assert buyer.holds_nothing()
        else:
            assert buyer.stock() == (8, 0, 0)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(race, [Buyer(cluster) for _ in range(8)]))


@pytest.fixture
def short_receipt(cluster: ShopCluster) -> Iterator[None]:
    """Shipped orders count as received after a second."""
    child = cluster.participants["order"]
    child.stop()
    child.start(cluster.environment() | {RECEIVED_AFTER_VARIABLE: "1"})
    yield
    child.stop()
    child.start(cluster.environment())


@pytest.mark.soak
@pytest.mark.usefixtures("short_receipt")
def test_shipped_order_is_received_by_its_timer(cluster: ShopCluster) -> None:
    order = place(cluster)
    ship(cluster, order.shops[0].order_id)
    query = order_pb2.GetOrderRequest(order_id=order.order_id)

    def is_received() -> bool:
        found = cluster.order.GetOrder(query, timeout=TIMEOUT).order
        return [shop.status for shop in found.shops] == [RECEIVED, PAID]

    wait_for("the order is received", is_received, TIMEOUT)


@pytest.mark.parametrize(
    ("shop_order_id", "parcel_number", "code"),
    [(17, "SF1", grpc.StatusCode.NOT_FOUND), (None, "", grpc.StatusCode.INVALID_ARGUMENT)],
)
def test_shipment_error_has_a_status(
    cluster: ShopCluster, shop_order_id: int | None, parcel_number: str, code: grpc.StatusCode
) -> None:
    number = shop_order_id or place(cluster).shops[0].order_id
    with pytest.raises(grpc.RpcError) as raised:
        ship(cluster, number, parcel_number)
    assert raised.value.code() is code
