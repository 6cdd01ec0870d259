"""The seller's shipping fee after a return of all goods."""

import pytest
from trypact_shop.flows.refund_order import RefundOrder
from trypact_shop.participants.order.api.refunds import refund
from trypact_shop.v1 import order_pb2

pytestmark = pytest.mark.long

SHIPPED = order_pb2.ORDER_STATUS_SHIPPED


def an_order(status: order_pb2.OrderStatus.ValueType) -> order_pb2.Order:
    """Two pieces for 5.00 each, and 6.00 for the shipping."""
    item = order_pb2.OrderItem(
        order_id=2007, sku_id=1, quantity=2, price_cents=1000, cost_cents=1000
    )
    shop = order_pb2.ShopOrder(
        order_id=1007, shop_id=11, status=status, items=[item], ship_expense_cents=600
    )
    return order_pb2.Order(
        order_id=7,
        buyer_user_id=1,
        status=status,
        shops=[shop],
        price_cents=1000,
        pay_amount_cents=1600,
    )


@pytest.mark.parametrize(
    ("status", "pieces", "return_id", "refunded_cents", "kept_cents"),
    [
        (SHIPPED, 2, 5, 1000, [600]),
        # The rest of the order is settled later, with the shipping fee.
        (SHIPPED, 1, 5, 500, []),
        (order_pb2.ORDER_STATUS_PAID, 2, 0, 1600, []),
    ],
)
def test_seller_keeps_the_shipping_fee_when_all_goods_are_returned(
    status: order_pb2.OrderStatus.ValueType,
    pieces: int,
    return_id: int,
    refunded_cents: int,
    kept_cents: list[int],
) -> None:
    flow = refund(an_order(status), {2007: pieces}, "no tea", return_id=return_id)
    assert isinstance(flow, RefundOrder)
    assert flow.request.pay_amount_cents == refunded_cents
    settled = [branch for branch in flow.branches() if branch.id == "ledger-1007"]
    assert len(settled) == len(kept_cents)
    assert [each.seller_cents for each in flow.settlements] == kept_cents
    assert [each.buyer_cents for each in flow.settlements] == [-cents for cents in kept_cents]
