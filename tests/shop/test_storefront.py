"""The web pages, with all processes behind them."""

import html
import itertools
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urljoin

import httpx
import pytest
from redis import Redis
from trypact_shop import seed
from trypact_shop.demo import payments
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.participants.checkout.cart import cart_key, entry_of
from trypact_shop.runtime.persistence.redis_storage import server_url
from trypact_shop.runtime.process.endpoints import REDIS_VARIABLE
from trypact_shop.sandbox import buyer as browser
from trypact_shop.v1 import coupon_pb2, inventory_pb2, order_pb2, payment_pb2, return_pb2
from trypact_shop.v1.checkout_pb2 import CartItem

from tests.shop.storefront_user import PASSWORD, StorefrontUser, register_seller
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer, Payer

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]


@pytest.fixture
def buyer(storefront: str) -> Iterator[StorefrontUser]:
    """A signed-in buyer."""
    opened = StorefrontUser(storefront)
    opened.register()
    yield opened
    opened.http.close()


def steps(user: StorefrontUser) -> list[str]:
    """The progress of each shop's order."""
    return re.findall(r'aria-current="step">.*?</svg>(\w+)</li>', user.page)


def test_storefront_leads_from_the_goods_to_a_paid_order(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    assert f'value="{goods.sku_id}"' in user.open("/")
    user.place_order(goods)
    order_page = user.path
    assert "created" in user.page
    assert "¥16.00" in user.page
    _, pay_url = re.findall(r'href="([^"]*/payOrder[^"]*)"', user.page)

    # The payment participant answers with a form for the gateway, which leads to its cashier.
    form = user.open(html.unescape(pay_url))
    fields = dict(re.findall(r'name="([^"]*)" value="([^"]*)"', form))
    fields = {name: value.replace("&#34;", '"') for name, value in fields.items()}
    (gateway,) = re.findall(r'action="([^"]*)"', form)
    cashier = httpx.post(gateway, data=fields, trust_env=False)
    paid = httpx.post(
        urljoin(gateway, cashier.headers["location"]), data={"callback": "none"}, trust_env=False
    )

    assert paid.headers["location"].partition("?")[0].endswith("/paid")
    wait_for("the order is paid", lambda: "status paid" in user.open(order_page), TIMEOUT)
    goods.wait_for_stock((8, 0, 0))

    user.post(order_page, action="refund")
    assert "status closed" in user.page
    goods.wait_for_stock((10, 0, 0))
    payments = user.page.partition("<h2>Payments</h2>")[2].partition("</section>")[0]
    assert re.findall(r"[−]?¥[\d.]+", payments) == ["¥16.00", "−¥16.00"]
    assert "Refunded" in payments


@pytest.mark.soak
def test_storefront_sells_phone_credit_in_a_separate_order(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    seed.register_order_types(cluster.channels["order"])
    credit = inventory_pb2.Goods(
        sku_id=82_000, shop_id=11, goods_name="credit", price_cents=500, list_price_cents=500
    )
    credit.order_type = seed.PHONE_CREDIT.type
    request = inventory_pb2.AddStockRequest(goods=credit, warehouse_id=1)
    cluster.inventory.AddStock(request, timeout=TIMEOUT)
    user.register()
    assert 'value="82000"' in user.open("/")
    user.post("/cart", sku_id="82000", add="1")
    assert "need separate orders" in user.post("/cart", sku_id=str(goods.sku_id), add="1")
    assert "Deselect one of them." in user.open("/checkout")
    assert "Check out" in user.post("/cart", sku_id=str(goods.sku_id), selected="no")
    assert 'Phone number <input name="extra"' in user.open("/checkout")
    user.post("/checkout", token=user.hidden("token"), extra="")
    assert (user.status, user.problem()) == (
        422,
        "Enter the phone number.",
    )
    user.post("/checkout", token=user.hidden("token"), extra="call me")
    assert user.problem() == "“call me” is not a phone number. Enter 7 to 15 digits."
    user.post("/checkout", token=user.hidden("token"), extra="138 0000 0001")
    assert "Phone number: 138 0000 0001" in user.page
    assert "created" in user.page


@pytest.mark.soak
def test_storefront_offers_no_payment_when_one_has_arrived(
    cluster: ShopCluster, buyer: StorefrontUser, goods: Buyer
) -> None:
    buyer.place_order(goods)
    opening = payment_pb2.OpenPaymentRequest(order_id=int(buyer.path.rpartition("/")[2]))
    url = cluster.payment.OpenPayment(opening, timeout=TIMEOUT).url
    # The order stays unpaid while the coordinator is suspended.
    with cluster.coordinator.suspended():
        payments.pay(cluster, opening.order_id, url, payment_pb2.PAYMENT_STATUS_RECEIVED)
        page = buyer.open(buyer.path)
        wait_for("the list agrees", lambda: "In progress" in buyer.open("/orders"), TIMEOUT)

    assert "Your payment has arrived" in page
    unpaid = "Waiting for payment|Pay with|Cancel the order|To pay|You pay|is settled"
    assert re.findall(unpaid, page + buyer.page) == []
    goods.wait_for_stock((8, 0, 0))


@pytest.mark.soak
def test_storefront_uses_coins_and_balance(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.pay_in(cluster, coins=300)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout?coins=yes&balance=yes")
    assert "−¥3.00" in user.page
    assert "−¥5.00" in user.page

    user.post("/checkout", token=user.hidden("token"), **RECIPIENT)

    assert "status paid" in user.page


@pytest.mark.soak
def test_storefront_records_the_receipt_of_a_parcel(
    cluster: ShopCluster, storefront: str, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user_id = user.pay_in(cluster)
    request = goods.request(buyer_user_id=user_id, coupon_ids=[])
    request.lines.add(sku_id=Buyer(cluster, shop_id=12).sku_id, quantity=1)
    order = goods.submit(request)
    page = f"/orders/{order.order_id}"
    assert "Cancel and refund" in user.open(page)
    parcel = order_pb2.ShipOrderRequest(
        shop_order_id=order.shops[0].order_id, express_company="SF Express", parcel_number="SF1"
    )
    cluster.order.ShipOrder(parcel, timeout=TIMEOUT)
    assert "Parcel SF1" in user.open(page)
    assert "Cancel and refund" not in user.page
    receive = {"action": "receive", "shop_order_id": str(order.shops[0].order_id)}
    other = StorefrontUser(storefront)
    other.register()
    other.post(page, **receive)
    user.open(page)
    assert steps(user) == ["Shipped", "Paid"]

    user.post(page, **receive)

    assert user.path == page
    assert steps(user) == ["Received", "Paid"]
    events = re.findall(r"<li>\s+(\w+(?:: Shop \d+)?)\s+<small>", user.page)
    assert events == ["Received: Shop 11", "Shipped: Shop 11", "Placed"]
    assert f'href="http://console.test/transaction?xid={order.xid}"' in user.page


@pytest.mark.soak
def test_storefront_applies_the_chosen_coupons(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user_id = user.user_id(cluster)
    for coupon_id in (goods.user_id * 10, goods.user_id * 10 + 1):
        coupon = coupon_pb2.IssueCouponRequest(
            coupon_id=coupon_id, user_id=user_id, coupon_price_cents=200
        )
        cluster.coupon.IssueCoupon(coupon, timeout=TIMEOUT)
    user.open("/checkout")
    assert (user.path, "No item of the cart is selected" in user.page) == ("/cart", True)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")

    assert "¥6.00" in user.open(f"/checkout?coupon={coupon_id}")
    # Two coupons for all shops cannot be combined. The page keeps the choice.
    user.open(f"/checkout?coupon={coupon_id}&coupon={coupon_id - 1}")
    assert "Coupons cannot be combined" in user.problem()
    assert (user.page.count(" checked"), "Place order" in user.page) == (2, False)


@pytest.mark.soak
def test_storefront_keeps_the_recipient_when_the_choice_of_discounts_changes(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.pay_in(cluster, coins=300)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout")

    user.post("/checkout", update="yes", coins="yes", address="Harbour Road 12")

    assert "−¥3.00" in user.page
    assert 'value="Harbour Road 12"' in user.page


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "price"), [("coupon", "¥6.00"), ("coins", "¥5.00"), ("balance", "¥7.00")]
)
def test_storefront_shows_the_new_price_when_a_discount_was_not_priced(
    cluster: ShopCluster, buyer: StorefrontUser, goods: Buyer, name: str, price: str
) -> None:
    user_id = buyer.pay_in(cluster, money_cents=100, coins=300)
    coupon = coupon_pb2.IssueCouponRequest(
        coupon_id=goods.user_id * 10, user_id=user_id, coupon_price_cents=200
    )
    cluster.coupon.IssueCoupon(coupon, timeout=TIMEOUT)
    buyer.post("/cart", sku_id=str(goods.sku_id), add="1")
    buyer.open("/checkout")
    ticked = RECIPIENT | {name: str(coupon.coupon_id)}

    buyer.post("/checkout", token=buyer.hidden("token"), **ticked)

    assert "Check the new price" in buyer.problem()
    assert f"To pay</dt><dd>{price}" in buyer.page
    priced = {field: buyer.hidden(field) for field in ("token", "priced_discounts")}
    assert f"{price} to pay" in buyer.post("/checkout", **priced, **ticked)
    # The used token leads to its order, even with other discounts.
    order = buyer.path
    buyer.post("/checkout", **priced)
    assert buyer.path == order


@pytest.mark.soak
def test_storefront_does_not_use_the_default_address_when_the_new_one_is_empty(
    buyer: StorefrontUser, goods: Buyer
) -> None:
    buyer.post("/addresses", address_id="0", is_default="yes", **RECIPIENT)
    buyer.post("/cart", sku_id=str(goods.sku_id), add="1")
    buyer.open("/checkout")

    buyer.post("/checkout", token=buyer.hidden("token"), address_id="0", name="", address="")

    assert buyer.problem() == "Enter the new address, or choose a saved one."
    assert "There are no orders" in buyer.open("/orders")


@pytest.mark.soak
def test_storefront_cancels_an_unpaid_order(user: StorefrontUser, goods: Buyer) -> None:
    user.register()
    user.place_order(goods)
    assert "cancelled if it is not paid by" in user.page

    user.post(user.path, action="cancel", reason="The address is wrong")

    assert "status cancelled" in user.page
    assert "· Cancelled: The address is wrong" in user.page
    goods.wait_for_stock((10, 0, 0))


@pytest.mark.soak
def test_storefront_hides_deleted_orders(user: StorefrontUser, goods: Buyer) -> None:
    user.register()
    user.place_order(goods)
    page = user.path
    user.post(page, action="delete")
    assert "because the order is not paid yet" in user.problem()
    user.post(page, action="cancel")

    user.post(page, action="delete")

    assert page not in user.open("/orders")
    assert page in user.open("/orders?deleted=yes")
    user.post(page, action="restore")
    assert page in user.open("/orders")


@pytest.mark.soak
def test_storefront_shows_a_refused_order_and_keeps_the_cart(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="10")
    user.open("/checkout")
    goods.submit(goods.request(quantity=1))

    user.post("/checkout", token=user.hidden("token"), **RECIPIENT)

    assert user.path == "/cart"
    reason = "The order was refused: tea has only 9 pieces left."
    assert reason in user.page
    assert f'value="{goods.sku_id}"' in user.page
    (order,) = re.findall(r'"(/orders/\d+)"', user.open("/orders"))
    assert reason in user.open(order)


@pytest.mark.soak
def test_storefront_rejects_an_order_after_the_cart_has_changed_in_another_tab(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="2")
    user.open("/checkout")
    token = user.hidden("token")
    user.post("/cart", sku_id=str(goods.sku_id), add="-1")

    user.post("/checkout", token=token, **RECIPIENT)

    # The page shows the price of the new cart.
    assert user.problem() == "The cart has changed, so the order was not placed."
    assert "¥16.00" not in user.page
    user.post("/checkout", token=user.hidden("token"), **RECIPIENT)
    assert "status created" in user.page
    goods.wait_for_stock((9, 1, 0))


def test_storefront_leads_a_second_click_to_the_placed_order(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout")
    token = user.hidden("token")
    user.post("/checkout", token=token, **RECIPIENT)
    order = user.path

    # Even after the goods have left the cart, for example from an old page.
    wait_for("the cart is empty", lambda: "cart is empty" in user.open("/cart"), TIMEOUT)
    user.post("/checkout", token=token, **RECIPIENT)

    assert user.path == order
    goods.wait_for_stock((9, 1, 0))


@pytest.mark.soak
def test_storefront_shows_the_stock_before_the_order(user: StorefrontUser, goods: Buyer) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="10")
    assert "In stock" in user.open("/checkout")

    user.post("/cart", sku_id=str(goods.sku_id), add="1")

    assert "Only 10 left" in user.open("/checkout")


@pytest.mark.soak
def test_storefront_finds_an_order_by_each_of_its_numbers(
    cluster: ShopCluster, user: StorefrontUser, storefront: str, goods: Buyer
) -> None:
    user.register()
    user.place_order(goods)
    number = user.path.rpartition("/")[2]
    (order,) = re.findall(r"shop order (\d+)", user.page)
    seller, other = StorefrontUser(storefront), StorefrontUser(storefront)
    other.register()
    seller.post("/sign-in", name=register_seller(cluster), password=PASSWORD)
    assert f"Order {number} · shop order {order}" in seller.open("/office/prices")
    full_width = "".join(chr(ord(digit) + 0xFEE0) for digit in number)
    for each in (
        number,
        order,
        f"No. 0{number[:4]} {number[4:]}",
        f"订单{full_width}",
        f"order.pay-{order}-1",
    ):
        user.open(f"/orders?number={each}")
        assert user.path == f"/orders/{number}"
        seller.open(f"/office/orders?number={each}")
        assert re.findall(r"Order (\d+) · shop order (\d+)", seller.page) == [(number, order)]
        assert f"There is no order {each}" in other.open(f"/orders?number={each}")
    assert "There are no orders" in seller.open("/office/orders?number=17")
    assert f"· shop order {order}" in seller.open("/office/orders")


def test_storefront_hides_orders_of_other_users(
    storefront: str, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.place_order(goods)
    order_page = user.path
    other = StorefrontUser(storefront)
    other.register()

    assert "There is no order" in other.open(order_page)
    assert other.status == 404
    other.post(order_page, action="cancel")
    assert "status created" in user.open(order_page)


@pytest.mark.soak
def test_storefront_requires_a_sign_in_for_carts_and_orders(user: StorefrontUser) -> None:
    for path in ("/cart", "/checkout", "/orders", "/orders/1"):
        user.open(path)
        assert user.path == "/sign-in"
    user.post("/sign-in", name="unknown", password=PASSWORD)
    assert "The name or the password is wrong" in user.problem()
    assert 'value="unknown"' in user.page


@pytest.mark.parametrize("target", ["//other.example", "https://other.example", "/\\other.example"])
def test_storefront_sign_in_never_leads_to_another_site(user: StorefrontUser, target: str) -> None:
    user.register()
    answer = user.http.post(
        "/sign-in",
        data={"name": user.name, "password": PASSWORD, "next": target, "form_token": user.token()},
        follow_redirects=False,
    )

    assert answer.headers["location"] == "/"


@pytest.mark.soak
def test_storefront_counts_each_of_several_concurrent_clicks(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()

    fields = {"sku_id": str(goods.sku_id), "add": "1", "form_token": user.token()}

    def add(_: int) -> None:
        user.http.post("/cart", data=fields)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add, range(16)))

    assert '<b class="count">16</b>' in user.open("/cart")


@pytest.mark.soak
def test_storefront_rejects_numbers_out_of_range(user: StorefrontUser, goods: Buyer) -> None:
    user.register()

    user.post("/cart", sku_id=str(goods.sku_id), add="9" * 15)
    assert "is too much. Enter at most" in user.page
    for order_id in ("9" * 16, "9" * 30, "x"):
        assert f"There is no order {order_id} in" in user.open(f"/orders/{order_id}")
        assert user.status == 404


@pytest.mark.soak
def test_storefront_shows_a_cart_with_unknown_goods(
    cluster: ShopCluster, user: StorefrontUser
) -> None:
    user.register()
    assert "These goods are not on sale." in user.post("/", sku_id="999999")
    # A cart can be older than the database of the inventory.
    with Redis.from_url(server_url(cluster.environment()[REDIS_VARIABLE])) as redis:
        entry = entry_of(CartItem(sku_id=999_999, quantity=1, selected=True))
        redis.hset(cart_key(user.user_id(cluster)), "999999", str(entry))
    assert "Unknown item 999999" in user.open("/cart")

    user.open("/checkout")
    assert user.path == "/cart"
    assert "There are no goods with sku 999999." in user.page

    user.post("/cart", sku_id="999999", add="-1")

    assert "The cart is empty" in user.page


@pytest.mark.soak
def test_storefront_shows_goods_and_orders_without_the_checkout_service(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.place_order(goods)
    order_page, checkout = user.path, cluster.participants["checkout"]
    checkout.stop()
    try:
        assert "status created" in user.open(order_page)
        assert f'value="{goods.sku_id}"' in user.open("/")
    finally:
        checkout.start(cluster.environment())

    def is_connected() -> bool:
        user.open("/cart")
        return user.status == 200

    wait_for("the storefront has connected again", is_connected, TIMEOUT)


def test_storefront_repeats_an_order_whose_outcome_is_unknown(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout")
    order, token = cluster.participants["order"], user.hidden("token")
    order.stop()
    try:
        user.post("/checkout", token=token, **RECIPIENT)
    finally:
        order.start(cluster.environment())
    assert (user.status, user.hidden("token")) == (503, token)

    def is_placed() -> bool:
        return "status created" in user.post("/checkout", token=token, **RECIPIENT)

    wait_for("the order is placed", is_placed, TIMEOUT)
    goods.wait_for_stock((9, 1, 0))


@pytest.mark.soak
def test_storefront_adds_the_chosen_goods_to_the_cart_after_the_sign_in(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.open("/")
    user.post("/", sku_id=str(goods.sku_id))
    assert user.path == "/sign-in"

    user.post("/sign-in", name=f"guest {goods.number}", password=PASSWORD, register="yes")

    assert f'value="{goods.sku_id}"' in user.open("/cart")


def test_storefront_office_ships_paid_orders(
    cluster: ShopCluster, storefront: str, seller: StorefrontUser, goods: Buyer
) -> None:
    recipient = order_pb2.Recipient(
        name="Ada Chen", mobile="138 0000 0001", address="Harbour Road 12"
    )
    order = goods.submit(goods.request(recipient=recipient, buyer_comment="Ring twice"))
    number = str(order.shops[0].order_id)
    assert f"· shop order {number}" in seller.open("/office/ship")
    assert "Ada Chen, 138 0000 0001<small>Harbour Road 12" in seller.page
    assert "Note: Ring twice" in seller.page
    seller.post("/office/ship", shop_order_id=number, express_company="SF", parcel_number="")
    assert seller.problem() == "Enter the parcel number."
    assert 'name="express_company" list="companies" value="SF"' in seller.page

    seller.post("/office/ship", shop_order_id=number, express_company="SF", parcel_number="SF2")

    assert f"Shop order {number} is shipped, parcel SF2." in seller.page
    assert f"· shop order {number}" not in seller.page
    # Another tab still has the form.
    seller.post("/office/ship", shop_order_id=number, express_company="SF", parcel_number="SF3")
    assert " is shipped." in seller.problem()
    request = order_pb2.GetOrderRequest(order_id=order.order_id)
    (shop,) = cluster.order.GetOrder(request, timeout=TIMEOUT).order.shops
    assert shop.status == order_pb2.ORDER_STATUS_SHIPPED


@pytest.mark.soak
def test_storefront_ships_an_order_while_member_notification_and_warehouse_do_not_answer(
    cluster: ShopCluster, buyer: StorefrontUser, seller: StorefrontUser, goods: Buyer
) -> None:
    order = goods.submit(goods.request(buyer_user_id=buyer.pay_in(cluster), coupon_ids=[]))
    number = str(order.shops[0].order_id)

    # The three services share this process.
    with cluster.participants["warehouse"].suspended():
        seller.post("/office/ship", shop_order_id=number, express_company="SF", parcel_number="SF2")
        page = buyer.open(f"/orders/{order.order_id}")

    assert f"Shop order {number} is shipped" in seller.page
    assert (buyer.status, "Parcel SF2" in page, "It has arrived" in page) == (200, True, True)
    assert "Your points cannot be shown" in page
    assert "Your text messages cannot be shown" in page
    assert "The warehouse cannot list your parcels" in page


def shop_order_of(cluster: ShopCluster, user: StorefrontUser) -> str:
    """Return the number of the only shop's order on the user's page."""
    request = order_pb2.GetOrderRequest(order_id=int(user.path.rpartition("/")[2]))
    (shop,) = cluster.order.GetOrder(request, timeout=TIMEOUT).order.shops
    return str(shop.order_id)


@pytest.mark.soak
def test_storefront_shows_invoice_and_notes_to_the_seller(
    cluster: ShopCluster, buyer: StorefrontUser, seller: StorefrontUser, goods: Buyer
) -> None:
    buyer.post("/cart", sku_id=str(goods.sku_id), add="1")
    buyer.open("/checkout")
    buyer.post("/checkout", token=buyer.hidden("token"), invoice_title="Ada Ltd", **RECIPIENT)
    order_page = buyer.path
    assert "Invoice to Ada Ltd" in buyer.page
    number = shop_order_of(cluster, buyer)
    assert "Invoice to Ada Ltd" in seller.open("/office/orders")

    seller.post("/office/orders", shop_order_id=number, tags="gift, fragile", external_id="ERP-9")

    assert "<small>gift, fragile</small><small>ERP-9</small>" in seller.page
    assert "ERP-9" not in buyer.open(order_page)


@pytest.mark.soak
def test_storefront_shows_the_order_as_placed_to_buyer_and_seller(
    cluster: ShopCluster, buyer: StorefrontUser, seller: StorefrontUser, goods: Buyer
) -> None:
    buyer.place_order(goods)
    order_page = buyer.path
    number = shop_order_of(cluster, buyer)
    seller.open("/office/prices")
    fields = {"shop_order_id": number, "discount": "1.00", "shipping": "0.00"}
    seller.post("/office/prices", **fields)

    prices = re.findall(r"To pay</dt><dd>([^<]*)", buyer.open(f"{order_page}/snapshots"))
    assert prices == ["¥16.00", "¥15.00"]
    order_id = order_page.rpartition("/")[2]
    assert "New price" in seller.open(f"/office/returns/{order_id}")
    seller.open(f"{order_page}/snapshots")
    assert seller.status == 404


@pytest.mark.soak
@pytest.mark.usefixtures("no_periodic_query")
@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/orders", "Waiting for payment"),
        ("/orders/{}", "If you have paid"),
    ],
)
def test_page_of_an_unpaid_order_finds_its_lost_callback(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer, path: str, text: str
) -> None:
    user.register()
    order = goods.request(buyer_user_id=user.user_id(cluster), coupon_ids=[], money_paid_cents=0)
    order_id = goods.submit(order).order_id
    opening = payment_pb2.OpenPaymentRequest(order_id=order_id)
    browser.pay(cluster.payment.OpenPayment(opening, timeout=TIMEOUT).url, "lost")

    assert text in user.open(path.format(order_id))

    def status() -> int:
        # The page ignores a failed request, so it is reloaded as its script does.
        user.open(path.format(order_id))
        query = order_pb2.GetOrderRequest(order_id=order_id)
        return cluster.order.GetOrder(query, timeout=TIMEOUT).order.status

    wait_for("the order is paid", lambda: status() == order_pb2.ORDER_STATUS_PAID, TIMEOUT)


@pytest.mark.soak
@pytest.mark.usefixtures("no_periodic_query")
def test_storefront_compares_payments_with_the_bill(
    cluster: ShopCluster, platform: StorefrontUser
) -> None:
    payer = Payer(cluster)
    payer.pay("lost")
    platform.post("/platform/payments")
    assert "Recorded now" in platform.page

    platform.post("/platform/payments")

    assert "All movements are the same" in platform.page
    assert payer.payments()[0].out_trade_no in platform.page


def place_shipped_order(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> order_pb2.Order:
    """Order three pieces that the balance pays, and ship them."""
    user_id = user.pay_in(cluster)
    order = goods.submit(goods.request(quantity=3, buyer_user_id=user_id, coupon_ids=[]))
    parcel = order_pb2.ShipOrderRequest(
        shop_order_id=order.shops[0].order_id, express_company="SF Express", parcel_number="SF1"
    )
    cluster.order.ShipOrder(parcel, timeout=TIMEOUT)
    return order


@pytest.mark.soak
def test_answer_from_an_outdated_page_does_not_change_a_return(
    cluster: ShopCluster, storefront: str, seller: StorefrontUser, goods: Buyer
) -> None:
    buyer = StorefrontUser(storefront)
    buyer.register()
    (shop,) = place_shipped_order(cluster, buyer, goods).shops
    application = return_pb2.ApplyForReturnRequest(
        shop_order_id=shop.order_id, reason=return_pb2.RETURN_REASON_DAMAGED
    )
    return_id = cluster.returns.ApplyForReturn(
        application, timeout=TIMEOUT
    ).return_request.return_id
    page = seller.open("/office/returns")
    (state,) = re.findall(
        f'value="{return_id}"><input type="hidden" name="state" value="(.)"', page
    )
    parcel = order_pb2.Parcel(express_company="SF Express", parcel_number="SF2")
    for step in (return_pb2.RETURN_STEP_AGREE, return_pb2.RETURN_STEP_SEND_BACK):
        answer = return_pb2.ChangeReturnRequest(return_id=return_id, step=step, parcel=parcel)
        cluster.returns.ChangeReturn(answer, timeout=TIMEOUT)

    seller.post("/office/returns", return_id=str(return_id), state=state, answer="agree")

    assert seller.problem().startswith(f"Return {return_id} has changed")
    seller.post("/office/returns", return_id=str(return_id), answer="receive")
    assert "The platform reviews the return-stock document next" in seller.page


def test_storefront_refunds_single_pieces(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.pay_in(cluster)
    user.post("/cart", sku_id=str(goods.sku_id), add="3")
    user.open("/checkout?balance=yes")
    user.post("/checkout", token=user.hidden("token"), **RECIPIENT)
    names = ("shop_order_id", "item", "version")
    fields = {name: user.hidden(name) for name in names} | {"action": "refund_pieces"}

    user.post(user.path, **fields, pieces="3000000000")
    assert (user.status, "chosen 3000000000 pieces" in user.problem()) == (422, True)
    user.post(user.path, **fields, pieces="4")
    assert user.problem() == "You have chosen 4 pieces, but the order has only 3 left."
    assert 'name="pieces" min="0" max="3" value="4"' in user.page
    user.post(user.path, **fields, pieces="0")
    assert user.problem() == "Choose at least one piece."
    for _ in range(2):
        user.post(user.path, **fields, pieces="2")

    assert "2 refunded: ¥16.00" in user.page
    goods.wait_for_stock((9, 0, 0))


@pytest.mark.soak
def test_storefront_leads_buyer_seller_and_platform_through_a_return(
    cluster: ShopCluster,
    user: StorefrontUser,
    storefront: str,
    goods: Buyer,
    platform: StorefrontUser,
) -> None:
    user.register()
    order = place_shipped_order(cluster, user, goods)
    page = f"/orders/{order.order_id}"
    user.open(page)
    fields = {name: user.hidden(name) for name in ("shop_order_id", "item")}
    user.post(page, **fields, action="return", pieces="1", reason="damaged", note="a crack")
    assert "Return requested" in user.page
    return_id = user.hidden("return_id")
    for path in ("/orders", page):
        assert "The seller answers your return." in user.open(path)

    seller = StorefrontUser(storefront)
    seller.post("/sign-in", name=register_seller(cluster), password=PASSWORD)
    assert "a crack" in seller.open("/office/returns")
    seller.post("/office/returns", return_id=return_id, answer="reject", remark="no way")
    assert "no way" in user.open(page).partition("<aside>")[0]
    user.post(page, action="answer_return", return_id=return_id, step="appeal")
    platform.post("/platform/returns", return_id=return_id, answer="agree")
    answer = {"action": "answer_return", "return_id": return_id, "step": "send_back"}
    user.post(page, **answer, express_company="", parcel_number="SF2")
    assert user.problem() == "Enter the carrier."
    user.post(page, **answer, express_company="SF", parcel_number="")
    assert "Enter the parcel number" in user.problem()
    assert 'name="express_company" value="SF"' in user.page
    user.post(page, **answer, express_company="SF", parcel_number="SF2")
    assert "parcel SF2" in seller.open("/office/returns")
    seller.post("/office/returns", return_id=return_id, answer="receive")
    seller.post("/office/returns", return_id=return_id, answer="agree")
    assert (seller.status, "the return is in review" in seller.problem()) == (422, True)
    assert "fit for sale, not booked yet" in platform.open("/platform/returns")
    platform.post("/platform/returns", return_id=return_id, answer="agree")

    def is_refunded() -> bool:
        return all(text in user.open(page) for text in ("1 refunded: ¥8.00", "order.refund-return"))

    wait_for("the return is refunded", is_refunded, TIMEOUT)
    goods.wait_for_stock((8, 0, 0))
    current, _, history = user.open(page).partition("<h2>History</h2>")
    assert ("no way" in current, "fit for sale, in stock again" in current) == (False, True)
    assert re.findall(r"<li>\s*([^<\n]+)\s*<small>", history)[::-1] == [
        "Placed",
        "Shipped",
        "Return requested",
        "Return rejected: “no way”",
        "Return appealed",
        "Return agreed",
        "Return sent back",
        "Returned goods received",
        "Refund approved",
        "Refunded",
    ]


@pytest.mark.soak
def test_storefront_shows_each_total_as_the_sum_of_its_lines(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    shop = inventory_pb2.Shop(shop_id=goods.sku_id, shop_name="Far", ship_expense_cents=650)
    cluster.inventory.SaveShop(inventory_pb2.SaveShopRequest(shop=shop), timeout=TIMEOUT)
    user_id = user.pay_in(cluster, coins=419)
    request = goods.request(
        buyer_user_id=user_id, coupon_ids=[], coins_paid=419, money_paid_cents=1
    )
    request.lines.add(sku_id=Buyer(cluster, shop_id=shop.shop_id).sku_id, quantity=1)
    order_id = goods.submit(request).order_id
    opening = payment_pb2.OpenPaymentRequest(order_id=order_id)
    browser.pay(cluster.payment.OpenPayment(opening, timeout=TIMEOUT).url)
    page = f"/orders/{order_id}"
    wait_for("the order is paid", lambda: "Cancel and refund" in user.open(page), TIMEOUT)
    user.post(page, action="refund")
    wait_for("the order is refunded", lambda: "Total refunded" in user.open(page), TIMEOUT)

    assert re.findall("<dt>(.*)</dt><dd>(.*)</dd>", user.page) == [
        ("Goods", "¥24.00"),
        ("Shipping, Far", "¥6.50"),
        ("Order total", "¥30.50"),
        ("419 coins", "−¥4.19"),
        ("Balance", "−¥0.01"),
        ("Rest paid", "¥26.30"),
        ("Refunded goods", "¥24.00"),
        ("Refunded shipping", "¥6.50"),
        ("Total refunded", "¥30.50"),
        ("as 419 coins", "¥4.19"),
        ("to the balance", "¥0.01"),
        ("through the gateway", "¥26.30"),
    ]


@pytest.mark.soak
def test_storefront_changes_only_returns_of_the_user(
    cluster: ShopCluster, user: StorefrontUser, storefront: str, goods: Buyer
) -> None:
    user.register()
    order = place_shipped_order(cluster, user, goods)
    page = f"/orders/{order.order_id}"
    user.open(page)
    fields = {name: user.hidden(name) for name in ("shop_order_id", "item")}
    user.post(page, **fields, action="return", pieces="1", reason="damaged")
    return_id = user.hidden("return_id")
    other = StorefrontUser(storefront)
    other.register()
    own = place_shipped_order(cluster, other, Buyer(cluster))

    other.post(
        f"/orders/{own.order_id}", action="answer_return", return_id=return_id, step="withdraw"
    )
    assert other.problem() == "The form is not valid. Load the page again."
    assert "Return requested" in user.open(page)
    user.post(page, action="answer_return", return_id=return_id, step="withdraw")

    assert "Return ended" in user.page


@pytest.mark.soak
def test_storefront_office_changes_the_price_of_an_unpaid_order(
    seller: StorefrontUser, goods: Buyer
) -> None:
    order = goods.submit(goods.request(coupon_ids=[], money_paid_cents=0))
    number = str(order.shops[0].order_id)
    seller.open("/office/prices")
    fields = {"shop_order_id": number, "version": str(order.version)}
    seller.post("/office/prices", **fields, discount="1,50", shipping="6")
    assert seller.problem() == "Discount must be an amount such as 12 or 12.50, got '1,50'."
    assert 'name="shipping" value="6"' in seller.page

    seller.post("/office/prices", **fields, discount="1.50", shipping="6")

    assert f"Shop order {number} has a new price." in seller.page
    request = order_pb2.GetOrderRequest(order_id=order.order_id)
    assert goods.cluster.order.GetOrder(request, timeout=TIMEOUT).order.pay_amount_cents == 2050


@pytest.mark.soak
def test_storefront_rejects_large_numbers_in_all_numeric_fields(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    order = place_shipped_order(cluster, seller, goods)
    page, item = f"/orders/{order.order_id}", str(order.shops[0].items[0].order_id)
    stock = {"sku_id": str(goods.sku_id), "warehouse_id": "1", "pieces": "1", "price": "8"}
    prices = {"shop_order_id": "1", "discount": "1", "shipping": "1", "version": "1"}
    forms = [
        (page, {"action": "rate", "rated": item}, ["stars"]),
        (page, {"action": "refund_pieces", "item": item, "pieces": "1"}, ["pieces", "version"]),
        ("/office/stock", stock, list(stock)),
        ("/office/prices", prices, list(prices)),
    ]
    for path, fields, names in forms:
        for name, digits in itertools.product(names, (16, 30)):
            seller.post(path, **fields | {name: "9" * digits})
            assert seller.status == 422, (path, name, digits)


@pytest.mark.soak
def test_storefront_preselects_a_piece_when_one_item_is_left(
    cluster: ShopCluster, buyer: StorefrontUser, goods: Buyer
) -> None:
    request = goods.request(quantity=1, buyer_user_id=buyer.pay_in(cluster), coupon_ids=[])
    request.lines.add(sku_id=Buyer(cluster).sku_id, quantity=1)
    order = goods.submit(request)
    item = str(order.shops[0].items[0].order_id)
    buyer.open(f"/orders/{order.order_id}")

    buyer.post(
        buyer.path, action="refund_pieces", item=item, pieces="1", version=buyer.hidden("version")
    )

    assert re.findall(r'name="pieces".*value="(\d)"', buyer.page) == ["1"]


@pytest.mark.soak
def test_storefront_opens_the_office_with_the_open_work_after_the_sign_in(
    cluster: ShopCluster, user: StorefrontUser, buyer: StorefrontUser, platform: StorefrontUser
) -> None:
    goods = Buyer(cluster, shop_id=77)
    goods.submit(goods.request())
    buyer.open(f"/orders/{place_shipped_order(cluster, buyer, goods).order_id}")
    fields = {name: buyer.hidden(name) for name in ("shop_order_id", "item")}
    buyer.post(buyer.path, **fields, action="return", pieces="1", reason="damaged")

    user.post("/sign-in", name=register_seller(cluster, 77), password=PASSWORD)

    assert (user.path, platform.path) == ("/office/ship", "/platform/returns")
    counts = re.findall(r'>([\w ]+) <b class="count">(\d+)', user.open("/office/stock"))
    assert counts == [("To ship", "1"), ("Returns", "1")]
