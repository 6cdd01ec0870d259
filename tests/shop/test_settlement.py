"""The division of the money for a shop's order."""

import pytest
from trypact_shop.participants.order.api.refunds import settlement
from trypact_shop.v1 import order_pb2

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("cost_cents", "refunded_cents"), [(0, 0), (1, 1), (16_000, 14_400)])
def test_seller_is_paid_for_the_kept_piece_with_any_platform_coupon(
    cost_cents: int, refunded_cents: int
) -> None:
    shop = order_pb2.ShopOrder(order_id=1007, shop_id=11, price_cents=16_000)
    shop.items.add(
        quantity=10,
        price_cents=16_000,
        cost_cents=cost_cents,
        refunded_quantity=9,
        refunded_cents=refunded_cents,
    )
    flow = settlement(order_pb2.Order(order_id=7, shops=[shop]), 1007, commission_bp=500)
    assert flow.amounts.seller_cents == 1_520
