"""Orders at the limits of the shop."""

import asyncio
import random

import pytest
from grpc.aio import AioRpcError
from trypact_shop.contracts.validation import LINES_MAX, TEXT_CHARACTERS_MAX
from trypact_shop.v1 import inventory_pb2, order_pb2
from trypact_shop.v1.inventory_pb2_grpc import InventoryServiceStub
from trypact_shop.v1.order_pb2_grpc import OrderServiceStub

from tests.shop.sim.actions import cancel, longest_text, refund, ship, write_notes
from tests.shop.sim.market import Market, after, pay

pytestmark = pytest.mark.long


async def add_goods(market: Market, sku_id: int, name: str, price_cents: int) -> None:
    """Stock goods of a new shop."""
    goods = inventory_pb2.Goods(
        sku_id=sku_id,
        shop_id=sku_id,
        goods_name=name,
        price_cents=price_cents,
        list_price_cents=price_cents,
    )
    request = inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1, quantity=10)
    await market.stub(InventoryServiceStub, "inventory").AddStock(request)


async def test_order_is_cancelled_with_the_longest_reason(market: Market) -> None:
    purchase = await market.buy()
    await cancel(purchase)
    assert await market.settle() == ["CANCELLED"]
    assert (await purchase.read()).cancel_reason == longest_text()


async def test_order_is_shipped_with_the_longest_notes(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None)
    await write_notes(purchase)
    await ship(purchase)
    assert await market.settle() == ["COMPLETED"]


async def test_largest_order_is_repriced_paid_and_refunded(market: Market) -> None:
    rng = random.Random(1)

    def incompressible() -> str:
        return "".join(map(chr, rng.choices(range(0x10000, 0x110000), k=TEXT_CHARACTERS_MAX)))

    lines = [{"sku_id": 5_000 + number, "quantity": 2} for number in range(LINES_MAX - 1)]
    for line in lines:
        await add_goods(market, line["sku_id"], incompressible(), 1_000)
    purchase = await market.buy(lines=lines, extra=incompressible())
    for shop in (await purchase.read()).shops:
        notes = order_pb2.SellerNotes(comment=incompressible())
        request = order_pb2.SetSellerNotesRequest(shop_order_id=shop.order_id, notes=notes)
        await purchase.orders.SetSellerNotes(request)
    await purchase.orders.RepriceOrder(
        order_pb2.RepriceOrderRequest(shop_order_id=shop.order_id, shop_discount_cents=1)
    )
    await pay(purchase)
    await asyncio.sleep(1)
    await refund(purchase)
    assert await market.settle() == ["CLOSED"]


TOTAL_CENTS_MAX = 10**10


async def test_total_of_a_new_order_is_limited(market: Market) -> None:
    await add_goods(market, 5_000, "gold", TOTAL_CENTS_MAX // 2)
    await add_goods(market, 5_001, "tin", 1)
    await market.buy(sku_id=5_000)
    with pytest.raises(
        AioRpcError, match=r"total_cents must be between .*, got 100000000\.01 yuan"
    ):
        await market.buy(sku_id=5_000, lines=[{"sku_id": 5_001, "quantity": 1}])


async def test_total_of_a_repriced_order_is_limited(market: Market) -> None:
    purchase = await market.buy()
    (shop,) = (await purchase.read()).shops
    request = order_pb2.RepriceOrderRequest(
        shop_order_id=shop.order_id, ship_expense_cents=TOTAL_CENTS_MAX - shop.price_cents
    )
    await purchase.orders.RepriceOrder(request)
    request.ship_expense_cents += 1
    with pytest.raises(
        AioRpcError, match=r"total_cents must be between .*, got 100000000\.01 yuan"
    ):
        await purchase.orders.RepriceOrder(request)
    await pay(purchase)
    await after(1, ship, purchase)
    assert await market.settle() == ["COMPLETED"]


async def test_redemption_rejects_a_malformed_code(market: Market) -> None:
    request = order_pb2.RedeemCodeRequest(code="9" * 30 + "-A")
    with pytest.raises(AioRpcError, match=r"code .* is not valid"):
        await market.stub(OrderServiceStub, "order").RedeemCode(request)


async def test_error_shortens_a_long_malformed_value(market: Market) -> None:
    request = order_pb2.ListOrdersRequest(page_token="x" * 20_000)
    with pytest.raises(AioRpcError, match=r"page_token must be .*x…"):
        await market.stub(OrderServiceStub, "order").ListOrders(request)


async def test_inventory_rejects_moving_a_sku_to_another_shop(market: Market) -> None:
    goods = inventory_pb2.Goods(sku_id=1002, shop_id=99, goods_name="tea")
    request = inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1)
    with pytest.raises(AioRpcError, match="a sku cannot move to another shop"):
        await market.stub(InventoryServiceStub, "inventory").AddStock(request)
