"""The storefront in Chromium with old forms, double clicks, the Back button and outages."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import httpx
import pytest
from playwright.sync_api import Locator, Page, Route, expect
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.sandbox import buyer as gateway
from trypact_shop.v1 import order_pb2

from tests.shop.browser import (
    NARROW,
    Open,
    check,
    expect_status,
    fits_width,
    open_order,
    open_session,
    pay,
    sign_in,
)
from tests.shop.storefront_user import StorefrontUser, register_platform
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.parametrize("cluster", ["browser"], indirect=True),
]


def open_as(open_shop: Open, user: StorefrontUser, path: str, **options: object) -> Page:
    page = open_shop("about:blank", **options)
    open_session(page, user)
    page.goto(path)
    return page


def click_twice(button: Locator) -> None:
    """Click again after the server has handled a first click, whose response has not arrived."""

    def lose_response(route: Route) -> None:
        if route.request.method != "POST":
            route.fallback()
            return
        assert route.fetch(max_redirects=0).status == 303
        route.abort("aborted")

    page = button.page
    page.route("**/*", lose_response)
    with page.expect_event("requestfailed", lambda request: request.method == "POST"):
        button.click(no_wait_after=True)
    page.unroute("**/*")
    button.click()


@contextmanager
def stopped(cluster: ShopCluster, name: str) -> Iterator[None]:
    cluster.participants[name].kill()
    try:
        yield
    finally:
        cluster.participants[name].start(cluster.environment())


def test_browser_confirms_each_step_of_a_return_after_a_double_click(
    cluster: ShopCluster,
    open_shop: Open,
    seller: StorefrontUser,
    platform: StorefrontUser,
    goods: Buyer,
) -> None:
    order = goods.submit(goods.request(buyer_user_id=seller.pay_in(cluster), coupon_ids=[]))
    parcel = order_pb2.ShipOrderRequest(
        shop_order_id=order.shops[0].order_id, express_company="SF", parcel_number="SF1"
    )
    cluster.order.ShipOrder(parcel, timeout=TIMEOUT)
    path = f"/orders/{order.order_id}"
    page = open_as(open_shop, seller, path)

    def take_step(name: str, notice: str) -> None:
        job = page.locator("form.job", has_text=f"Order {order.order_id}").or_(
            page.locator("#order")
        )
        click_twice(job.get_by_role("button", name=name, exact=True))
        expect(page.get_by_role("status")).to_contain_text(notice)
        expect(page.get_by_role("alert")).to_have_count(0)

    page.get_by_text("Return goods").click()
    take_step("Request the return", "You have requested the return")
    page.goto("/office/returns")
    take_step("Agree", "agreed")
    page.goto(path)
    page.get_by_label("Parcel number").fill("SF2")
    take_step("Goods sent back", "The seller has your parcel number")
    page.goto("/office/returns")
    take_step("Goods received", "received")
    open_session(page, platform)
    page.goto("/platform/returns")
    take_step("Agree and refund", "The refund has started")
    goods.wait_for_stock((9, 0, 0))


def test_browser_pays_a_part_from_the_balance_and_goes_back_through_the_checkout(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.pay_in(cluster)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    page = open_as(open_shop, user, "/checkout", statuses=(422,), **NARROW)
    page.get_by_label("Use the balance").check()
    for typed, shown in {"9": "at most ¥8.00", "a": "such as 12", "￥2.5": "¥5.50"}.items():
        page.get_by_label("Amount from the balance").fill(typed)
        page.keyboard.press("Enter")
        expect(page.locator("main")).to_contain_text(shown)
    for label, text in {"Recipient": "Ada", "Phone": "call me", "Address": "Kiln Lane"}.items():
        page.get_by_label(label).fill(text)
    page.get_by_role("button", name="Place order").click()
    expect(page.get_by_role("alert")).to_contain_text("“call me” is not a phone number")
    page.get_by_label("Phone").fill("+86 (138) 0000-0001")
    page.get_by_role("button", name="Place order").click()

    expect(page.get_by_role("status")).to_have_text("Your order is placed.")
    expect(page.locator("main")).to_contain_text("¥5.50 to pay")
    while page.url != "about:blank":
        # Going back would raise an error if a page were the response to a POST request.
        page.go_back()
    goods.wait_for_stock((9, 1, 0))


def test_browser_keeps_the_buyer_of_a_tab_when_another_tab_signs_in_as_the_platform(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.post("/addresses", **RECIPIENT)
    page = open_as(open_shop, user, "/checkout")
    other = page.context.new_page()
    sign_in(other, register_platform(cluster))

    click_twice(page.get_by_role("button", name="Place order"))
    expect(page.get_by_role("status")).to_have_text("Your order is placed.")
    pay(page)
    expect_status(page, "Paid")
    other.get_by_role("button", name="Sign out").click()
    expect(other.get_by_role("status")).to_have_text("You are signed out of the platform.")
    click_twice(page.get_by_role("button", name="Cancel and refund"))

    expect(page.get_by_role("status")).to_have_text("¥8.00 has been refunded.")
    expect(page.locator(".user")).to_have_text(user.name)


def test_browser_keeps_the_input_of_the_checkout_when_the_price_changes_or_the_page_reloads(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.pay_in(cluster)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    for address in ("Old Road 1", "New Road 2"):
        user.post("/addresses", **RECIPIENT | {"address": address})
    page = open_as(open_shop, user, "/checkout")
    amount, note = page.get_by_label("Amount from the balance"), page.get_by_label("Note to the")
    held: list[Route] = []
    page.get_by_label("Use the balance").check()
    expect(page.locator("#sums")).to_contain_text("To pay¥0.00")
    page.route("**/checkout?*", lambda route: held.append(route), times=1)

    amount.fill("2")
    page.get_by_label("Old Road 1").check()
    note.fill("Ring twice")
    # Playwright calls the route's handler only during one of its own calls.
    wait_for("the price is requested", lambda: page.title() and held, TIMEOUT)
    held[0].continue_()
    expect(page.locator("#sums")).to_contain_text("To pay¥6.00")
    expect(note).to_be_focused()
    page.reload()
    expect(amount).to_have_value("2")
    # The click takes the focus from the amount, so it comes before the new price arrives.
    amount.fill("3")
    page.get_by_role("button", name="Place order").click()

    expect(page.locator("#order")).to_contain_text("¥5.00 to pay")
    expect(page.locator("aside")).to_contain_text(re.compile(r"Old Road 1\s+Your note: Ring twice"))


def test_browser_shows_the_cart_of_another_tab_before_it_places_the_order(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.pay_in(cluster)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.post("/addresses", **RECIPIENT)
    page = open_as(open_shop, user, "/checkout?balance=yes")
    page.get_by_label("Note to the seller").fill("Ring twice")
    user.post("/cart", sku_id=str(goods.sku_id), add="1")

    page.get_by_label("Amount from the balance").fill("3")
    page.get_by_role("button", name="Place order").click()

    expect(page.locator("#sums")).to_contain_text("To pay¥13.00")
    expect(page.get_by_label("Note to the seller")).to_have_value("Ring twice")
    assert "There are no orders" in user.open("/orders")


def test_browser_offers_no_checkout_of_the_buyer_who_has_signed_in_in_another_tab(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    names = []
    for _ in range(2):
        user.register()
        user.pay_in(cluster)
        user.post("/cart", sku_id=str(goods.sku_id), add="1")
        names.append(user.name)
    page = open_as(open_shop, user, "/checkout")
    sign_in(page.context.new_page(), names[0])

    page.get_by_label("Use the balance").click()

    expect(page.get_by_role("status")).to_contain_text(f"You opened that form as {names[1]}")


def test_browser_leaves_the_spent_code_of_wechat_after_a_wrong_amount(
    open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    page = open_order(open_shop, user, goods)
    page.get_by_role("link", name="Pay with WeChat").click()
    cashier = page.get_by_role("link", name="Open the sandbox's cashier").get_attribute("href")

    gateway.pay(str(cashier), "amount")

    expect(page.locator("#order .notice")).to_contain_text("was refunded")
    expect(page.locator("section", has_text="Payments").locator("li")).to_have_count(1)


def test_browser_fits_long_addresses_and_whole_amounts_on_a_phone(
    cluster: ShopCluster, open_shop: Open, seller: StorefrontUser
) -> None:
    goods = Buyer(cluster, price_cents=123_456)
    seller.post("/addresses", **RECIPIENT | {"name": "N" * 64, "address": "Lane" * 60})
    seller.post("/cart", sku_id=str(goods.sku_id), add="1")
    page = open_as(open_shop, seller, "/checkout", viewport={"width": 360, "height": 800})
    assert fits_width(page)
    page.get_by_role("button", name="Place order").click()
    pay(page)
    expect_status(page, "Paid")
    assert fits_width(page)
    sign_in(page, register_platform(cluster))
    for path in ("/office/orders", "/office/ship", "/platform/settlements", "/platform/payments"):
        page.goto(path)
        assert fits_width(page), path

    lines = """(cell) => {
        const range = new Range();
        range.selectNodeContents(cell);
        return range.getClientRects().length;
    }"""
    assert page.get_by_role("cell", name="¥1,234.56").evaluate(lines) == 1


@pytest.mark.parametrize("fault", [{"responses": "refused"}, {"refunds": "pending"}], ids=str)
def test_browser_shows_the_amount_of_a_partial_refund_while_the_gateway_has_not_paid_it(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer, fault: dict[str, str]
) -> None:
    faults = f"http://{cluster.gateway.endpoint}/faults"
    user.register()
    page = open_order(open_shop, user, goods, pieces=3)
    pay(page)
    page.get_by_text("Refund single pieces").click()
    httpx.post(faults, data=fault).raise_for_status()
    try:
        page.get_by_role("button", name="Refund", exact=True).click()
        expect_status(page, "Refund in progress")
        expect(page.locator("#order .notice")).to_contain_text("¥8.00 is being refunded")
        check(page)
    finally:
        httpx.post(faults).raise_for_status()

    expect_status(page, "Paid")
    expect(page.locator("#order .notice")).to_have_count(0)
    expect(page.locator("aside")).to_contain_text("Total refunded¥8.00")


def test_browser_shows_a_running_refund_and_nothing_to_ship_while_balance_is_stopped(
    cluster: ShopCluster, open_shop: Open, seller: StorefrontUser, goods: Buyer
) -> None:
    order = goods.submit(goods.request(buyer_user_id=seller.pay_in(cluster), coupon_ids=[]))
    page = open_as(open_shop, seller, f"/orders/{order.order_id}")

    with stopped(cluster, "balance"):
        page.get_by_role("button", name="Cancel and refund").click()
        expect_status(page, "Refund in progress")
        assert "The seller ships" not in page.content() + seller.open("/orders")
        assert str(order.order_id) not in seller.open("/office/ship")
        assert "Refund in progress" in seller.open(f"/office/orders?number={order.order_id}")

    expect_status(page, "Refunded")


def test_browser_marks_a_page_during_an_outage_and_recovers_after_it(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.place_order(goods)
    page, failed = (open_as(open_shop, user, user.path, statuses=(503,)) for _ in range(2))

    with stopped(cluster, "order"):
        failed.reload()
        expect(failed.locator("h1")).to_have_text("The page cannot be shown")
        expect(page.get_by_text("This page may be out of date")).to_be_visible()

    expect_status(failed, "Waiting for payment")
    expect(page.get_by_text("This page may be out of date")).to_be_hidden()
