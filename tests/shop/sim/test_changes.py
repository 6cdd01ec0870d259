"""Changes of an order that other services have to follow."""

import asyncio

import pytest
from grpc.aio import AioRpcError
from sqlalchemy import select
from trypact_shop.participants.notification.tables import sent_log
from trypact_shop.participants.order.storage import queries
from trypact_shop.runtime.calls.callers import UNRESTRICTED, Caller, Role
from trypact_shop.v1 import coupon_pb2, order_pb2, return_pb2
from trypact_shop.v1.coupon_pb2_grpc import CouponServiceStub

from tests.shop.sim.actions import attempt, open_page, pay_at, refund, reprice_with_same_total, ship
from tests.shop.sim.market import VOUCHER, Market, after, pay, return_all

pytestmark = pytest.mark.long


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
    monkeypatch.setattr("trypact_shop.flows.flow.BACKGROUND_TIMEOUT_S", 20.0)
    purchase = await market.buy(sku_id=VOUCHER, money_paid_cents=None)
    market.env.faults("order.refund", "try").retry_later(seconds=60)
    await refund(purchase)
    await asyncio.sleep(30)
    assert not (await purchase.read()).refunded_cents

    request = order_pb2.RefundOrderRequest(order_id=purchase.order_id, reason="another reason")
    await purchase.orders.RefundOrder(request)

    assert await market.settle() == ["CLOSED"]


async def test_coupon_of_a_shop_goes_back_with_a_refunded_membership(market: Market) -> None:
    coupons = market.stub(CouponServiceStub, "coupon")
    await coupons.IssueCoupon(
        coupon_pb2.IssueCouponRequest(coupon_id=77, user_id=1, coupon_price_cents=300, shop_id=22)
    )
    await refund(await market.buy(sku_id=1007, money_paid_cents=None, coupon_ids=[77]))

    assert await market.settle() == ["CLOSED"]
    found = await coupons.GetCoupon(coupon_pb2.GetCouponRequest(coupon_id=77))
    assert found.coupon.state == coupon_pb2.COUPON_STATE_FREE


async def test_seller_lists_an_order_that_its_buyer_has_deleted(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None)
    await ship(purchase)
    assert await market.settle() == ["COMPLETED"]

    await purchase.orders.DeleteOrder(
        order_pb2.DeleteOrderRequest(
            order_id=purchase.order_id, deletion=order_pb2.DELETION_FOR_EVER
        )
    )

    with market.databases["order"].engine.connect() as connection:
        for caller, count in ((Caller(Role.SELLER, frozenset({22})), 1), (UNRESTRICTED, 0)):
            listed = queries.list_orders(connection, order_pb2.ListOrdersRequest(), caller)
            assert len(listed.orders) == count


async def test_return_of_a_refused_parcel_cannot_keep_the_goods(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None)
    await ship(purchase)
    request = return_pb2.ApplyForReturnRequest(
        shop_order_id=purchase.answers[-1].shops[0].order_id,
        reason=return_pb2.RETURN_REASON_REFUSED,
        keeps_goods=True,
    )
    with pytest.raises(
        AioRpcError,
        match="keeps_goods needs another reason, because the carrier returns a refused parcel",
    ):
        await purchase.returns.ApplyForReturn(request)
    assert await market.settle() == ["COMPLETED"]


async def test_buyer_gets_no_text_for_the_steps_of_the_seller_in_a_return(market: Market) -> None:
    purchase = await market.buy(money_paid_cents=None)
    await ship(purchase)
    await return_all(purchase)
    parcel = order_pb2.Parcel(express_company="SF Express", parcel_number="SF2")
    for step in ("AGREE", "SEND_BACK", "REJECT"):
        await asyncio.sleep(2)
        await purchase.returns.ChangeReturn(
            return_pb2.ChangeReturnRequest(return_id=1, step=f"RETURN_STEP_{step}", parcel=parcel)
        )
    await asyncio.sleep(2)

    with market.databases["notification"].engine.connect() as connection:
        texts = connection.scalars(select(sent_log.c.text).order_by(sent_log.c.id)).all()
    assert texts[2:] == [
        f"Please send back the goods of your order {purchase.order_id}.",
        f"A return of your order {purchase.order_id} has been rejected.",
    ]
    await market.settle()
