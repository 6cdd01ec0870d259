"""Nothing ships after the authorization has lapsed, and nothing is captured without shipping."""

from functools import partial

import checkout
import pytest
from harness import BUYER, at_provider, skip_at_provider, together

LAPSED = {"state": "cancelled", "cause": "lapsed"}


def ending(shop):
    """Return the number of parcels, and the status of the payment."""
    return len(shop.sql("TABLE parcels")), shop.payments()[0].status


def test_concurrent_and_repeated_requests_ship_once(shop):
    shop.authorized()

    replies = [*together(shop.ship, shop.ship, shop.ship), shop.ship()]

    assert {each["state"] for each in replies} == {"paid"}
    shop.forget()
    assert shop.ship() == "not_authorized"
    assert ending(shop) == (1, "captured")


def test_order_ships_only_after_its_authorization(shop):
    placed = shop.place()
    assert shop.ship() == "not_authorized"

    shop.pay(placed)
    shop.advance()

    assert shop.ship()["state"] == "paid"


@pytest.mark.parametrize("moment", ["before the request", "during the capture"])
def test_nothing_ships_after_the_authorization_has_lapsed(shop, network, moment):
    shop.authorized()
    lapse = partial(skip_at_provider, days=8)
    if moment == "before the request":
        lapse()
    else:
        network.before["capture"] = lapse

    assert shop.ship() == "authorization_lapsed"

    shop.advance()
    assert shop.status() == LAPSED
    assert ending(shop) == (0, "closed")


def test_order_that_is_not_shipped_releases_its_goods_and_its_authorization(shop):
    shop.authorized()

    shop.advance(days=7)

    assert shop.status() == LAPSED
    assert shop.ship() == "not_authorized"
    shop.advance()
    assert ending(shop) == (0, "closed")


def test_lapse_waits_for_a_late_confirm(shop, monkeypatch):
    monkeypatch.setattr(checkout, "AUTHORIZATION_S", 10)
    shop.env.faults("shop.place", "confirm").then_fail()
    shop.authorized()
    shop.advance(minutes=1)

    shop.env.clear_faults()
    shop.advance(minutes=2)

    assert shop.status() == LAPSED
    assert ending(shop) == (0, "closed")


def test_lapse_calls_an_operator_after_a_capture_in_the_dashboard(shop):
    shop.authorized()
    (payment,) = shop.payments()
    at_provider.post(f"/payments/{payment.id}/capture")

    shop.advance(days=7, minutes=2)

    assert (shop.status(), shop.stuck()) == (LAPSED, [f"order-{BUYER}-1"])
    payment.status = "closed"  # The operator returns the money.


def test_capture_with_a_lost_reply_ships_even_after_the_last_day(shop, network):
    shop.authorized()
    shop.advance(days=7, minutes=-3)
    network.after["capture"] = network.go_down

    assert shop.ship().startswith("outcome unknown")

    shop.advance(minutes=5)
    skip_at_provider(days=8)
    assert ending(shop) == (0, "captured")
    network.is_down = False
    shop.advance(minutes=2)
    assert ending(shop) == (1, "captured")


@pytest.mark.parametrize("failpoint", ["after-pivot", "before-decision", "after-decision"])
def test_capture_ships_after_a_crash_of_the_coordinator(shop, failpoint):
    shop.authorized()
    shop.env.crash_at(failpoint)
    shop.ship()

    shop.env.restart()
    shop.advance(minutes=1)

    assert ending(shop) == (1, "captured")
