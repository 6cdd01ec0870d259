"""Vouchers, downloads and bookings on the web pages."""

import re

import pytest
from trypact_shop import seed
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.v1 import inventory_pb2

from tests.shop.storefront_user import StorefrontUser
from tests.support.shop.buyer import TIMEOUT

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.parametrize("cluster", ["sqlite"], indirect=True),
]


@pytest.fixture
def buyer(cluster: ShopCluster, storefront: str) -> StorefrontUser:
    """A signed-in buyer with 50.00. Shop 11 sells a voucher, a download and a booking."""
    seed.register_order_types(cluster.channels["order"])
    for business in (seed.VOUCHER, seed.DOWNLOAD, seed.BOOKING):
        goods = inventory_pb2.Goods(
            sku_id=83_000 + business.type,
            shop_id=11,
            goods_name=business.name,
            price_cents=500,
            list_price_cents=500,
            order_type=business.type,
        )
        request = inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1)
        cluster.inventory.AddStock(request, timeout=TIMEOUT)
    user = StorefrontUser(storefront)
    user.register()
    user.pay_in(cluster)
    return user


def order(buyer: StorefrontUser, order_type: int, extra: str = "") -> str:
    """Order a piece that the balance pays; return the path of the order's page."""
    buyer.post("/cart", sku_id=str(83_000 + order_type), add="1")
    buyer.open("/checkout?balance=yes")
    buyer.post("/checkout", token=buyer.hidden("token"), extra=extra)
    return buyer.path


def code_on(page: str) -> str:
    (code,) = re.findall(r"Your code</span> <b>([^<]*)</b>", page)
    return str(code)


def test_seller_redeems_a_voucher_once(buyer: StorefrontUser, seller: StorefrontUser) -> None:
    page = order(buyer, seed.VOUCHER.type)
    assert "Ready to redeem" in buyer.page
    code = code_on(buyer.page)

    seller.post("/office/codes", code=f" {code.lower()} ")

    assert "The code is redeemed: Voucher × 1." in seller.page
    seller.post("/office/codes", code=code)
    assert seller.problem().startswith("The code was redeemed on ")
    assert "Redeemed" in buyer.open(page)
    assert "Cancel and refund" not in buyer.page


def test_buyer_cancels_a_voucher_before_its_redemption(
    buyer: StorefrontUser, seller: StorefrontUser
) -> None:
    order(buyer, seed.VOUCHER.type)
    code = code_on(buyer.page)

    buyer.post(buyer.path, action="refund")

    assert "status closed" in buyer.page
    seller.post("/office/codes", code=code)
    assert " is refunded." in seller.problem()


def test_download_shows_its_code_at_once(buyer: StorefrontUser) -> None:
    order(buyer, seed.DOWNLOAD.type)

    assert "status received" in buyer.page
    assert code_on(buyer.page)
    assert "Cancel and refund" not in buyer.page


def test_seller_accepts_a_booking_and_checks_its_buyer_in(
    buyer: StorefrontUser, seller: StorefrontUser
) -> None:
    page = order(buyer, seed.BOOKING.type, extra="Monday, 10:00")
    assert "Your code" not in buyer.page
    assert "Day and time: Monday, 10:00" in seller.open("/office/ship")
    number = str(int(page.rpartition("/")[2]) + 1_000)
    seller.post("/office/ship", shop_order_id=number)
    assert f"Shop order {number} is accepted." in seller.page
    assert "Accepted" in buyer.open(page)

    seller.post("/office/codes", code=code_on(buyer.page))

    assert "Checked in" in buyer.open(page)
