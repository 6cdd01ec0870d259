"""The times of an order: each status ends at its `expire_time`, and the settlement has its time."""

import asyncio

import pytest
from trypact._concurrency.clock import now_us
from trypact_shop.v1 import order_pb2, return_pb2

from tests.shop.sim.actions import Purchase, receive, ship
from tests.shop.sim.market import Market, pay

pytestmark = pytest.mark.long


async def statuses_around_expiry(purchase: Purchase) -> list[str]:
    """Return the status of the shop's order 1 s before its `expire_time`, and 3 s after it."""
    await asyncio.sleep(2)
    (shop,) = (await purchase.read()).shops
    assert not shop.settle_time_s
    statuses = []
    for offset_s in (-1, 3):
        await asyncio.sleep(shop.expire_time_s + offset_s - now_us() / 1e6)
        status = (await purchase.read()).status
        statuses.append(order_pb2.OrderStatus.Name(status).removeprefix("ORDER_STATUS_"))
    return statuses


async def test_unpaid_order_is_cancelled_at_its_expire_time(market: Market) -> None:
    purchase = await market.buy()
    assert purchase.answers[0].expire_time_s == purchase.answers[0].shops[0].expire_time_s
    assert await statuses_around_expiry(purchase) == ["CREATED", "CANCELLED"]
    assert purchase.answers[-1].shops[0].expire_time_s == 0


async def test_parcel_is_received_and_settled_at_its_expire_times(market: Market) -> None:
    purchase = await market.buy()
    await pay(purchase)
    await asyncio.sleep(2)
    assert (await purchase.read()).shops[0].expire_time_s == 0
    await ship(purchase)

    assert await statuses_around_expiry(purchase) == ["SHIPPED", "RECEIVED"]
    assert await statuses_around_expiry(purchase) == ["RECEIVED", "COMPLETED"]

    (shop,) = purchase.answers[-1].shops
    assert (shop.expire_time_s, shop.settle_time_s) == (0, pytest.approx(now_us() / 1e6, abs=4))


async def test_membership_is_settled_at_its_expire_time(market: Market) -> None:
    purchase = await market.buy(sku_id=1007, money_paid_cents=None)
    assert await statuses_around_expiry(purchase) == ["RECEIVED", "COMPLETED"]


async def scheduled(market: Market) -> list[str]:
    """Return the names of the transactions that wait for a timer, 3 s from now."""
    await asyncio.sleep(3)
    return [tx.spec.name for tx in market.env.transactions() if tx.scheduled]


async def test_transactions_of_an_order_have_its_label_and_no_needless_timer(
    market: Market,
) -> None:
    purchase = await market.buy()
    await pay(purchase)
    await asyncio.sleep(2)
    await ship(purchase)
    assert await scheduled(market) == ["order.ship"]
    await receive(purchase)
    assert await scheduled(market) == ["order.receive"]
    assert await market.settle() == ["COMPLETED"]

    found = {(tx.spec.name, dict(tx.spec.labels).get("order")) for tx in market.env.transactions()}
    steps = ("submit", "dispatch", "pay", "ship", "receive", "settle")
    assert found == {(f"order.{step}", str(purchase.order_id)) for step in steps}


async def test_each_step_of_a_return_is_named_and_cancels_the_timer_before_it(
    market: Market,
) -> None:
    purchase = await market.buy()
    await pay(purchase)
    await asyncio.sleep(2)
    await ship(purchase)
    await receive(purchase)
    application = return_pb2.ApplyForReturnRequest(
        shop_order_id=purchase.answers[-1].shops[0].order_id, reason=1, keeps_goods=True
    )
    await purchase.returns.ApplyForReturn(application)
    assert await scheduled(market) == ["order.receive", "order.return.applied"]
    query = return_pb2.ListReturnsRequest(order_id=purchase.order_id)
    (found,) = (await purchase.returns.ListReturns(query)).returns

    step = return_pb2.RETURN_STEP_AGREE
    await purchase.returns.ChangeReturn(
        return_pb2.ChangeReturnRequest(return_id=found.return_id, step=step)
    )

    assert await scheduled(market) == []
    assert (await purchase.read()).status == order_pb2.ORDER_STATUS_CLOSED
