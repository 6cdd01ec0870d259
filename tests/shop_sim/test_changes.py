"""Changes of an order that other services have to follow."""

import asyncio

import pytest
from grpc.aio import AioRpcError
from trypact_shop import flows
from trypact_shop.v1 import order_pb2

from tests.shop_sim.actions import attempt, open_page, pay_at, refund, reprice_with_same_total, ship
from tests.shop_sim.conftest import Market
from tests.shop_sim.test_races import VOUCHER, after, pay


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


async def test_shortage_is_rejected_after_a_refund_of_the_same_version(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None)
    order = await purchase.read()
    request = order_pb2.RefundOrderRequest(
        order_id=order.order_id, reason="-", version=order.version
    )
    request.items.add(order_id=order.shops[0].items[0].order_id, quantity=1)
    await purchase.orders.RefundOrder(request)

    request.shortage = True
    with pytest.raises(AioRpcError, match="has changed"):
        await purchase.orders.RefundOrder(request)
    assert await market.settle() == ["PAID"]


async def test_refund_succeeds_after_its_first_transaction_has_lapsed(
    market: Market, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flows, "BACKGROUND_TIMEOUT_S", 20.0)
    purchase = await market.buy(sku_id=VOUCHER, money_paid_cents=None)
    market.env.faults("order.refund", "try").retry_later(seconds=60)
    await refund(purchase)
    await asyncio.sleep(30)
    assert not (await purchase.read()).refunded_cents

    await refund(purchase)

    assert await market.settle() == ["CLOSED"]
