"""A buyer gets at most four pieces of an item."""

from functools import partial

from checkout import Order, Place
from harness import BUYER, second_refusal, together


def test_limit_holds_for_concurrent_orders(shop):
    replies = together(*(partial(shop.place, number, pieces=2) for number in range(6)))

    assert replies.count("over_limit") == 4
    assert shop.place(buyer=BUYER + 1, pieces=4)["state"] == "unpaid"


def test_first_two_orders_of_a_buyer_take_turns(shop):
    order = Order(BUYER, "tea", 3, 1200)

    assert second_refusal(Place().try_, order, order) == "over_limit"


def test_withdrawn_and_expired_orders_stop_counting(shop):
    shop.place(1, pieces=4)
    assert shop.request("DELETE", "/orders/1") == {"state": "cancelled", "cause": "withdrawn"}
    assert shop.place(2, pieces=4)["state"] == "unpaid"

    shop.advance(minutes=31)

    assert shop.place(3, pieces=4)["state"] == "unpaid"


def test_paid_order_counts_until_it_is_returned(shop):
    shop.paid()
    assert shop.place(2, pieces=3) == "over_limit"

    shop.refund(1, pieces=1)

    assert shop.place(3, pieces=3)["state"] == "unpaid"
