"""A refused change leaves the old order as it was, and the buyer never pays for both."""

from functools import partial

import pytest
import service
from checkout import Order, Place
from harness import BUYER, second_refusal, together
from trypact import errors

WITHDRAWN = {"state": "cancelled", "cause": "withdrawn"}


def test_change_closes_the_old_page_and_opens_a_new_one(shop):
    old = shop.place(1, pieces=2)

    new = shop.place(2, pieces=3, replaces=1)

    assert shop.place(2, pieces=3, replaces=1) == new
    shop.advance()
    assert not shop.pay(old)
    assert shop.pay(new)
    shop.advance()
    assert [shop.status(1), shop.status(2)] == [WITHDRAWN, {"state": "authorized"}]


@pytest.mark.parametrize(("item", "before", "after"), [("tea", 3, 4), ("cup", 2, 1), ("cup", 1, 2)])
def test_old_order_does_not_compete_for_the_limit_or_the_last_pieces(shop, item, before, after):
    shop.place(1, before, item)

    assert shop.place(2, after, item, replaces=1)["state"] == "unpaid"


@pytest.mark.parametrize(
    ("item", "pieces", "reason"), [("cup", 3, "sold_out"), ("tea", 5, "over_limit")]
)
def test_refused_change_leaves_the_old_order(shop, item, pieces, reason):
    old = shop.place(1)

    assert shop.place(2, pieces, item, replaces=1) == reason

    assert shop.status(1) == old
    assert shop.pay(old)


def test_change_during_an_outage_leaves_the_old_order(shop, network):
    old = shop.place(1)
    network.is_down = True

    shop.place(2, pieces=1, replaces=1)

    shop.advance()
    assert shop.status(2) == {"state": "cancelled", "cause": "failed"}
    assert shop.status(1) == old
    network.is_down = False
    assert shop.place(3, pieces=1, replaces=1)["state"] == "unpaid"


def test_payment_that_is_confirmed_during_the_change_wins(shop):
    assert shop.pay(shop.place(1))
    # The old order is confirmed, but its row is still unpaid.
    shop.env.faults("shop.place", "confirm").hang(2)
    shop.advance()

    assert shop.place(2, pieces=3, replaces=1) == "not_unpaid"

    shop.advance(minutes=1)
    assert [shop.status(1), shop.status(2)] == [{"state": "authorized"}, WITHDRAWN]


def test_payment_that_loses_against_the_change_is_released(shop):
    assert shop.pay(shop.place(1))

    assert shop.pay(shop.place(2, pieces=3, replaces=1))

    shop.advance()
    assert [each.status for each in shop.payments()] == ["closed", "authorized"]


@pytest.fixture
def interrupted(shop, monkeypatch):
    """Return the old order, after a change whose route has ended before the withdrawal."""

    def fail(*_):
        raise errors.CoordinatorUnavailable("the route is interrupted")

    old = shop.place(1)
    with monkeypatch.context() as patch:
        patch.setattr(service.client, "cancel", fail)
        shop.place(2, pieces=3, replaces=1)
    return old


def test_interrupted_change_hides_the_new_page_until_its_retry(shop, interrupted):
    assert [shop.status(1), shop.status(2)] == [interrupted, {"state": "processing"}]
    assert shop.place(3, replaces=2) == "change_in_progress"

    assert shop.place(2, pieces=3, replaces=1)["state"] == "unpaid"
    assert shop.status(1) == WITHDRAWN


def test_interrupted_change_expires_when_the_old_order_is_paid(shop, interrupted):
    assert shop.pay(interrupted)
    shop.advance()
    assert shop.status(2) == {"state": "processing"}

    shop.advance(minutes=31)

    assert shop.status(2) == {"state": "cancelled", "cause": "expired"}


def test_one_of_several_concurrent_changes_succeeds(shop):
    shop.place(1, pieces=1)

    together(*(partial(shop.place, number, pieces=1, replaces=1) for number in (2, 3, 4)))

    assert shop.sql("SELECT count(*) FROM orders WHERE state = 'unpaid'") == [(1,)]
    assert shop.status(1) == WITHDRAWN


def test_concurrent_changes_take_turns(shop):
    shop.place(1)
    change = Order(BUYER, "tea", 1, 1200, replaces=f"order-{BUYER}-1")

    assert second_refusal(Place().try_, change, change) == "change_in_progress"


def test_paid_order_is_neither_changed_nor_placed_again_after_the_retention(shop):
    shop.paid()
    shop.forget()

    assert shop.place(2, replaces=1) == "not_unpaid"
    assert shop.place(1) == "number_used"
    assert shop.status(1)["state"] == "paid"
