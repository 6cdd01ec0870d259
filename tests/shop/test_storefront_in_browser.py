"""The storefront in Chromium: purchases, faults of the payment gateway, and accessibility."""

import json
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import httpx
import pytest
from playwright.sync_api import Locator, Page, expect
from trypact_shop import seed
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.sandbox import buyer as gateway
from trypact_shop.v1 import inventory_pb2, payment_pb2

from tests.shop.browser import (
    NARROW,
    WIDE,
    Open,
    check,
    expect_status,
    open_order,
    open_session,
    pay,
    place_order,
    sign_in,
)
from tests.shop.delivery import deliver
from tests.shop.storefront_user import (
    PASSWORD,
    StorefrontUser,
    new_name,
    register_platform,
    register_seller,
)
from tests.support.shop.buyer import TIMEOUT, Buyer

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["browser"], indirect=True)]


def return_piece(page: Page, office: Page, platform: str) -> None:
    """Return a piece of a received order, with the answers of its seller and the platform."""
    page.get_by_text("Return goods").click()
    page.get_by_label("tea, pieces").fill("1")
    check(page)
    page.get_by_role("button", name="Request the return").click()
    expect(page.locator("form.return")).to_contain_text("Return requested")
    office.get_by_role("link", name="Returns").click()
    check(office)
    job = office.locator("form.job", has_text=f"Order {page.url.rpartition('/')[2]}")
    expect(job).to_contain_text("Refund: ¥8.00")
    # Enter must not answer the return.
    job.get_by_label("Answer").press("Enter")
    job.get_by_role("button", name="Agree", exact=True).click()
    expect(page.locator(".next")).to_contain_text("You send the goods back")
    page.get_by_label("Carrier").fill("SF Express")
    page.get_by_label("Parcel number").fill("SF2")
    check(page)
    page.get_by_label("Parcel number").press("Enter")
    expect(page.locator("form.return")).to_contain_text("Return sent back")
    office.reload()
    job.get_by_role("button", name="Goods received").click()
    expect(page.locator("form.return")).to_contain_text("Return in review")
    sign_in(office, platform)
    expect(job).to_contain_text("fit for sale, not booked yet")
    check(office)
    job.get_by_role("button", name="Agree and refund").click()
    expect(page.locator("form.return")).to_contain_text("Return refunded")
    expect(page.locator("section", has_text="Payments")).to_contain_text("−¥8.00")


@pytest.mark.soak
def test_browser_leads_from_the_goods_to_a_returned_parcel_on_a_phone(
    cluster: ShopCluster, open_shop: Open, goods: Buyer
) -> None:
    page, office = open_shop(**NARROW), open_shop(**NARROW)
    page.locator(f'button[value="{goods.sku_id}"]').click()
    check(page)
    expect(page.get_by_label("Name")).to_be_focused()
    page.get_by_label("Name").fill(new_name())
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Create an account").click()
    expect(page.locator(".user")).to_be_visible()
    page.get_by_role("button", name="Add a piece of tea").click()
    page.get_by_role("link", name="Check out").click()
    place_order(page)
    check(page)
    sign_in(office, register_seller(cluster))
    office.goto("/office")
    pay(page)
    expect_status(page, "Paid")
    number = page.url.rpartition("/")[2]

    office.get_by_role("link", name="To ship").click()
    check(office)
    job = office.locator("form.job", has_text=f"order {int(number) + 1_000}")
    job.get_by_label("Parcel number").fill("SF1")
    job.get_by_role("button").click()
    expect(office.get_by_role("status")).to_contain_text("is shipped, parcel SF1")

    expect_status(page, "Shipped")
    expect(page.locator(".parcels")).to_contain_text("Parcel SF1 from warehouse 1")
    page.get_by_role("button", name="It has arrived").click()
    expect_status(page, "Received")
    return_piece(page, office, register_platform(cluster))
    expect(page.locator("#points")).to_contain_text("after a refund: 8 points and 8 growth")
    goods.wait_for_stock((9, 0, 0))


def linked_branch(cluster: ShopCluster, entry: Locator) -> tuple[str, str]:
    """Return the action and the kind that the coordinator has for the branch of an entry."""
    link = urlsplit(entry.get_by_role("link").get_attribute("href") or "")
    (xid,) = parse_qs(link.query)["xid"]
    shown = json.loads(cluster.command("tx", "show", xid, "-o", "json"))
    (branch,) = (
        each for each in shown["branches"] if f"branch-{each['id']}" == unquote(link.fragment)
    )
    return branch["action"], branch["kind"]


@pytest.mark.soak
def test_browser_shows_the_points_the_text_and_each_parcel_of_a_split_order(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser
) -> None:
    goods = Buyer(cluster, pieces=1)
    query = inventory_pb2.GetGoodsRequest(sku_ids=[goods.sku_id])
    (tea,) = cluster.inventory.GetGoods(query, timeout=TIMEOUT).goods
    more = inventory_pb2.AddStockRequest(goods=tea, warehouse_id=2, quantity=1)
    cluster.inventory.AddStock(more, timeout=TIMEOUT)
    user.register()
    page, office = open_order(open_shop, user, goods, pieces=2), open_shop(**NARROW)
    points, text = page.locator("#points li"), page.locator("#texts li", has_text="received")
    parcels = page.locator(".parcels li")

    pay(page)

    expect(points).to_contain_text("Earned: 16 points and 16 growth")
    expect(text).to_contain_text("We have received the payment of your order")
    expect(page.locator("#texts .hint")).to_have_count(0)
    expect(parcels).to_contain_text(["1 of 2 from warehouse 1", "2 of 2 from warehouse 2"])
    assert linked_branch(cluster, points) == ("member.add_points", "MESSAGE")
    assert linked_branch(cluster, text) == ("notification.send", "NOTICE")
    goods.wait_for_local_stock((0, 2, 0))
    page.reload()
    assert linked_branch(cluster, parcels.last) == ("warehouse.deduct", "MESSAGE")

    sign_in(office, register_seller(cluster))
    office.goto("/office/ship")
    jobs = office.locator("form.job", has_text=f"Order {page.url.rpartition('/')[2]}")
    jobs.last.get_by_label("Parcel number").fill("SF2")
    jobs.last.get_by_role("button").click()
    expect(jobs.last).to_contain_text("Shipped: YTO Express, parcel SF2")
    check(office)
    expect(parcels).to_contain_text(["Not packed yet", "Parcel SF2 from warehouse 2"])
    expect(parcels.last).to_contain_text("Shipped")
    assert linked_branch(cluster, parcels.last) == ("warehouse.outbound", "TCC")
    expect(page.locator("aside li", has_text="Parcel shipped")).to_contain_text("by the seller")
    expect(page.get_by_role("button", name="Refund the goods that have not left")).to_be_visible()
    expect(page.locator("input[name=pieces]")).to_have_attribute("max", "1")
    expect_status(page, "Paid")
    jobs.first.get_by_label("Parcel number").fill("SF1")
    jobs.first.get_by_role("button").click()
    expect(office.get_by_role("status")).to_contain_text("is shipped, parcel SF1")
    expect(jobs).to_have_count(0)
    expect_status(page, "Shipped")
    expect(parcels).to_contain_text(["SF1 from warehouse 1", "SF2 from warehouse 2"])
    goods.wait_for_local_stock((0, 0, 2))


@pytest.mark.soak
def test_browser_leads_from_a_closed_payment_back_to_the_order(
    open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    page = open_order(open_shop, user, goods)
    order = page.url
    page.get_by_role("link", name="Pay with Alipay").click()
    page.wait_for_url("**/cashier/*")
    user.post(user.path, action="cancel")

    page.get_by_role("button", name="Pay", exact=True).click()

    expect(page.get_by_text("This payment is closed")).to_be_visible()
    page.get_by_role("link", name="Back to the shop").click()
    page.wait_for_url(order)
    expect_status(page, "Cancelled")


@pytest.mark.soak
def test_browser_shows_the_order_that_is_paid_at_wechat(
    open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    page = open_order(open_shop, user, goods)
    page.get_by_role("link", name="Pay with WeChat").click()
    check(page)
    with page.context.expect_page() as opened:
        page.get_by_role("link", name="Open the sandbox's cashier").click()
    check(opened.value)
    opened.value.get_by_role("button", name="Pay", exact=True).click()

    page.wait_for_url("**/orders/*")
    expect_status(page, "Paid")


@pytest.mark.soak
def test_browser_publishes_a_rating_on_a_phone(
    cluster: ShopCluster, open_shop: Open, seller: StorefrontUser, goods: Buyer
) -> None:
    order = goods.submit(goods.request(buyer_user_id=seller.pay_in(cluster), coupon_ids=[]))
    deliver(cluster, order)
    page = open_shop("about:blank", **NARROW)
    open_session(page, seller)
    page.goto(f"/orders/{order.order_id}")
    page.get_by_text("Rate tea").click()
    check(page)
    page.get_by_label("Your opinion").fill("Fresh" * 100)
    page.get_by_role("button", name="Publish").click()
    expect(page.get_by_text("Add to your rating of tea")).to_be_visible()
    page.goto("/office/ratings")
    check(page)
    page.goto(f"/goods/{goods.sku_id}")
    expect(page.locator(".events")).to_contain_text("Fresh")
    check(page)


BUYER_PAGES = ("/", "/cart", "/checkout", "/orders", "/addresses")
SELLER_PAGES = tuple(
    f"/office/{name}" for name in ("codes", "orders", "prices", "ratings", "stock")
)
PLATFORM_PAGES = tuple(f"/platform/{name}" for name in ("returns", "payments", "settlements"))


@pytest.mark.soak
@pytest.mark.parametrize("screen", [WIDE, NARROW], ids=["wide", "narrow"])
@pytest.mark.parametrize("paths", [BUYER_PAGES, SELLER_PAGES, PLATFORM_PAGES])
def test_browser_shows_accessible_pages(
    open_shop: Open,
    seller: StorefrontUser,
    platform: StorefrontUser,
    goods: Buyer,
    paths: tuple[str, ...],
    screen: dict[str, Any],
) -> None:
    seller.post("/cart", sku_id=str(goods.sku_id), add="1")
    page = open_shop("about:blank", **screen)
    open_session(page, platform if paths is PLATFORM_PAGES else seller)
    for path in paths:
        page.goto(path)
        check(page)


@pytest.mark.parametrize("callback", ["twice", "lost", "forged"])
@pytest.mark.soak
def test_browser_shows_the_payment_when_the_callback_is_faulty(
    open_shop: Open, user: StorefrontUser, goods: Buyer, callback: str
) -> None:
    user.register()
    page = open_order(open_shop, user, goods)

    pay(page, callback)

    expect_status(page, "Paid")
    goods.wait_for_stock((9, 0, 0))


@pytest.mark.soak
def test_browser_shows_a_refunded_wrong_amount_and_an_unused_payment(
    open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    page = open_order(open_shop, user, goods)
    payments = page.locator("section", has_text="Payments")

    pay(page, "amount")
    expect(page.locator(".notice")).to_contain_text("was refunded")
    expect_status(page, "Waiting for payment")

    page.get_by_role("link", name="Pay with WeChat").click()
    page.goto(user.path)
    expect(payments).to_contain_text("Not paid yet")
    pay(page)
    expect_status(page, "Paid")
    expect(payments).to_contain_text("Not used")
    expect(payments).not_to_contain_text("Not paid yet")


@pytest.mark.soak
def test_browser_shows_the_refund_of_a_payment_after_the_cancellation(
    cluster: ShopCluster, open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    faults = f"http://{cluster.gateway.endpoint}/faults"
    httpx.post(faults, data={"trades": "paid"}).raise_for_status()
    user.register()
    try:
        page = open_order(open_shop, user, goods)
        order = page.url
        page.get_by_role("link", name="Pay with Alipay").click()
        page.wait_for_url("**/cashier/*")
        other = page.context.new_page()
        other.goto(order)
        other.get_by_role("button", name="Cancel the order").click()
        expect_status(other, "Cancelled")

        page.get_by_role("button", name="Pay", exact=True).click()

        page.wait_for_url("**/orders/*")
        expect(page.locator(".notice")).to_contain_text("¥8.00 was refunded")
        expect_status(page, "Cancelled")
    finally:
        httpx.post(faults, data={"trades": "always"}).raise_for_status()


def test_browser_refunds_a_paid_order(open_shop: Open, user: StorefrontUser, goods: Buyer) -> None:
    user.register()
    page = open_order(open_shop, user, goods)
    pay(page)

    page.get_by_role("button", name="Cancel and refund").click()

    expect_status(page, "Refunded")
    goods.wait_for_stock((10, 0, 0))


@pytest.mark.soak
def test_browser_sells_without_javascript(open_shop: Open, goods: Buyer) -> None:
    page = open_shop(java_script_enabled=False)
    sign_in(page)
    page.locator(f'button[value="{goods.sku_id}"]').click()
    page.get_by_role("link", name="Cart").click()
    page.get_by_role("link", name="Check out").click()
    place_order(page)
    page.get_by_role("link", name="Pay with Alipay").click()
    page.get_by_role("button", name="Continue to the payment gateway").click()
    page.get_by_role("button", name="Pay", exact=True).click()
    page.wait_for_url("**/orders/*")
    for _ in range(100):
        if "Paid" in page.locator("h1 .status").inner_text():
            break
        page.reload()
    expect_status(page, "Paid")


@pytest.mark.soak
def test_browser_sells_by_keyboard(open_shop: Open, goods: Buyer) -> None:
    page = open_shop()
    sign_in(page)

    def press(name: str, key: str = "Tab") -> None:
        """Move the focus to a link or a button, and press Enter."""
        for _ in range(500):
            page.keyboard.press(key)
            focused = page.evaluate(
                "[document.activeElement.value, document.activeElement.textContent.trim()]"
            )
            if name in focused:
                break
        page.keyboard.press("Enter")

    # The newest goods are at the end of the page.
    press(str(goods.sku_id), "Shift+Tab")
    expect(page.get_by_role("link", name="Cart 1")).to_be_visible()
    press("Cart 1")
    page.wait_for_url("**/cart")
    press("Check out")
    page.wait_for_url("**/checkout")
    page.get_by_label("Recipient").focus()
    for text in ("Ada", "138 0000 0001", "Harbour Road 12"):
        page.keyboard.type(text)
        page.keyboard.press("Tab")
    press("Place order")
    page.wait_for_url("**/orders/*")
    expect_status(page, "Waiting for payment")


@pytest.mark.soak
def test_browser_keeps_focus_and_scroll_position_when_a_form_reloads_its_page(
    open_shop: Open, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    page = open_shop("about:blank", viewport={"width": 400, "height": 250})
    open_session(page, user)
    control = f"#add-{goods.sku_id}"
    for path in ("/", "/cart"):
        page.goto(path)
        page.locator(control).focus()
        top = page.evaluate("scrollY")

        with page.expect_navigation():
            page.keyboard.press("Space")

        expect(page.locator(control)).to_be_focused()
        assert page.evaluate("scrollY") == top > 0
        expect(page.locator(".to-cart")).to_be_in_viewport()


@pytest.mark.soak
def test_browser_switches_between_the_sample_accounts_of_an_appealed_return(
    cluster: ShopCluster, sample_shop: str, open_shop: Open
) -> None:
    goods = Buyer(cluster, shop_id=seed.SHOPS[0].shop_id)
    order = goods.submit(goods.request(buyer_user_id=1, coupon_ids=[], money_paid_cents=0))
    opening = payment_pb2.OpenPaymentRequest(order_id=order.order_id)
    gateway.pay(cluster.payment.OpenPayment(opening, timeout=TIMEOUT).url)
    page = open_shop(f"{sample_shop}/orders/{order.order_id}", **NARROW)
    job = page.locator("form.job", has_text=f"Order {order.order_id}")

    def click(*texts: str) -> None:
        for text in texts:
            page.get_by_text(text, exact=True).click()

    check(page)
    click("Continue as buyer1", "Continue as kiln")
    job.get_by_label("Parcel number").fill("SF1")
    job.get_by_role("button").click()
    click("Continue as buyer1", "Return goods", "Request the return", "Continue as kiln")
    job.get_by_role("button", name="Reject").click()
    click("Continue as buyer1", "Appeal to the platform", "Continue as platform")
    job.get_by_role("button", name="Agree").click()
    click("Continue as buyer1")
    expect(page.locator(".next")).to_contain_text("You send the goods back")
    page.get_by_label("Parcel number").fill("SF2")
    click("Goods sent back", "Continue as kiln")
    job.get_by_role("button", name="Goods received").click()
    click("Continue as platform")
    job.get_by_role("button", name="Agree and refund").click()
    expect(page.get_by_role("status")).to_contain_text("The refund has started")


@pytest.mark.soak
def test_accessibility_check_fails_for_low_contrast(open_shop: Open) -> None:
    page = open_shop("/sign-in")
    page.locator("h1").evaluate("(heading) => heading.style.color = '#222'")

    # The colour is readable in the light scheme, so the second pass must find it.
    with pytest.raises(AssertionError, match="color-contrast"):
        check(page)
