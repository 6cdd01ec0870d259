"""The storefront's answers to forms whose order or goods have changed, and its confirmations."""

import re

import pytest
from trypact_shop.contracts.errors import OUTDATED
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.v1 import balance_pb2, inventory_pb2, order_pb2, warehouse_pb2

from tests.shop.delivery import deliver
from tests.shop.storefront_user import StorefrontUser
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer

pytestmark = pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)


def open_paid_order(cluster: ShopCluster, user: StorefrontUser, goods: Buyer) -> order_pb2.Order:
    """Order two pieces, which the balance pays, and open the order's page."""
    order = goods.submit(goods.request(buyer_user_id=user.pay_in(cluster), coupon_ids=[]))
    user.open(f"/orders/{order.order_id}")
    return order


def test_old_form_refunds_nothing_when_a_parcel_has_left_since(
    cluster: ShopCluster, seller: StorefrontUser
) -> None:
    goods = Buyer(cluster, pieces=1)
    query = inventory_pb2.GetGoodsRequest(sku_ids=[goods.sku_id])
    (tea,) = cluster.inventory.GetGoods(query, timeout=TIMEOUT).goods
    more = inventory_pb2.AddStockRequest(goods=tea, warehouse_id=2, quantity=1)
    cluster.inventory.AddStock(more, timeout=TIMEOUT)
    order = open_paid_order(cluster, seller, goods)
    goods.wait_for_local_stock((0, 2, 0))
    listing = warehouse_pb2.ListShipmentsRequest(order_ids=[order.order_id])
    first = cluster.warehouse.ListShipments(listing, timeout=TIMEOUT).shipments[0]
    parcel = order_pb2.ShipOrderRequest(
        shop_order_id=order.shops[0].order_id,
        express_company="SF",
        parcel_number="SF1",
        contents={"shipment_id": first.shipment_id, "warehouse_id": first.warehouse_id},
    )
    parcel.contents.lines.add(sku_id=goods.sku_id, quantity=1)
    assert not cluster.order.ShipOrder(parcel, timeout=TIMEOUT).HasField("refusal")
    assert "Cancel and refund" in seller.page
    version = seller.hidden("version")

    seller.post(seller.path, action="refund", version=version)

    assert seller.problem() == f"{OUTDATED}."
    assert "Total refunded" not in seller.page
    seller.post(seller.path, action="refund", version=seller.hidden("version"))
    assert seller.notice() == "¥8.00 has been refunded."


@pytest.mark.soak
def test_old_forms_claim_no_second_refund_when_half_of_the_pieces_were_refunded_since(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    open_paid_order(cluster, seller, goods)
    old = {name: seller.hidden(name) for name in ("item", "version")}
    seller.post(seller.path, action="refund_pieces", pieces="1", **old)
    assert seller.notice() == "¥8.00 has been refunded."

    seller.post(seller.path, action="refund_pieces", pieces="1", **old)
    assert seller.notice() == "You have requested this refund before, so it is not repeated."
    seller.post(seller.path, action="refund", version=old["version"])
    assert seller.problem() == f"{OUTDATED}."


@pytest.mark.soak
def test_old_form_ships_nothing_when_a_piece_was_refunded_since(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    order = open_paid_order(cluster, seller, goods)
    number = str(order.shops[0].order_id)
    refund = {name: seller.hidden(name) for name in ("item", "version")}
    page = seller.path

    def shown_form() -> dict[str, str]:
        job = seller.open("/office/ship").partition(f'name="shop_order_id" value="{number}"')[2]
        pieces = re.findall(r'name="pieces" value="(\d+)"', job)[0]
        return {"shop_order_id": number, "pieces": pieces, "express_company": "SF"}

    old = shown_form()
    seller.post(page, action="refund_pieces", pieces="1", **refund)

    seller.post("/office/ship", parcel_number="SF1", **old)

    assert seller.problem().startswith("The order has changed since you opened its page")
    seller.post("/office/ship", parcel_number="SF1", **shown_form())
    assert seller.notice() == f"Shop order {number} is shipped, parcel SF1."


@pytest.mark.soak
def test_old_forms_are_rejected_in_the_words_of_a_buyer(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    order = open_paid_order(cluster, seller, goods)
    shop_order = {"shop_order_id": str(order.shops[0].order_id)}
    pieces = {"item": seller.hidden("item"), "pieces": "1", "reason": "damaged"}
    problems = {}

    for action in ("cancel", "receive", "return", "delete"):
        seller.post(seller.path, action=action, **shop_order, **pieces)
        problems[action] = re.sub(r"\d+", "N", seller.problem())

    assert problems == {
        "cancel": "This step is not possible, because order N is paid.",
        "receive": "This step is not possible, because order N is paid.",
        "return": "This step is not possible, because the order is paid.",
        "delete": "This step is not possible, because the order is paid.",
    }


@pytest.mark.soak
def test_old_form_of_a_return_names_the_pieces_that_are_left(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    order = open_paid_order(cluster, seller, goods)
    old = {name: seller.hidden(name) for name in ("item", "version", "shop_order_id")}
    seller.post(seller.path, action="refund_pieces", pieces="1", **old)
    deliver(cluster, order)

    seller.post(seller.path, action="return", pieces="2", reason="damaged", **old)

    assert seller.problem() == "You have chosen 2 pieces, but the order has only 1 left."


@pytest.mark.soak
@pytest.mark.parametrize("other", ["shipped", "refunded"])
def test_one_button_refunds_the_rest_when_the_order_of_one_shop_has_ended(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer, other: str
) -> None:
    request = goods.request(buyer_user_id=seller.pay_in(cluster), coupon_ids=[])
    for _ in range(2):
        request.lines.add(sku_id=Buyer(cluster, shop_id=12).sku_id, quantity=2)
    order = goods.submit(request)
    first, path = order.shops[0], f"/orders/{order.order_id}"
    if other == "shipped":
        parcel = {"express_company": "SF", "parcel_number": "SF1"}
        seller.post("/office/ship", shop_order_id=str(first.order_id), **parcel)
    else:
        pieces = {"item": str(first.items[0].order_id), "pieces": "2"}
        seller.post(path, action="refund_pieces", version=str(order.version), **pieces)
    label = "Refund the goods that have not left" if other == "shipped" else "Refund the rest"
    seller.open(path)

    seller.click(label)

    assert seller.notice() == "¥32.00 has been refunded."
    assert label not in seller.page


@pytest.mark.soak
def test_old_retry_claims_no_new_order_when_the_order_was_cancelled_since(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout")
    form = {"token": user.hidden("token"), **RECIPIENT}
    user.post("/checkout", **form)
    order_path = user.path
    user.post(order_path, action="cancel")

    for path, fields in ((order_path, {"action": "retry"}), ("/checkout/retry", form)):
        user.post(path, **fields)

        assert user.notice() == "You have placed this order before, so it is not placed again."
        assert user.path == order_path


@pytest.mark.soak
def test_checkout_names_no_user_id_when_the_balance_was_spent_since(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user_id = user.user_id(cluster)
    deposit = balance_pb2.DepositRequest(user_id=user_id, money_cents=800)
    cluster.balance.Deposit(deposit, timeout=TIMEOUT)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    user.open("/checkout?balance=yes")
    priced = {name: user.hidden(name) for name in ("token", "priced_discounts")}
    goods.submit(goods.request(quantity=1, buyer_user_id=user_id, coupon_ids=[]))

    user.post("/checkout", balance="yes", **priced, **RECIPIENT)

    assert (
        user.problem() == "The order was refused: your balance or your coins are no longer enough."
    )


@pytest.mark.soak
def test_sold_out_goods_cannot_be_added_or_ordered(
    cluster: ShopCluster, user: StorefrontUser
) -> None:
    goods = Buyer(cluster, pieces=1)
    user.register()
    user.post("/", sku_id=str(goods.sku_id))
    assert user.notice() == "Tea is in your cart."
    goods.submit(goods.request(quantity=1))

    user.post("/", sku_id=str(goods.sku_id))

    assert user.problem() == "Tea is sold out."
    for path, button in {"/cart": "Check out", "/checkout": "Place order"}.items():
        assert ("tea: sold out" in user.open(path), button in user.page) == (True, False)


@pytest.mark.soak
def test_history_lists_each_change_of_the_price_or_the_shipping_fee(
    cluster: ShopCluster, seller: StorefrontUser, goods: Buyer
) -> None:
    seller.place_order(goods)
    page = seller.path
    (number,) = re.findall(r"shop order (\d+)", seller.page)

    for shipping in ("0", "6"):
        seller.post("/office/prices", shop_order_id=number, discount="1", shipping=shipping)

    history = seller.open(page).partition("<h2>History</h2>")[2]
    assert re.findall(r"<li>\s*([^<\n]+?)\s*<small>", history) == [*["Price changed"] * 2, "Placed"]


@pytest.mark.soak
def test_each_change_of_an_order_is_offered_alone_and_confirmed(
    user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.place_order(goods)
    notices = [user.notice()]

    for action in ("cancel", "delete", "restore"):
        assert re.findall('name="action" value="([a-z]+)"', user.page) == [action]
        user.post(user.path, action=action)
        notices.append(user.notice().partition(".")[0] + ".")

    assert notices == [
        "Your order is placed.",
        "The order is cancelled.",
        "The order is deleted from your list.",
        "The order is in your list again.",
    ]
