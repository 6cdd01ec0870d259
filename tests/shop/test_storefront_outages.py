"""The pages of a buyer while a service is down: no error shows how the shop is deployed."""

import html
import re

import pytest
from trypact_shop.contracts.errors import TRY_AGAIN
from trypact_shop.demo.cluster import ShopCluster, wait_for

from tests.shop.storefront_user import PASSWORD, StorefrontUser
from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer

pytestmark = [
    pytest.mark.soak,
    pytest.mark.processes,
    pytest.mark.parametrize("cluster", ["sqlite"], indirect=True),
]

# An address, the name of a variable, or a status of gRPC.
_INTERNALS = re.compile(r"\d+\.\d+\.\d+\.\d+\S*|localhost|TRYPACT_\w+|UNAVAILABLE")
# For each service that the storefront calls, the requests that cannot succeed without it.
NEEDED_BY = {
    "order": {"goods", "orders", "order", "snapshot", "checkout", "payment page", "cancel"},
    "balance": set(),
    "checkout": {"cart", "checkout", "add"},
    "coupon": {"checkout"},
    "inventory": {"shop", "goods", "cart", "checkout"},
    "member": {"addresses", "checkout", "sign in"},
    "payment": {"order"},
}


def visit_pages(user: StorefrontUser, paths: dict[str, str]) -> dict[str, str]:
    """Open each page; return the visible texts by the pages' names."""
    return {name: visible_text(user.open(path)) for name, path in paths.items()}


def visible_text(page: str) -> str:
    return html.unescape(re.sub(r"<[^>]*>", " ", page))


def test_checkout_places_an_order_when_the_balance_service_hangs(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer
) -> None:
    user.register()
    user.post("/cart", sku_id=str(goods.sku_id), add="1")

    with cluster.participants["balance"].suspended():
        assert "it cannot be read now" in user.open("/checkout")
        user.post("/checkout", token=user.hidden("token"), **RECIPIENT)

    assert "Pay with Alipay" in user.page


# Each case restarts a process.
@pytest.mark.parametrize("service", NEEDED_BY)
def test_storefront_error_names_no_address_or_variable_when_a_service_is_down(
    cluster: ShopCluster, user: StorefrontUser, goods: Buyer, service: str
) -> None:
    user.register()
    user.place_order(goods, pieces=1)
    paths = {
        "shop": "/",
        "goods": f"/goods/{goods.sku_id}",
        "cart": "/cart",
        "checkout": "/checkout",
        "addresses": "/addresses",
        "orders": "/orders",
        "order": user.path,
        "snapshot": f"{user.path}/snapshots",
    }
    if service != "payment":
        (link,) = re.findall(r'href="([^"]*)">Pay with Alipay', user.page)
        paths["payment page"] = html.unescape(link)
    wait_for("the cart is empty", lambda: "count" not in user.open("/addresses"), TIMEOUT)
    user.post("/cart", sku_id=str(goods.sku_id), add="1")
    forms = {
        "add": ("/cart", {"sku_id": str(goods.sku_id), "add": "1"}),
        "place": ("/checkout", {"token": "expired", **RECIPIENT}),
        "sign in": ("/sign-in", {"name": user.name, "password": PASSWORD}),
    }
    if service == "order":
        forms["cancel"] = (paths["order"], {"action": "cancel"})

    child = cluster.participants[service]
    child.stop()
    try:
        texts = visit_pages(user, paths)
        for name, (path, fields) in forms.items():
            texts[name] = visible_text(user.post(path, **fields))
    finally:
        child.start(cluster.environment())

    assert {name: found for name in texts if (found := _INTERNALS.findall(texts[name]))} == {}
    assert {name for name in texts if TRY_AGAIN in texts[name]} >= NEEDED_BY[service]
    # The next test needs the connections to the restarted service.
    wait_for("all pages work", lambda: TRY_AGAIN not in str(visit_pages(user, paths)), TIMEOUT)
