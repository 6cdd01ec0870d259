"""Changes of the price of unpaid orders, on virtual time and through all processes."""

import zlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

import pytest
from sqlalchemy import update
from trypact import payload
from trypact.testing import Environment
from trypact_shop.contracts.errors import Invalid, NotAnswering, PreconditionFailed
from trypact_shop.contracts.order import Coupon, Item
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.participants.order.api.submit import PricedOrder
from trypact_shop.participants.order.storage import snapshots
from trypact_shop.participants.order.storage.tables import order_snapshot, order_submission
from trypact_shop.participants.payment.tables import Status
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import order_pb2, payment_pb2

from tests.shop.payment_flows import CENTS, PARTICIPANTS
from tests.shop.refunds import ORDER_ID, RefundShop
from tests.support.shop.buyer import TIMEOUT, Payer
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

# The shop's order of `harnesses.an_order`.
SHOP_ORDER = 1007
PRICED = PricedOrder([Item(11, 1, "tea", 2, 900, 800)], [Coupon(11, 0, 500)])


@pytest.fixture
async def shop(harness_of: Callable[[Fixture], ParticipantHarness]) -> AsyncIterator[RefundShop]:
    """A shop with an unpaid order: 16.00, less 5.00 by a coupon and 6.00 from the balance."""
    opened = {fixture.name: harness_of(fixture) for fixture in PARTICIPANTS}
    async with Environment([each.participant for each in opened.values()]) as env:
        made = RefundShop(env, opened)
        await made.place()
        with made.orders.begin() as connection:
            priced = payload.encode(PRICED).decode()
            connection.execute(update(order_submission).values(priced=priced))
        yield made


async def test_new_price_changes_all_levels_of_an_order(shop: RefundShop) -> None:
    for _ in range(2):
        order, refused = await shop.changes.reprice(SHOP_ORDER, 100, 250)
        assert refused is None
    (shop_order,) = order.shops
    (item,) = shop_order.items
    assert (item.price_cents, item.cost_cents) == (1600, 1000)
    assert (shop_order.promotion_amount_cents, shop_order.price_cents) == (100, 1500)
    assert (order.price_cents, order.ship_expense_cents, order.pay_amount_cents) == (1000, 250, 650)
    log = shop.opened["order"].rows("order_operate_log")["order_operate_log"]
    assert [row["operate_type"] for row in log] == ["create", "reprice"]


async def test_snapshots_have_the_order_as_placed_and_with_each_new_price(shop: RefundShop) -> None:
    await shop.changes.reprice(SHOP_ORDER, 100, 250)
    with shop.orders.connect() as connection:
        placed, repriced = snapshots.read(connection, ORDER_ID)

    (item,) = placed.order.shops[0].items
    assert (item.title, item.quantity, item.list_price_cents) == ("tea", 2, 900)
    assert (placed.version, placed.order.pay_amount_cents) == (0, CENTS)
    now = await shop.get()
    assert (repriced.version, repriced.order) == (now.version, now)
    assert {shop_order.order_id for shop_order in placed.order.shops} == {SHOP_ORDER}


async def test_changed_snapshot_is_reported(shop: RefundShop) -> None:
    with shop.orders.begin() as connection:
        changed = zlib.compress(order_pb2.Order(order_id=ORDER_ID).SerializeToString())
        connection.execute(update(order_snapshot).values(detail=changed))

    with (
        shop.orders.connect() as connection,
        pytest.raises(PreconditionFailed, match="the snapshot 0 of order 7 is damaged"),
    ):
        snapshots.read(connection, ORDER_ID)


async def test_new_price_is_paid_with_a_new_trade(shop: RefundShop) -> None:
    """A buyer who has the old page open pays the old amount, which is refunded."""
    shop.trades.exist_only_when_paid = True
    number = shop.open()
    await shop.sandbox.open("alipay", number, CENTS)
    # The Try waits for the gateway longer than the transaction may take.
    with pytest.raises(NotAnswering):
        await shop.changes.reprice(SHOP_ORDER, 100)
    assert (await shop.get()).pay_amount_cents == CENTS
    await shop.run_jobs()
    order, refused = await shop.changes.reprice(SHOP_ORDER, 100)
    assert (order.pay_amount_cents, refused) == (CENTS - 100, None)

    await shop.sandbox.pay("alipay", number, CENTS)
    await shop.run_jobs()

    assert shop.statuses() == [Status.REFUNDED]
    assert shop.flows() == [CENTS, -CENTS]
    assert (await shop.get()).status == order_pb2.ORDER_STATUS_CREATED


async def test_price_stays_when_the_buyer_has_paid(shop: RefundShop) -> None:
    await shop.pay()
    _, refused = await shop.changes.reprice(SHOP_ORDER, 100)
    assert refused is not None
    assert refused.reason.startswith("paid: ")
    await shop.run_jobs()
    order, refused = await shop.changes.reprice(SHOP_ORDER, 100)
    assert refused is not None
    assert refused.reason == "illegal_reprice: order 7 is paid"
    assert order.pay_amount_cents == CENTS


async def test_new_price_is_rejected_when_the_order_has_changed(shop: RefundShop) -> None:
    version = (await shop.get()).version
    await shop.changes.reprice(SHOP_ORDER, 100, version=version)
    with pytest.raises(PreconditionFailed, match="order 7 has changed: its version is"):
        await shop.changes.reprice(SHOP_ORDER, 200, version=version)


@pytest.mark.parametrize(
    ("discount_cents", "shipping_cents", "expected"),
    [
        # The coupon for all shops takes 5.00 of the 16.00.
        (
            1101,
            5000,
            "shop_discount_cents must be between .* and 11.00 yuan, got 11.01 yuan",
        ),
        (-1, None, "shop_discount_cents must be between .*, got -0.01 yuan"),
        (500, None, "shop_discount_cents must leave .*, but 5.00 yuan leaves 0.00 yuan to pay"),
        (0, -1, "ship_expense_cents must be between .*, got -0.01 yuan"),
    ],
)
async def test_new_price_must_leave_an_amount_to_pay(
    shop: RefundShop, discount_cents: int, shipping_cents: int | None, expected: str
) -> None:
    with pytest.raises(Invalid, match=expected):
        await shop.changes.reprice(SHOP_ORDER, discount_cents, shipping_cents)


async def test_new_price_keeps_the_discount_of_the_coupon(shop: RefundShop) -> None:
    priced = replace(PRICED, coupons=[Coupon(12, 11, 300)])
    with shop.orders.begin() as connection:
        connection.execute(update(order_submission).values(priced=payload.encode(priced).decode()))
    with pytest.raises(
        Invalid, match=r"shop_discount_cents must be between 3.00 and .*, got 2.99 yuan"
    ):
        await shop.changes.reprice(SHOP_ORDER, 299)


def test_seller_changes_the_price_while_the_payment_page_is_open(cluster: ShopCluster) -> None:
    payer = Payer(cluster)
    old = payer.open()
    query = order_pb2.GetOrderRequest(order_id=payer.order_id)
    (shop_order,) = cluster.order.GetOrder(query, timeout=TIMEOUT).order.shops
    request = order_pb2.RepriceOrderRequest(
        shop_order_id=shop_order.order_id, shop_discount_cents=300
    )
    answer = cluster.order.RepriceOrder(request, timeout=TIMEOUT)
    assert (answer.order.pay_amount_cents, answer.HasField("refusal")) == (700, False)
    new = payer.open()
    assert new.payment.out_trade_no != old.payment.out_trade_no
    browser.pay(new.url)
    paid = payer.wait_for_payment(payment_pb2.PAYMENT_STATUS_ACCEPTED)
    assert paid.paid_cents == 700
    assert cluster.order.RepriceOrder(request, timeout=TIMEOUT).order.status == (
        order_pb2.ORDER_STATUS_PAID
    )
