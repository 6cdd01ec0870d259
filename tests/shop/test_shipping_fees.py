"""The shipping fees of an order, by the terms of its shops."""

import pytest
from trypact_shop.contracts.order import Item, ShippingFee
from trypact_shop.participants.order.api.price_lookup import shipping_fees
from trypact_shop.v1.inventory_pb2 import Shop

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("free_from_cents", "quantity", "has_fee"),
    [(0, 9, True), (1_600, 1, True), (1_600, 2, False), (1_601, 2, True)],
)
def test_shop_charges_shipping_below_its_limit(
    free_from_cents: int, quantity: int, has_fee: bool
) -> None:
    items = [Item(11, 1, "tea", quantity, 900, 800), Item(12, 2, "cup", 9, 900, 800)]
    shops = [
        Shop(shop_id=11, ship_expense_cents=600, free_from_cents=free_from_cents),
        Shop(shop_id=12),
        Shop(shop_id=13, ship_expense_cents=600),
    ]

    assert shipping_fees(items, shops) == ([ShippingFee(11, 600)] if has_fee else [])
