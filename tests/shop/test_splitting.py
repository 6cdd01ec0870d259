"""Orders are split by shop, warehouse, packing and carrier."""

import pytest
from trypact_shop.contracts.inventory import Line
from trypact_shop.participants.dispatch.splitting import split
from trypact_shop.v1 import inventory_pb2, order_pb2

pytestmark = pytest.mark.long

SHOP_ORDERS = [
    order_pb2.ShopOrderId(order_id=7, shop_id=11, shop_order_id=1007),
    order_pb2.ShopOrderId(order_id=7, shop_id=12, shop_order_id=2007),
    order_pb2.ShopOrderId(order_id=8, shop_id=11, shop_order_id=1008),
]


def stock(
    sku_id: int, warehouse_id: int, packing: str = "standard", shop_id: int = 11, order_id: int = 7
) -> inventory_pb2.OrderStock:
    return inventory_pb2.OrderStock(
        order_id=order_id,
        shop_id=shop_id,
        sku_id=sku_id,
        warehouse_id=warehouse_id,
        quantity=2,
        packing=packing,
    )


def test_goods_with_equal_destinations_share_a_parcel() -> None:
    assert split(SHOP_ORDERS, [stock(1, 1), stock(2, 1)]) == {
        (7, 1007, 1, "standard", "YTO Express"): [Line(1, 2), Line(2, 2)]
    }


def test_orders_are_split_by_shop_warehouse_and_packing() -> None:
    stocks = [
        stock(1, 1),
        stock(1, 2),
        stock(2, 1, "fragile"),
        stock(3, 1, shop_id=12),
        stock(1, 1, order_id=8),
    ]
    assert split(SHOP_ORDERS, stocks) == {
        (7, 1007, 1, "standard", "YTO Express"): [Line(1, 2)],
        (7, 1007, 2, "standard", "YTO Express"): [Line(1, 2)],
        (7, 1007, 1, "fragile", "SF Express"): [Line(2, 2)],
        (7, 2007, 1, "standard", "YTO Express"): [Line(3, 2)],
        (8, 1008, 1, "standard", "YTO Express"): [Line(1, 2)],
    }


def test_order_without_stock_has_no_parcels() -> None:
    assert split(SHOP_ORDERS, []) == {}


def test_order_that_is_missing_in_a_restored_database_has_no_parcels() -> None:
    assert split(SHOP_ORDERS, [stock(1, 1, order_id=9)]) == {}
