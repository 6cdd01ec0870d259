"""Ratings of received goods."""

import grpc
import pytest
from trypact_shop.contracts.validation import RATING_CHARACTERS_MAX
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.runtime.calls.callers import Caller, Role
from trypact_shop.v1 import order_pb2, rating_pb2

from tests.shop.delivery import deliver
from tests.shop.storefront_user import StorefrontUser
from tests.support.shop.buyer import TIMEOUT, Buyer

pytestmark = pytest.mark.processes


def rate(cluster: ShopCluster, order_id: int, stars: int, text: str = "") -> str:
    """Rate an item; return why this is rejected, or an empty text."""
    request = rating_pb2.RateGoodsRequest(order_id=order_id, stars=stars, text=text)
    try:
        cluster.ratings.RateGoods(request, timeout=TIMEOUT)
    except grpc.RpcError as error:
        return str(error.details())  # type: ignore[attr-defined]
    return ""


def test_item_is_rated_once_after_its_receipt(cluster: ShopCluster, goods: Buyer) -> None:
    order = goods.submit(goods.request())
    (item,) = order.shops[0].items
    assert item.rate_status == order_pb2.RATE_STATUS_UNSPECIFIED
    assert rate(cluster, item.order_id, 5) == (
        f"order {item.order_id} is PAID; it must be RECEIVED or COMPLETED"
    )
    deliver(cluster, order)

    def status() -> str:
        query = order_pb2.GetOrderRequest(order_id=order.order_id)
        (item,) = cluster.order.GetOrder(query, timeout=TIMEOUT).order.shops[0].items
        return order_pb2.RateStatus.Name(item.rate_status).removeprefix("RATE_STATUS_")

    assert status() == "RATABLE"
    assert rate(cluster, item.order_id, 6).startswith("stars must be between 0 and 5, got 6")
    assert (
        rate(cluster, item.order_id, 0, "more")
        == "the item has no rating yet; rate it with 1 to 5 stars first"
    )
    assert rate(cluster, item.order_id, 5, "x" * (RATING_CHARACTERS_MAX + 1)).startswith(
        "text must"
    )
    longest = "x" * RATING_CHARACTERS_MAX
    for _ in range(2):
        assert rate(cluster, item.order_id, 4, longest) == ""
        assert status() == "RATED"
    assert (
        rate(cluster, item.order_id, 1)
        == "the item is already rated, and a rating can have only one addition"
    )
    for _ in range(2):
        assert rate(cluster, item.order_id, 0, "still good") == ""
        assert status() == "CLOSED"
    assert (
        rate(cluster, item.order_id, 0, "and more")
        == "the item is already rated, and a rating can have only one addition"
    )

    query = rating_pb2.ListRatingsRequest(sku_id=goods.sku_id)
    listed = cluster.ratings.ListRatings(query, timeout=TIMEOUT)
    assert (listed.count, listed.stars, listed.ratings[0].addition) == (1, 4.0, "still good")
    assert rate(cluster, order.order_id, 5) == f"there is no item {order.order_id}"


@pytest.mark.soak
def test_only_the_seller_of_the_goods_answers_a_rating(cluster: ShopCluster, goods: Buyer) -> None:
    order = goods.submit(goods.request())
    deliver(cluster, order)
    (item,) = order.shops[0].items
    rate(cluster, item.order_id, 2, "cracked")
    other = Caller(Role.SELLER, frozenset({12}))
    request = rating_pb2.AnswerRatingRequest(order_id=item.order_id, answer="sorry")
    with pytest.raises(grpc.RpcError, match="belongs to shop 11; the seller's shops: 12"):
        cluster.ratings.AnswerRating(request, timeout=TIMEOUT, metadata=other.metadata)
    query = rating_pb2.ListRatingsRequest(sku_id=goods.sku_id)
    listed = cluster.ratings.ListRatings(query, timeout=TIMEOUT, metadata=other.metadata)
    assert (listed.count, listed.stars) == (0, 0)

    cluster.ratings.AnswerRating(request, timeout=TIMEOUT)

    (found,) = cluster.ratings.ListRatings(query, timeout=TIMEOUT).ratings
    assert (found.stars, found.answer) == (2, "sorry")


@pytest.mark.soak
@pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)
def test_goods_page_shows_a_rating_with_its_answer(
    cluster: ShopCluster, storefront: str, seller: StorefrontUser, goods: Buyer
) -> None:
    user = StorefrontUser(storefront)
    user.register()
    order = goods.submit(goods.request(buyer_user_id=user.pay_in(cluster), coupon_ids=[]))
    page = f"/orders/{order.order_id}"
    assert "Rate tea" not in user.open(page)
    deliver(cluster, order)
    assert "Rate tea" in user.open(page)
    item = user.hidden("rated")
    user.post(page, action="rate", rated="1", stars="5")
    assert user.problem() == "The form is not valid. Load the page again."
    user.post(page, action="rate", rated=item, stars="3", text="<b>Good</b>, but slow")
    assert "Add to your rating of tea" in user.page

    assert "&lt;b&gt;Good&lt;/b&gt;, but slow" in seller.open("/office/ratings")
    seller.post("/office/ratings", order_id=item, answer="")
    assert seller.problem() == "Enter the answer."
    seller.post("/office/ratings", order_id=item, answer="It was a holiday")
    user.post(page, action="rate", rated=item, text="Still good")

    shown = user.open(f"/goods/{goods.sku_id}")
    for text in ("3.0 of 5 stars", "but slow", "Still good", "It was a holiday"):
        assert text in shown
    assert "There are no such goods" in user.open("/goods/999999")
    assert user.status == 404
