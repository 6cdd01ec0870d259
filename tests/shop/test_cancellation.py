"""Cancellations by the buyer and by the timer of unpaid orders, through all processes."""

import grpc
import pytest
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.process.endpoints import PAY_WITHIN_VARIABLE
from trypact_shop.v1 import balance_pb2, order_pb2, payment_pb2, warehouse_pb2

from tests.support.shop.buyer import TIMEOUT, Buyer, Payer
from tests.support.shop.deployments import restarted

pytestmark = pytest.mark.processes

PAID = order_pb2.ORDER_STATUS_PAID
CANCELLED = order_pb2.ORDER_STATUS_CANCELLED


def test_cancellation_gives_everything_back(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    assert payer.stock() == (8, 2, 0)
    for _ in range(2):
        answer = payer.cancel()
        assert answer.order.status == CANCELLED
        assert not answer.HasField("refusal")
    assert payer.holds_nothing()


@pytest.mark.soak
def test_cancellation_gives_coins_back(cluster: ShopCluster) -> None:
    buyer = Buyer(cluster)
    deposit = balance_pb2.DepositRequest(user_id=buyer.user_id, coins=300)
    cluster.balance.Deposit(deposit, timeout=TIMEOUT)
    order = buyer.submit(buyer.request(coins_paid=300, money_paid_cents=0))
    assert (order.pay_amount_cents, buyer.coins()) == (800, (0, 0, 300))
    request = order_pb2.CancelOrderRequest(order_id=order.order_id, reason="by the buyer")
    assert cluster.order.CancelOrder(request, timeout=TIMEOUT).order.status == CANCELLED
    assert buyer.coins() == (300, 0, 0)


def test_cancellation_of_a_paid_order_is_refused(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    payer.pay()
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_ACCEPTED)
    answer = payer.cancel()
    assert (answer.order.status, answer.refusal.code) == (PAID, "illegal_cancel")
    assert payer.stock() == (8, 0, 0)


def test_unpaid_order_is_cancelled_by_its_timer(cluster: ShopCluster) -> None:
    with restarted(cluster, "order", {PAY_WITHIN_VARIABLE: "1"}):
        payer = Payer(cluster)
        wait_for("the order is cancelled", lambda: payer.status() == CANCELLED, TIMEOUT)
    # The other participants confirm concurrently.
    wait_for("everything is given back", payer.holds_nothing, TIMEOUT)
    put_back = warehouse_pb2.ListShipmentsRequest(
        order_id=payer.order_id, state=warehouse_pb2.SHIPMENT_STATE_PUT_BACK
    )
    wait_for(
        "its parcel is put back",
        lambda: cluster.warehouse.ListShipments(put_back, timeout=TIMEOUT).shipments,
        TIMEOUT,
    )
    assert payer.local_stock() == (0, 0, 0)


@pytest.mark.soak
def test_cancellation_error_names_the_field(cluster: ShopCluster) -> None:
    request = order_pb2.CancelOrderRequest(order_id=1, reason="")
    with pytest.raises(grpc.RpcError) as raised:
        cluster.order.CancelOrder(request, timeout=TIMEOUT)
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "reason must be 1 to 255 characters long, got 0" in raised.value.details()
