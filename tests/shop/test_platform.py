"""The money of all shops on the pages of the platform."""

import re

import pytest
import trypact
from trypact._shared.protocol.metadata import using_token_file
from trypact_shop.contracts.payment import RecordSettlementRequest
from trypact_shop.credentials import token_path
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.v1 import payment_pb2

from tests.shop.storefront_user import StorefrontUser
from tests.support.shop.buyer import TIMEOUT, Payer

pytestmark = pytest.mark.processes


def settle(cluster: ShopCluster, shop_order_id: int) -> None:
    """Record the settlement of an order for 10.00, of which the platform gets 0.50."""
    amounts = RecordSettlementRequest(7, shop_order_id, 1, 11, -1_000, 950, 50)
    token = token_path(cluster.children.credentials, "order")
    with using_token_file(token), trypact.SyncClient(cluster.server) as client:
        client.execute("settle", [trypact.message("payment.record_settlement", amounts)])
    request = payment_pb2.ListSettlementsRequest(newest=1)

    def is_recorded() -> bool:
        found = cluster.payment.ListSettlements(request, timeout=TIMEOUT).settlements
        return [each.shop_order_id for each in found] == [shop_order_id]

    wait_for("the settlement is recorded", is_recorded, TIMEOUT)


def test_payment_service_returns_the_newest_movements(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    payer.pay()
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_ACCEPTED)
    payer.refund()
    payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_REFUNDED)

    def amounts(newest: int = 0) -> list[int]:
        request = payment_pb2.ListFlowsRequest(order_id=payer.order_id, newest=newest)
        flows = cluster.payment.ListFlows(request, timeout=TIMEOUT).flows
        assert {(flow.order_id, flow.gateway) for flow in flows} == {(payer.order_id, "alipay")}
        return [flow.amount_cents for flow in flows]

    assert (amounts(), amounts(newest=1)) == ([1000, -1000], [-1000])


@pytest.mark.soak
@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
def test_platform_sees_how_the_money_of_orders_is_divided(
    cluster: ShopCluster, platform: StorefrontUser
) -> None:
    for shop_order_id in (1_000_001, 1_000_002):
        settle(cluster, shop_order_id)

    page = platform.open("/platform/settlements")

    rows = re.findall(r"<tr><td>(\d+) .*?</td>" + 3 * r'<td class="money">(.*?)</td>', page)
    assert rows[:2] == [
        ("1000002", "−¥10.00", "¥9.50", "¥0.50"),
        ("1000001", "−¥10.00", "¥9.50", "¥0.50"),
    ]
