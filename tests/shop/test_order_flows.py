"""Orders from submission to refund, with all participants in one process on real databases."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from trypact.testing import Environment
from trypact_shop.contracts.business import GoodsRequest, Sale
from trypact_shop.contracts.inventory import Line
from trypact_shop.flows.pay import Pay
from trypact_shop.participants.balance.queries import BalanceService
from trypact_shop.participants.coupon.queries import CouponService
from trypact_shop.participants.inventory.queries import InventoryService
from trypact_shop.participants.member.queries import MemberService
from trypact_shop.participants.notification.queries import NotificationService
from trypact_shop.participants.order.api.service import OrderService
from trypact_shop.v1 import (
    balance_pb2,
    coupon_pb2,
    inventory_pb2,
    member_pb2,
    notification_pb2,
    order_pb2,
)

from tests.support.shop import harnesses
from tests.support.shop.harnesses import FixedPrices, Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

BUYER = 1
PARTICIPANTS = (
    harnesses.ORDER,
    harnesses.INVENTORY,
    harnesses.COUPON,
    harnesses.BALANCE,
    harnesses.MEMBER,
    harnesses.NOTIFICATION,
    harnesses.PAYMENTS,
    harnesses.DISPATCH,
)


class OrderServices:
    """The participants and their services, which the tests call without a network."""

    def __init__(self, env: Environment, opened: dict[str, ParticipantHarness]) -> None:
        engines = {name: harness.engine for name, harness in opened.items()}
        self.env = env
        # The services have the types of gRPC servicers, whose context only errors need.
        self.orders: Any = OrderService(engines["order"], env, FixedPrices())
        self.inventory: Any = InventoryService(engines["inventory"])
        self.coupons: Any = CouponService(engines["coupon"])
        self.balance: Any = BalanceService(engines["balance"])
        self.members: Any = MemberService(engines["member"])
        self.notifications: Any = NotificationService(engines["notification"])

    async def submit(self, request_id: str, **values: Any) -> order_pb2.Order:
        """Order two pieces for 8.00 each."""
        request = order_pb2.SubmitOrderRequest(request_id=request_id, buyer_user_id=BUYER, **values)
        request.lines.add(sku_id=1, quantity=2)
        order: order_pb2.Order = (await self.orders.SubmitOrder(request, None)).order
        return order


@pytest.fixture
async def shop(harness_of: Callable[[Fixture], ParticipantHarness]) -> AsyncIterator[OrderServices]:
    opened = {fixture.name: harness_of(fixture) for fixture in PARTICIPANTS}
    async with Environment([each.participant for each in opened.values()]) as env:
        yield OrderServices(env, opened)


async def test_order_is_paid_shipped_and_received(shop: OrderServices) -> None:
    order = await shop.submit("r1", coupon_ids=[11], coins_paid=50, money_paid_cents=600)
    assert (order.status, order.pay_amount_cents) == (order_pb2.ORDER_STATUS_CREATED, 450)
    assert await shop.submit("r1", coupon_ids=[11], coins_paid=50, money_paid_cents=600) == order

    sale = Sale(GoodsRequest(order.order_id, BUYER, [Line(sku_id=1, quantity=2)]))
    pay = Pay(
        order.order_id, order.buyer_user_id, sale, 70, order.pay_amount_cents, order.price_cents
    )
    assert await pay.run(shop.env) is None
    shop_order = order.shops[0].order_id
    ship = order_pb2.ShipOrderRequest(
        shop_order_id=shop_order, express_company="SF Express", parcel_number="SF1"
    )
    assert not (await shop.orders.ShipOrder(ship, None)).HasField("refusal")
    receive = order_pb2.ReceiveOrderRequest(shop_order_id=shop_order)
    received = (await shop.orders.ReceiveOrder(receive, None)).order

    assert received.status == order_pb2.ORDER_STATUS_RECEIVED
    assert received.shops[0].parcel.parcel_number == "SF1"
    await shop.env.run_until_idle()
    points = await shop.members.GetPointsTotals(member_pb2.GetPointsTotalsRequest(), None)
    assert (points.deliveries, points.orders, points.points, points.points_logged) == (1, 1, 11, 11)
    sent = await shop.notifications.GetSentTotals(notification_pb2.GetSentTotalsRequest(), None)
    assert sent.sent == 4, "submitted, paid, shipped, received"
    coupons = await shop.coupons.ListCoupons(coupon_pb2.ListCouponsRequest(), None)
    used, free = (coupon.state for coupon in coupons.coupons)
    assert (used, free) == (coupon_pb2.COUPON_STATE_USED, coupon_pb2.COUPON_STATE_FREE)


async def test_refund_of_an_order_restores_all_participants(shop: OrderServices) -> None:
    deposit = balance_pb2.DepositRequest(user_id=BUYER, money_cents=600)
    await shop.balance.Deposit(deposit, None)
    order = await shop.submit("r1")
    assert order.status == order_pb2.ORDER_STATUS_PAID
    totals = await shop.orders.GetOrderTotals(order_pb2.GetOrderTotalsRequest(), None)
    assert (totals.paid, totals.paid_pieces, totals.money_paid_cents) == (1, 2, 1600)

    refund = order_pb2.RefundOrderRequest(order_id=order.order_id, reason="by the buyer")
    refunded = (await shop.orders.RefundOrder(refund, None)).order

    assert refunded.status == order_pb2.ORDER_STATUS_CLOSED
    await shop.env.run_until_idle()
    stock = await shop.inventory.GetStock(inventory_pb2.GetStockRequest(sku_ids=[1]), None)
    assert [(row.available, row.sold, row.undecided) for row in stock.stocks] == [
        (3, 0, 0),
        (4, 0, 0),
    ]
    logged = await shop.balance.GetBalanceTotals(balance_pb2.GetBalanceTotalsRequest(), None)
    assert (logged.money_paid_cents, logged.money_refunded_cents) == (1600, 1600)
    points = await shop.members.GetPointsTotals(member_pb2.GetPointsTotalsRequest(), None)
    assert (points.points_logged, points.points) == (0, 0)
    listed = await shop.orders.ListOrders(order_pb2.ListOrdersRequest(), None)
    assert list(listed.orders) == [refunded]
