"""The status page never says "paid" before the order can be returned."""

from harness import BUYER


def test_unpaid_order_has_its_page_and_its_deadline(shop):
    placed = shop.place()

    assert placed.keys() == {"state", "pay_at", "until"}
    assert shop.status() == placed
    assert shop.request("GET", "/orders/1", buyer=BUYER + 1) == "unknown_order"


def test_order_is_processing_between_its_decision_and_its_confirm(shop):
    shop.pay(shop.place())
    shop.env.faults("shop.place", "confirm").then_fail()
    shop.advance()
    assert shop.env.get(f"order-{BUYER}-1").confirmed

    assert shop.status() == {"state": "processing"}

    shop.env.clear_faults()
    shop.advance(minutes=1)
    assert shop.status() == {"state": "authorized"}


def test_order_is_paid_only_once_it_can_be_returned(shop):
    shop.authorized()
    shop.env.faults("shop.ship", "confirm").then_fail()

    assert shop.ship() == {"state": "authorized"}
    assert shop.payments()[0].status == "captured"
    assert shop.refund(1, pieces=1) == "not_paid"

    shop.env.clear_faults()
    shop.advance(minutes=2)
    assert shop.status()["state"] == "paid"
    assert shop.refund(1, pieces=1)["returned"] == 1


def test_paid_order_needs_no_coordinator(shop):
    shop.paid()

    shop.env.crash()

    assert shop.status()["state"] == "paid"
    shop.env.restart()
