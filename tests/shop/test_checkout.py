"""Carts, previews and submissions through all processes."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from redis import Redis
from trypact_shop import seed
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.persistence.redis_storage import server_url
from trypact_shop.runtime.process.endpoints import REDIS_VARIABLE
from trypact_shop.v1 import checkout_pb2, inventory_pb2, order_pb2

from tests.shop.checkout import preview, set_item, submit
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer

pytestmark = pytest.mark.processes

CREATED = order_pb2.ORDER_STATUS_CREATED


@pytest.fixture
def buyer(cluster: ShopCluster) -> Buyer:
    new = Buyer(cluster)
    new.save_address()
    return new


def cart(buyer: Buyer) -> list[tuple[int, bool]]:
    """(quantity, selected) of the items."""
    request = checkout_pb2.GetCartRequest(buyer_user_id=buyer.user_id)
    items = buyer.cluster.checkout.GetCart(request, timeout=TIMEOUT).items
    return [(item.quantity, item.selected) for item in items]


def status_of(call: Callable[..., Any], *arguments: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as raised:
        call(*arguments)
    error: Any = raised.value
    return error.code(), error.details()


def test_cart_order_costs_the_previewed_amount_and_leaves_the_cart(buyer: Buyer) -> None:
    set_item(buyer, 3)
    previewed = preview(buyer)
    assert (previewed.order.price_cents, previewed.order.pay_amount_cents) == (1900, 1800)
    assert buyer.holds_nothing()

    order = submit(buyer, previewed.token)

    assert (order.status, order.pay_amount_cents) == (CREATED, 1800)
    wait_for("the items leave the cart", lambda: not cart(buyer), TIMEOUT)


@pytest.mark.soak
def test_order_number_comes_from_the_counter_in_the_redis_server_of_the_carts(
    cluster: ShopCluster, buyer: Buyer
) -> None:
    # The process may still have numbers of a counter that another test has deleted.
    cluster.participants["order"].stop()
    cluster.participants["order"].start(cluster.environment())
    set_item(buyer, 1)
    day, number = divmod(submit(buyer, preview(buyer).token).order_id // 1_000, 10_000_000)

    with Redis.from_url(server_url(cluster.environment()[REDIS_VARIABLE])) as redis:
        last, end = redis.hmget(f"order-number:{day}", "last", "end")
    assert number <= int(last) <= int(end)


@pytest.mark.soak
def test_cart_keeps_items_that_are_not_selected(buyer: Buyer) -> None:
    set_item(buyer, 2, selected=False)

    assert status_of(preview, buyer) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "no item of the cart is selected",
    )
    assert cart(buyer) == [(2, False)]
    set_item(buyer, 0)
    assert cart(buyer) == []


def test_concurrent_submissions_of_one_preview_create_one_order(buyer: Buyer) -> None:
    set_item(buyer, 1)
    token = preview(buyer).token

    with ThreadPoolExecutor(8) as threads:
        orders = list(threads.map(lambda n: submit(buyer, token, f"note {n}"), range(16)))

    assert len({order.order_id for order in orders}) == 1
    assert buyer.stock() == (9, 1, 0)
    # Even after the items have left the cart.
    wait_for("the items leave the cart", lambda: not cart(buyer), TIMEOUT)
    assert submit(buyer, token).order_id == orders[0].order_id


@pytest.mark.soak
def test_used_token_returns_its_order_after_a_newer_preview(buyer: Buyer) -> None:
    set_item(buyer, 1)
    token = preview(buyer).token
    order = submit(buyer, token, "Ring twice")
    set_item(buyer, 3)
    preview(buyer)

    repeated = submit(buyer, token, "Knock")

    assert (repeated.order_id, repeated.buyer_comment) == (order.order_id, "Ring twice")
    assert buyer.stock() == (9, 1, 0)
    assert status_of(submit, Buyer(buyer.cluster), token)[0] is grpc.StatusCode.FAILED_PRECONDITION


@pytest.mark.soak
def test_token_stays_usable_when_the_input_was_invalid(buyer: Buyer) -> None:
    set_item(buyer, 1)
    token = preview(buyer).token

    assert status_of(submit, buyer, token, "x" * 256)[0] is grpc.StatusCode.INVALID_ARGUMENT
    assert submit(buyer, token, "Knock").buyer_comment == "Knock"


def test_token_expires_after_30_minutes(cluster: ShopCluster, buyer: Buyer) -> None:
    set_item(buyer, 1)
    token, key = preview(buyer).token, f"preview:{buyer.user_id}"

    with Redis.from_url(server_url(cluster.environment()[REDIS_VARIABLE])) as redis:
        assert 1_800 - TIMEOUT < redis.ttl(key) <= 1_800
        redis.expire(key, 0)

    assert "this preview has expired" in status_of(submit, buyer, token)[1]
    assert buyer.holds_nothing()


@pytest.mark.soak
def test_parcel_is_rejected_until_the_buyer_has_an_address(cluster: ShopCluster) -> None:
    buyer = Buyer(cluster)
    set_item(buyer, 1)
    token = preview(buyer).token

    assert "need a delivery address" in status_of(submit, buyer, token)[1]
    assert buyer.holds_nothing()
    buyer.save_address()
    assert submit(buyer, token).recipient == order_pb2.Recipient(**RECIPIENT)


def test_submission_with_a_replaced_or_foreign_token_is_rejected(buyer: Buyer) -> None:
    other = Buyer(buyer.cluster)
    for each in (buyer, other):
        set_item(each, 1)
    replaced, foreign = preview(buyer).token, preview(other).token
    preview(buyer)

    for token in (replaced, foreign, ""):
        code, details = status_of(submit, buyer, token)
        assert code is grpc.StatusCode.FAILED_PRECONDITION
        assert "a newer one has replaced it" in details
    assert buyer.holds_nothing()


@pytest.mark.one_case
@pytest.mark.parametrize(("quantity", "selected"), [(0, True), (1, True), (2, False)])
def test_submission_after_a_change_of_the_cart_is_rejected(
    buyer: Buyer, quantity: int, selected: bool
) -> None:
    set_item(buyer, 2)
    token = preview(buyer).token
    set_item(buyer, quantity, selected)

    assert status_of(submit, buyer, token) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "the cart has changed, so the order was not placed",
    )
    assert buyer.holds_nothing()


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("balance_cents", "change"), [(100, "2.00 to 2.50"), (None, "0.00 to 0.50")]
)
def test_submission_after_a_price_change_is_rejected(
    buyer: Buyer, balance_cents: int | None, change: str
) -> None:
    set_item(buyer, 1)
    token = preview(buyer, balance_cents).token
    goods = inventory_pb2.Goods(
        shop_id=11, sku_id=buyer.sku_id, goods_name="tea", list_price_cents=900, price_cents=850
    )
    buyer.cluster.inventory.AddStock(
        inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1, quantity=1), timeout=TIMEOUT
    )

    assert status_of(submit, buyer, token) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        f"the amount to pay has changed from {change}",
    )
    assert buyer.holds_nothing()


@pytest.mark.soak
def test_cart_rejects_an_unknown_sku(cluster: ShopCluster, buyer: Buyer) -> None:
    item = checkout_pb2.CartItem(sku_id=999_999, quantity=1)
    setting = checkout_pb2.SetCartItemRequest(buyer_user_id=buyer.user_id, item=item)
    adding = checkout_pb2.ChangeCartItemRequest(buyer_user_id=buyer.user_id, sku_id=999_999, add=1)
    unknown = (grpc.StatusCode.NOT_FOUND, "there are no goods with sku 999999")

    assert status_of(cluster.checkout.SetCartItem, setting) == unknown
    assert status_of(cluster.checkout.ChangeCartItem, adding) == unknown
    assert cart(buyer) == []


@pytest.mark.soak
def test_order_of_an_unknown_buyer_is_rejected_until_the_buyer_registers(buyer: Buyer) -> None:
    new = seed.Buyer(buyer.user_id - 4_000, 0, ())
    request = buyer.request(buyer_user_id=new.user_id, coupon_ids=[], money_paid_cents=0)

    unknown = (grpc.StatusCode.NOT_FOUND, f"there is no user {new.user_id}")
    assert status_of(buyer.submit, request) == unknown
    assert buyer.stock() == (10, 0, 0)

    seed.register(buyer.cluster.channels["member"], new)
    assert buyer.submit(request).status == CREATED
