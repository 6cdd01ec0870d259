"""Orders through a coordinator and the participants, each a process with its own database."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.v1 import balance_pb2, coupon_pb2, inventory_pb2, order_pb2

from tests.support.shop.buyer import TIMEOUT, Buyer

pytestmark = pytest.mark.processes

ONE_SHOT = order_pb2.SUBMIT_FORM_ONE_SHOT
INTERACTIVE = order_pb2.SUBMIT_FORM_INTERACTIVE


@pytest.fixture(params=[ONE_SHOT, INTERACTIVE], ids=["one-shot", "interactive"])
def form(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def buyer(cluster: ShopCluster) -> Buyer:
    return Buyer(cluster)


def test_confirmed_order_uses_stock_coupon_and_money_and_adds_points(
    buyer: Buyer, form: Any
) -> None:
    order = buyer.submit(buyer.request(quantity=3, form=form))
    assert order.status == order_pb2.ORDER_STATUS_PAID
    assert (order.price_cents, order.promotion_amount_cents) == (1900, 500)
    assert (order.money_paid_cents, order.pay_amount_cents) == (1900, 0)
    assert buyer.stock() == (7, 0, 0)
    assert buyer.money() == (8100, 0, 1900)
    assert buyer.coupon() == ("COUPON_STATE_USED", order.order_id)
    points = buyer.points()
    assert (points.deliveries, points.points, points.points_logged) == (1, 19, 19)


@pytest.mark.one_case
def test_order_may_be_paid_partly_by_balance(buyer: Buyer, form: Any) -> None:
    order = buyer.submit(buyer.request(money_paid_cents=100, coupon_ids=[], form=form))
    assert (order.price_cents, order.money_paid_cents, order.pay_amount_cents) == (1600, 100, 1500)
    assert buyer.money() == (9900, 0, 100)


@pytest.mark.one_case
def test_order_may_be_paid_partly_by_coins(buyer: Buyer, form: Any) -> None:
    deposit = balance_pb2.DepositRequest(user_id=buyer.user_id, coins=300)
    buyer.cluster.balance.Deposit(deposit, timeout=TIMEOUT)
    order = buyer.submit(buyer.request(coins_paid=301, form=form))
    assert order.refusal.code == "balance_short"
    order = buyer.submit(buyer.request(coins_paid=300, form=form))
    assert (order.price_cents, order.coins_paid, order.money_paid_cents) == (1100, 300, 800)
    assert buyer.coins() == (0, 0, 300)


@pytest.mark.one_case
def test_order_without_balance_payment_has_no_balance_branch(buyer: Buyer, form: Any) -> None:
    order = buyer.submit(buyer.request(money_paid_cents=0, form=form))
    assert order.status == order_pb2.ORDER_STATUS_CREATED
    (shown,) = buyer.cluster.transactions("show", order.xid)
    assert {branch["id"] for branch in shown["branches"]} == {
        "order", "goods", f"coupon-{buyer.coupon_id}", "timer", "sms", "created#1",
    }  # fmt: skip
    assert buyer.money() == (10_000, 0, 0)


@pytest.mark.one_case
def test_coupon_discount_is_limited_to_the_price(cluster: ShopCluster, form: Any) -> None:
    buyer = Buyer(cluster, price_cents=300)
    order = buyer.submit(buyer.request(quantity=1, form=form))
    assert (order.promotion_amount_cents, order.money_paid_cents) == (300, 0)
    assert order.pay_amount_cents == 0
    assert buyer.money() == (10_000, 0, 0)


@pytest.mark.one_case
def test_coupon_of_a_shop_discounts_only_the_goods_of_that_shop(
    cluster: ShopCluster, form: Any
) -> None:
    buyer, other = Buyer(cluster, price_cents=300), Buyer(cluster, shop_id=12)
    coupon = coupon_pb2.IssueCouponRequest(
        coupon_id=buyer.coupon_id + 1_000,
        user_id=buyer.user_id,
        coupon_price_cents=500,
        least_cents=300,
        shop_id=11,
    )
    cluster.coupon.IssueCoupon(coupon, timeout=TIMEOUT)
    lines = [order_pb2.SubmitOrderLine(sku_id=one.sku_id, quantity=1) for one in (buyer, other)]
    request = buyer.request(lines=lines[1:], coupon_ids=[coupon.coupon_id], form=form)
    assert buyer.submit(request).refusal.code == "coupon_minimum"
    both = [buyer.coupon_id, coupon.coupon_id]
    order = buyer.submit(buyer.request(lines=lines, coupon_ids=both, money_paid_cents=0, form=form))
    assert (order.promotion_amount_cents, order.pay_amount_cents) == (500, 300)
    prices = [(s.shop_id, s.promotion_amount_cents, s.price_cents) for s in order.shops]
    assert prices == [(11, 300, 0), (12, 0, 800)]
    assert [[item.cost_cents for item in shop.items] for shop in order.shops] == [[0], [300]]
    cancel = order_pb2.CancelOrderRequest(order_id=order.order_id, reason="by the buyer")
    cluster.order.CancelOrder(cancel, timeout=TIMEOUT)
    query = coupon_pb2.ListCouponsRequest(user_id=buyer.user_id)
    coupons = cluster.coupon.ListCoupons(query, timeout=TIMEOUT).coupons
    assert [one.state for one in coupons] == [coupon_pb2.COUPON_STATE_FREE] * 2


@pytest.mark.one_case
def test_order_includes_the_shipping_fee_of_its_shop(cluster: ShopCluster, form: Any) -> None:
    shop = inventory_pb2.Shop(shop_id=31, shop_name="Cups", ship_expense_cents=600)
    cluster.inventory.SaveShop(inventory_pb2.SaveShopRequest(shop=shop), timeout=TIMEOUT)
    buyer = Buyer(cluster, shop_id=31)
    request = buyer.request(form=form)
    order = buyer.submit(request)
    assert (order.price_cents, order.ship_expense_cents, order.pay_amount_cents) == (1100, 600, 0)
    assert [s.ship_expense_cents for s in order.shops] == [600]
    assert buyer.money() == (8300, 0, 1700)
    shop.ship_expense_cents = 700
    cluster.inventory.SaveShop(inventory_pb2.SaveShopRequest(shop=shop), timeout=TIMEOUT)
    assert buyer.submit(request) == order
    refund = order_pb2.RefundOrderRequest(order_id=order.order_id, reason="by the buyer")
    cluster.order.RefundOrder(refund, timeout=TIMEOUT)
    assert buyer.holds_nothing()


def _sold_out(buyer: Buyer, form: Any) -> order_pb2.SubmitOrderRequest:
    return buyer.request(quantity=11, form=form)


def _used_coupon(buyer: Buyer, form: Any) -> order_pb2.SubmitOrderRequest:
    other = Buyer(buyer.cluster)
    return buyer.request(coupon_ids=[other.coupon_id], form=form)


def _short(buyer: Buyer, form: Any) -> order_pb2.SubmitOrderRequest:
    dear = Buyer(buyer.cluster, pieces=100)
    request = buyer.request(form=form)
    request.lines[0].sku_id, request.lines[0].quantity = dear.sku_id, 50
    return request


def _blocked(buyer: Buyer, form: Any) -> order_pb2.SubmitOrderRequest:
    blocking = order_pb2.BlockBuyerRequest(user_id=buyer.user_id, reason="returned bricks")
    buyer.cluster.order.BlockBuyer(blocking, timeout=TIMEOUT)
    return buyer.request(form=form)


@pytest.mark.parametrize(
    ("refused", "participant", "code"),
    [
        (_sold_out, "inventory", "out_of_stock"),
        (_used_coupon, "coupon", "foreign_coupon"),
        (_short, "balance", "balance_short"),
        (_blocked, "order", "buyer_blocked"),
    ],
)
def test_refused_order_releases_all_reservations_and_returns_the_reason(
    buyer: Buyer,
    form: Any,
    refused: Callable[[Buyer, Any], order_pb2.SubmitOrderRequest],
    participant: str,
    code: str,
) -> None:
    order = buyer.submit(refused(buyer, form))
    assert order.status == order_pb2.ORDER_STATUS_CANCELLED
    assert (order.refusal.participant, order.refusal.code) == (participant, code)
    assert order.refusal.reason == f"{code}: {order.refusal.text}"
    assert buyer.holds_nothing()


def test_repeated_request_returns_the_same_order(buyer: Buyer, form: Any) -> None:
    request = buyer.request(form=form)
    first = buyer.submit(request)
    assert buyer.submit(request) == first
    assert buyer.money() == (8900, 0, 1100)


@pytest.mark.one_case
def test_repeated_request_returns_the_same_refusal(buyer: Buyer, form: Any) -> None:
    request = buyer.request(quantity=11, form=form)
    assert buyer.submit(request) == buyer.submit(request)


def test_concurrent_identical_requests_create_one_order(buyer: Buyer, form: Any) -> None:
    request = buyer.request(form=form)
    with ThreadPoolExecutor(6) as pool:
        orders = list(pool.map(lambda _: buyer.submit(request), range(6)))
    assert {order.order_id for order in orders} == {orders[0].order_id}
    assert {order.status for order in orders} == {order_pb2.ORDER_STATUS_PAID}
    assert buyer.stock() == (8, 0, 0)
    assert buyer.money() == (8900, 0, 1100)


def test_request_id_with_other_content_is_a_conflict(buyer: Buyer) -> None:
    request = buyer.request()
    order = buyer.submit(request)
    request.lines[0].quantity = 3
    with pytest.raises(grpc.RpcError) as raised:
        buyer.submit(request)
    assert raised.value.code() is grpc.StatusCode.ALREADY_EXISTS
    assert str(order.order_id) in raised.value.details()


def test_concurrent_orders_never_oversell_stock(cluster: ShopCluster) -> None:
    seller = Buyer(cluster, pieces=5)
    buyers = [Buyer(cluster) for _ in range(8)]
    requests = [buyer.request() for buyer in buyers]
    for request in requests:
        request.lines[0].sku_id, request.lines[0].quantity = seller.sku_id, 1
    with ThreadPoolExecutor(8) as pool:
        orders = list(pool.map(seller.submit, requests))
    confirmed = [o.status == order_pb2.ORDER_STATUS_PAID for o in orders]
    assert confirmed.count(True) == 5
    assert seller.stock() == (0, 0, 0)
    for buyer, got_one in zip(buyers, confirmed, strict=True):
        assert buyer.holds_nothing() is not got_one


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"request_id": ""}, "request_id must be 1 to 64 characters long, got 0"),
        ({"request_id": "x" * 65}, "request_id must be 1 to 64 characters long, got 65"),
        ({"request_id": "é"}, "request_id must consist of visible ASCII characters, got 'é'"),
        ({"buyer_user_id": 0}, "buyer_user_id must be between 1 and 9007199254740991, got 0"),
        ({"buyer_user_id": -1}, "buyer_user_id must be between 1 and 9007199254740991, got -1"),
        ({"coupon_ids": [-5]}, "coupon_ids must be between 1 and 9007199254740991, got -5"),
        ({"coupon_ids": [5, 5]}, "coupon_ids must not contain duplicates, got 5 twice"),
        (
            {"money_paid_cents": -1},
            "money_paid_cents must be between 0.00 and 10000000000.00 yuan, got -0.01 yuan",
        ),
        (
            {"money_paid_cents": 10**13},
            "money_paid_cents must be between 0.00 and 10000000000.00 yuan, got 100000000000.00",
        ),
        (
            {"money_paid_cents": 1101},
            "money_paid_cents and coins together exceed the price by 0.01",
        ),
    ],
)
def test_order_request_error_names_the_field_and_the_allowed_values(
    buyer: Buyer, fields: dict[str, Any], expected: str
) -> None:
    with pytest.raises(grpc.RpcError) as raised:
        buyer.submit(buyer.request(**fields))
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert expected in raised.value.details()
    assert buyer.holds_nothing()


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([(1, 0)], "quantity must be between 1 and 10000, got 0"),
        ([(1, -1)], "quantity must be between 1 and 10000, got -1"),
        ([(1, 10_001)], "quantity must be between 1 and 10000, got 10001"),
        ([(0, 1)], "sku_id must be between 1 and 9007199254740991, got 0"),
        ([(1, 1), (1, 1)], "lines.sku_id must not contain duplicates, got 1 twice"),
        (
            [(sku_id, 1) for sku_id in range(1, 52)],
            "number of lines must be between 1 and 50, got 51",
        ),
    ],
)
def test_order_lines_error_names_the_field_and_the_allowed_values(
    buyer: Buyer, lines: list[tuple[int, int]], expected: str
) -> None:
    wanted = [order_pb2.SubmitOrderLine(sku_id=sku, quantity=n) for sku, n in lines]
    with pytest.raises(grpc.RpcError) as raised:
        buyer.submit(buyer.request(lines=wanted))
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert expected in raised.value.details()


def test_order_of_unknown_goods_or_coupon_is_not_found(buyer: Buyer) -> None:
    nothing = order_pb2.SubmitOrderLine(sku_id=123456, quantity=1)
    for request in (buyer.request(lines=[nothing]), buyer.request(coupon_ids=[123456])):
        with pytest.raises(grpc.RpcError) as raised:
            buyer.submit(request)
        assert raised.value.code() is grpc.StatusCode.NOT_FOUND
        assert "123456" in raised.value.details()
    with pytest.raises(grpc.RpcError) as raised:
        buyer.cluster.order.GetOrder(order_pb2.GetOrderRequest(order_id=17), timeout=TIMEOUT)
    assert raised.value.code() is grpc.StatusCode.NOT_FOUND


@pytest.mark.soak
@pytest.mark.parametrize("oldest_first", [False, True])
def test_order_list_is_paged_by_age(buyer: Buyer, oldest_first: bool) -> None:
    placed = [buyer.submit(buyer.request(coupon_ids=[], quantity=1)).order_id for _ in range(5)]
    found, token = [], ""
    while True:
        page = buyer.cluster.order.ListOrders(
            order_pb2.ListOrdersRequest(
                buyer_user_id=buyer.user_id,
                page_size=2,
                page_token=token,
                oldest_first=oldest_first,
            ),
            timeout=TIMEOUT,
        )
        found += [order.order_id for order in page.orders]
        assert len(page.orders) <= 2
        token = page.next_page_token
        if not token:
            break
    assert found == (placed if oldest_first else placed[::-1])


@pytest.mark.soak
@pytest.mark.parametrize("name", ["inventory", "coupon", "balance", "order"])
def test_participant_crash_after_commit_leaves_no_partial_order(buyer: Buyer, name: str) -> None:
    verbs = {"inventory": "reserve", "coupon": "use", "balance": "freeze", "order": "create"}
    cluster, child = buyer.cluster, buyer.cluster.participants[name]
    for operation in ("try", "confirm"):
        failpoint = {"TRYPACT_SHOP_FAILPOINT": f"{name}.{verbs[name]}:{operation}:committed"}
        child.stop()
        child.start(cluster.environment() | failpoint)
        unlucky = Buyer(cluster)
        request = unlucky.request()
        with ThreadPoolExecutor(1) as pool:
            answer = pool.submit(unlucky.submit_until_answered, request)
            child.wait_killed(TIMEOUT)
            child.start(cluster.environment())
            order = answer.result(TIMEOUT)
        if operation == "try" and order.HasField("refusal"):
            # The participant has started after the deadline of the transaction. The order's own
            # Cancel may follow the answer.
            assert order.refusal.code == "failed"
            wait_for("the reservations are released", unlucky.holds_nothing, TIMEOUT)
            continue
        assert order.status == order_pb2.ORDER_STATUS_PAID
        assert unlucky.stock() == (8, 0, 0)
        assert unlucky.money() == (8900, 0, 1100)
        assert unlucky.coupon() == ("COUPON_STATE_USED", order.order_id)
        assert unlucky.points().deliveries == 1
