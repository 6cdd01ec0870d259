"""The storefront with several tabs of one browser, double clicks, and orders that have ended."""

import re
from collections.abc import Iterator
from copy import copy
from typing import Any

import httpx
import pytest
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.runtime.process.endpoints import PAY_WITHIN_VARIABLE, RETURN_WITHIN_VARIABLE
from trypact_shop.v1 import coupon_pb2, order_pb2

from tests.shop.delivery import deliver
from tests.shop.storefront_user import (
    PASSWORD,
    StorefrontUser,
    new_name,
    register_platform,
    register_seller,
)
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer
from tests.support.shop.deployments import restarted

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]

# A page of the shop, of the office and of the platform.
PAGES = ("/addresses", "/office/codes", "/platform/settlements")


class DoubleClicker(StorefrontUser):
    """Sends each form twice. As in a browser, the first response and its cookies are lost."""

    def send(self, path: str, fields: dict[str, Any]) -> httpx.Response:
        cookies = httpx.Cookies(self.http.cookies)
        self.http.post(path, data=fields, follow_redirects=False)
        self.http.cookies = cookies
        return super().send(path, fields)


@pytest.fixture
def clicker(storefront: str) -> Iterator[DoubleClicker]:
    opened = DoubleClicker(storefront)
    yield opened
    opened.http.close()


def sign_in_staff(cluster: ShopCluster, user: StorefrontUser, shop_id: int = 11) -> list[str]:
    """Sign in as a seller and as the platform in another tab; return their names."""
    names = [register_seller(cluster, shop_id), register_platform(cluster)]
    for name in names:
        copy(user).post("/sign-in", name=name, password=PASSWORD)
    return names


def accounts(user: StorefrontUser) -> list[str]:
    """The account that each of PAGES shows; empty if it leads to the sign-in."""
    pages = (user.http.get(path, follow_redirects=False).text for path in PAGES)
    return ["".join(re.findall('class="user"[^>]*>([^<]*)', page)) for page in pages]


@pytest.mark.soak
def test_sign_in_and_sign_out_keep_the_accounts_of_other_areas(
    cluster: ShopCluster, user: StorefrontUser
) -> None:
    user.register()
    names = [user.name, *sign_in_staff(cluster, user)]
    tabs = [copy(user) for _ in PAGES]
    for tab, path in zip(tabs, PAGES, strict=True):
        tab.open(path)

    for number, tab in enumerate(tabs):
        assert accounts(user) == [""] * number + names[number:]
        tab.click("Sign out")

    assert accounts(user) == [""] * 3


@pytest.mark.soak
def test_sign_out_ends_the_sign_ins_of_a_seller_who_also_buys(seller: StorefrontUser) -> None:
    assert accounts(seller) == [seller.name, seller.name, ""]

    seller.click("Sign out")

    assert accounts(seller) == [""] * 3


@pytest.mark.soak
def test_tab_of_a_buyer_changes_nothing_for_the_buyer_who_has_signed_in_since(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.place_order(goods)
    first = copy(user)
    user.register()
    tab = copy(first)

    tab.post("/", sku_id=str(goods.sku_id))
    assert tab.notice().startswith(f"You opened that form as {first.name}, so nothing was changed")
    assert 'class="count"' not in user.open("/cart")
    assert f"in the account of {user.name}." in tab.open(first.path)
    (link,) = re.findall('href="([^"]*)">Sign in with another account', tab.page)
    tab.open(link)
    tab.click("Sign in", name=first.name, password=PASSWORD)
    assert (tab.path, tab.status) == (first.path, 200)


@pytest.mark.soak
def test_older_checkout_does_not_ask_for_an_order_that_another_tab_has_placed(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    older = copy(user)
    for tab in (older, user):
        tab.open("/checkout")
    user.click("Place order", **RECIPIENT)
    wait_for("the cart is empty", lambda: "cart is empty" in user.open("/cart"), TIMEOUT)

    older.click("Place order", **RECIPIENT)

    assert "If you have ordered them in another tab" in older.notice()
    goods.wait_for_stock((9, 1, 0))


def test_double_click_runs_each_command_of_a_buyer_once_beside_the_tabs_of_the_staff(
    cluster: ShopCluster, clicker: DoubleClicker, goods: Buyer
) -> None:
    clicker.post("/", sku_id=str(goods.sku_id))
    clicker.name = new_name()
    clicker.click("Create an account", name=clicker.name, password=PASSWORD)
    clicker.pay_in(cluster)
    clicker.open("/checkout")
    sign_in_staff(cluster, clicker)

    def click(label: str, **typed: str) -> str:
        clicker.click(label, **typed)
        return clicker.problem() or clicker.notice().partition(". ")[0].removesuffix(".")

    assert click("Place order", **RECIPIENT) == "Your order is placed"
    goods.wait_for_stock((9, 1, 0))
    assert click("Cancel the order") == "The order is cancelled"
    assert click("Delete from the list of orders") == "The order is deleted from your list"
    assert click("Restore to the list of orders") == "The order is in your list again"
    order = goods.submit(goods.request(3, buyer_user_id=clicker.user_id(cluster), coupon_ids=[]))
    clicker.open(f"/orders/{order.order_id}")
    assert click("Refund", pieces="1") == "¥8.00 has been refunded"
    assert click("Cancel and refund") == "¥16.00 has been refunded"
    goods.wait_for_stock((10, 0, 0))
    clicker.open("/addresses")
    assert click("Delete") == "The address is deleted"
    assert click("Save", **RECIPIENT) == "The address is saved"
    assert click("Sign out") == "You are signed out of the shop"


@pytest.mark.soak
def test_double_click_runs_each_command_of_a_seller_once_beside_the_tab_of_its_buyer(
    cluster: ShopCluster, clicker: DoubleClicker
) -> None:
    goods = Buyer(cluster, shop_id=78)
    clicker.register()
    sign_in_staff(cluster, clicker, 78)
    buyer, seller = clicker, copy(clicker)
    goods.submit(goods.request(money_paid_cents=0))
    order = goods.submit(goods.request(buyer_user_id=buyer.pay_in(cluster), coupon_ids=[]))
    page, parcel = f"/orders/{order.order_id}", {"express_company": "SF", "parcel_number": "SF1"}
    steps = [
        (seller, "/office/prices", "Change", {"discount": "1", "shipping": "0"}, "a new price"),
        (seller, "/office/orders", "Save", {"comment": "gift"}, "are saved"),
        (seller, "/office/ship", "Ship", parcel, "is shipped"),
        (buyer, page, "It has arrived", {}, "have arrived"),
        (buyer, page, "Publish", {"stars": "5"}, "is published"),
        (seller, "/office/ratings", "Answer", {"answer": "Thanks"}, "has your answer"),
        (buyer, page, "Request the return", {"pieces": "1", "reason": "damaged"}, "requested"),
        (seller, "/office/returns", "Reject", {}, "rejected"),
        (buyer, page, "Appeal to the platform", {}, "appealed"),
        (buyer, page, "Withdraw", {}, "withdrawn"),
    ]

    for user, path, label, typed, notice in steps:
        user.open(path)
        user.click(label, **typed)
        assert (user.problem(), notice in user.notice()) == ("", True), label


@pytest.mark.soak
@pytest.mark.parametrize("ending", ["cancelled", "refunded"])
def test_old_tabs_change_nothing_and_explain_why_when_the_order_has_ended(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer, ending: str
) -> None:
    request = goods.request(buyer_user_id=seller.pay_in(cluster), coupon_ids=[])
    if ending == "cancelled":
        request.money_paid_cents = 0
    order = goods.submit(request)
    done, other = ("cancel", "refund") if ending == "cancelled" else ("refund", "cancel")
    seller.post(f"/orders/{order.order_id}", action=done)

    assert_forms_are_rejected(cluster, seller, order, ending, other, "receive", "rate")


@pytest.mark.soak
def test_old_tabs_change_nothing_and_explain_why_when_a_timer_has_ended_the_order(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    buyer = {"buyer_user_id": seller.pay_in(cluster), "coupon_ids": []}
    with restarted(cluster, "order", {PAY_WITHIN_VARIABLE: "1", RETURN_WITHIN_VARIABLE: "1"}):
        unpaid = goods.submit_until_answered(goods.request(money_paid_cents=100, **buyer))
        paid = goods.submit(goods.request(**buyer))
        deliver(cluster, paid)
        ends = [order_pb2.ORDER_STATUS_CANCELLED, order_pb2.ORDER_STATUS_COMPLETED]
        wait_for(
            "the orders have ended",
            lambda: [read(cluster, each).status for each in (unpaid, paid)] == ends,
            TIMEOUT,
        )

        assert_forms_are_rejected(cluster, seller, unpaid, "cancelled", "refund", "receive", "rate")
        assert_forms_are_rejected(cluster, seller, paid, "completed", "refund", "cancel")


def read(cluster: ShopCluster, order: order_pb2.Order) -> order_pb2.Order:
    query = order_pb2.GetOrderRequest(order_id=order.order_id)
    return cluster.order.GetOrder(query, timeout=TIMEOUT).order


def assert_forms_are_rejected(
    cluster: ShopCluster, seller: StorefrontUser, order: order_pb2.Order, ending: str, *actions: str
) -> None:
    """These actions, and the forms that no ended order accepts, name the order's ending."""
    ended, (shop,) = read(cluster, order), order.shops
    item = str(shop.items[0].order_id)
    fields = {"shop_order_id": str(shop.order_id), "item": item, "rated": item, "pieces": "1"}
    fields |= {"stars": "5", "reason": "damaged", "discount": "1", "shipping": "0"}
    fields |= {"express_company": "SF", "parcel_number": "SF2", "version": str(ended.version)}
    forms = [(f"/orders/{order.order_id}", each) for each in (*actions, "refund_pieces", "return")]
    problems = {}

    for path, action in (*forms, ("/office/ship", ""), ("/office/prices", "")):
        seller.post(path, action=action, **fields)
        problems[action or path] = seller.problem()

    expected = re.compile(f"This step is not possible, because .*order .*is {ending}.")
    assert {form: text for form, text in problems.items() if not expected.fullmatch(text)} == {}
    assert read(cluster, order) == ended


@pytest.mark.soak
def test_checkout_keeps_the_other_discounts_after_an_invalid_amount_and_all_after_a_reload(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    coupon = coupon_pb2.IssueCouponRequest(
        coupon_id=goods.user_id * 10,
        user_id=user.pay_in(cluster, coins=100),
        coupon_price_cents=200,
    )
    cluster.coupon.IssueCoupon(coupon, timeout=TIMEOUT)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    form = {"coupon": coupon.coupon_id, "coins": "yes", "balance": "yes", "update": "yes"}
    form["form_token"] = user.token()

    for amount, rest in {"a": "¥5.00", "6": "¥5.00", "1.5": "¥3.50"}.items():
        shown = user.send("/checkout", form | {"amount": amount})

        for page in (shown.text, user.open(str(shown.url))):
            assert ("Coupon</dt><dd>−¥2.00" in page, f"To pay</dt><dd>{rest}" in page) == (
                True,
                True,
            )
            assert ("Place order" in page) == (amount == "1.5")
