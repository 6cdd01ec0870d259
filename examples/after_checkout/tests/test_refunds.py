"""Racing, equal and repeated requests never refund more than was paid."""

from functools import partial

import provider
import pytest
import refunds
from harness import BUYER, at_provider, second_refusal, skip_at_provider, together


@pytest.fixture
def payment(shop):
    """Return the payment for two pieces, of 2,400 cents."""
    return shop.paid()


def amounts(payment):
    return [each.cents for each in payment.refunds if each.status != "failed"]


def fail_last_refund(payment):
    at_provider.post(f"/bank/{payment.refunds[-1].id}/fail")


def test_return_refunds_its_pieces_after_the_order_has_left_the_journal(shop, payment):
    shop.forget()

    assert shop.refund(1, pieces=1) == {"state": "paid", "returned": 1, "refunded": 1200}

    shop.advance()
    assert amounts(payment) == [1200]


def test_racing_refunds_do_not_exceed_the_payment(shop, payment):
    replies = together(*(partial(shop.refund, number, cents=1000) for number in range(4)))

    shop.advance()
    assert replies.count("too_much") == 2
    assert amounts(payment) == [1000, 1000]


def test_racing_claims_take_turns(shop, payment):
    first, second = (refunds.Refund(name, f"order-{BUYER}-1", 0, 2000) for name in "ab")

    assert second_refusal(refunds.claim, first, second) == "too_much"

    at_provider.post(f"/payments/{payment.id}/refunds", json={"cents": 2000})


def test_repeated_request_refunds_once(shop, payment):
    together(*[partial(shop.refund, 1, cents=400)] * 3)
    assert "used for another request" in shop.refund(1, cents=500)
    shop.forget()

    assert shop.refund(1, cents=400) == "number_used"
    assert amounts(payment) == [400]


@pytest.mark.parametrize(("goodwill", "expected"), [(500, [500, 1900]), (2400, [2400])])
def test_return_after_a_goodwill_refund_gets_what_is_left(shop, payment, goodwill, expected):
    shop.refund(1, cents=goodwill)
    shop.advance()

    assert shop.refund(2, pieces=2) == {"state": "paid", "returned": 2, "refunded": 2400}
    assert shop.refund(3, pieces=1) == "too_much"

    shop.advance(minutes=5)
    assert (amounts(payment), shop.stuck()) == (expected, [])


@pytest.mark.parametrize("body", [{}, {"cents": -5}, {"pieces": -1, "cents": 2400}])
def test_refund_needs_a_positive_amount(shop, payment, body):
    assert shop.refund(1, **body) == "invalid_amount"


def test_lost_reply_refunds_once_even_when_the_provider_has_forgotten_the_key(
    shop, network, payment
):
    network.after["refunds"] = network.go_down
    shop.refund(1, cents=400)
    shop.advance(minutes=1)

    skip_at_provider(days=2)
    network.is_down = False
    shop.advance(minutes=2)

    assert (amounts(payment), shop.stuck()) == ([400], [])


def test_refund_that_fails_later_is_paid_out_again(shop, payment):
    shop.refund(1, cents=400)
    shop.advance()
    event = {"event": "refund.failed", "subject": payment.refunds[0].id}
    shop.request("POST", "/webhook", event)  # It is forged.
    shop.advance(days=20)

    fail_last_refund(payment)
    shop.request("POST", "/webhook", event)  # It arrives twice.
    shop.advance()

    assert [each.status for each in payment.refunds] == ["failed", "succeeded"]


def test_refund_that_fails_before_its_retry_is_replaced_once(shop, network, payment):
    network.after["refunds"] = network.lose_reply
    shop.env.faults("shop.pay_out").pass_through().retry_later(10)
    shop.refund(1, cents=400)
    shop.advance()

    fail_last_refund(payment)
    shop.advance(minutes=1)

    assert [each.status for each in payment.refunds] == ["failed", "succeeded"]


def test_refund_that_keeps_failing_calls_an_operator(shop, payment):
    shop.refund(1, cents=400)
    for _ in range(refunds.FAILURES_MAX):
        shop.advance()
        fail_last_refund(payment)

    shop.advance(seconds=1)

    assert shop.stuck() == [f"refund.again-{payment.refunds[-1].id}"]
    at_provider.post(f"/payments/{payment.id}/refunds", json={"cents": 400})


def test_rejected_refund_calls_an_operator_and_blocks_nothing(shop, payment):
    at_provider.post(f"/payments/{payment.id}/refunds", json={"cents": 2400})

    assert shop.refund(1, pieces=2)["returned"] == 2

    shop.advance(minutes=2)
    assert shop.stuck() == [f"refund-1-order-{BUYER}-1"]
    assert amounts(payment) == [2400]


def test_failed_refund_of_the_staff_calls_an_operator(shop, payment):
    at_provider.post(f"/payments/{payment.id}/refunds", json={"cents": 2400})

    fail_last_refund(payment)
    shop.advance(seconds=1)

    assert shop.stuck() == [f"refund.again-{payment.refunds[0].id}"]


def test_review_does_not_repeat_what_the_webhook_has_started(shop, network, payment):
    shop.refund(1, cents=400)
    shop.advance()
    fail_last_refund(payment)
    # The replacement ends without a refund, as after an operator's skip.
    network.after["refunds"] = payment.refunds.pop
    shop.advance()

    skip_at_provider(days=100)
    shop.advance(days=100)

    assert (amounts(payment), shop.stuck()) == ([], [])
    at_provider.post(f"/payments/{payment.id}/refunds", json={"cents": 400})


def test_failed_refund_is_found_without_its_webhook(shop, payment):
    shop.refund(1, cents=400)
    for _ in range(refunds.FAILURES_MAX):
        shop.advance()
        assert amounts(payment) == [400]
        fail_last_refund(payment)
        provider.webhooks.clear()
        shop.advance(days=45, minutes=1)

    assert shop.stuck() == [f"refund.again-{payment.refunds[-1].id}"]
    at_provider.post(f"/payments/{payment.id}/refunds", json={"cents": 400})
