"""Changes of an order that other services have to follow."""

import asyncio

import pytest
from trypact_shop.v1 import order_pb2

from tests.shop_sim.actions import attempt, open_page, pay_at, reprice_with_same_total, ship
from tests.shop_sim.conftest import Market
from tests.shop_sim.test_races import after, pay


async def test_points_follow_a_new_price_with_the_same_total(market: Market) -> None:
    market.sandbox.gateway.trades.exist_only_when_paid = True
    purchase = await market.buy()
    old_page = await open_page(purchase)
    await reprice_with_same_total(purchase)
    assert await pay_at(purchase, old_page)
    await asyncio.sleep(2)
    await attempt(pay, purchase)
    assert await market.settle() == ["PAID"]


@pytest.mark.parametrize("late", ["warehouse.lock", "warehouse.deduct", "dispatch.deduct"])
async def test_parcels_leave_the_warehouse_when_the_seller_ships(market: Market, late: str) -> None:
    market.env.faults(late).retry_later(seconds=10)
    purchase = await market.buy()
    await pay(purchase)
    await after(1, ship, purchase)
    assert await market.settle() == ["COMPLETED"]


async def test_membership_is_taken_back_when_it_is_refunded_as_a_shortage(market: Market) -> None:
    purchase = await market.buy(sku_id=1007, money_paid_cents=None)
    request = order_pb2.RefundOrderRequest(order_id=purchase.order_id, reason="-", shortage=True)
    await purchase.orders.RefundOrder(request)
    assert await market.settle() == ["CLOSED"]
