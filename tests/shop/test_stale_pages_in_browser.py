"""The storefront in Chromium with old forms, double clicks, the Back button and outages."""

from collections.abc import Iterator
from contextlib import contextmanager

import httpx
import pytest
from playwright.sync_api import Locator, Page, Route, expect
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.v1 import order_pb2

from tests.shop.browser import NARROW, Open, check, expect_status, open_order, open_session, pay
from tests.shop.storefront_user import StorefrontUser
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["browser"], indirect=True)]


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
        # Raises an error for the response to a POST request.
        page.go_back()
    goods.wait_for_stock((9, 1, 0))


def test_browser_runs_the_form_of_a_sample_account_after_a_sign_in_in_another_tab(
    sample_shop: str, open_shop: Open
) -> None:
    page = open_shop(f"{sample_shop}/addresses")
    page.get_by_role("button", name="Continue as buyer1").click()
    form = page.locator("form", has_text="New address")
    for name, text in RECIPIENT.items():
        form.locator(f"[name={name}]").fill(text)
    other = page.context.new_page()
    other.goto(f"{sample_shop}/sign-in")
    other.get_by_role("button", name="Continue as platform").click()
    expect(other.locator(".user")).to_have_text("platform")

    form.get_by_role("button", name="Save").click()

    expect(page.get_by_role("status")).to_have_text("The address is saved.")
    expect(page.locator(".user")).to_have_text("buyer1")


@pytest.mark.soak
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


@pytest.mark.soak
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


@pytest.mark.soak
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
