"""Each period is charged once, and a failed period does not end the later ones."""

from functools import partial

import pytest
import subscriptions
from harness import BUYER, skip_at_provider, together
from payments import Amount
from subscriptions import Period


@pytest.fixture(autouse=True)
def subscription(shop, monkeypatch):
    # An hour of retries would only make the tests of outages slow.
    monkeypatch.setattr(subscriptions, "TIME_TO_RENEW_S", 60)
    use_card(shop, "good")


def use_card(shop, card):
    shop.request("PUT", "/subscriptions/1", {"card": card})


def let_months_pass(shop, months):
    """Move the dates back, because the test's clock does not change that of the database."""
    shop.sql(
        "UPDATE subscriptions SET starts_on = starts_on - :days, ends_on = ends_on - :days",
        days=31 * months,
    )


def renew(shop):
    reply = shop.request("POST", "/staff/renewals")
    shop.advance(minutes=2)
    return reply


def periods(shop):
    return [state for (state,) in shop.sql("SELECT state FROM periods ORDER BY month")]


def test_overlapping_and_repeated_runs_charge_each_period_once(shop):
    let_months_pass(shop, 2)

    together(*[partial(shop.request, "POST", "/staff/renewals")] * 3)
    shop.forget()

    assert renew(shop) == {"due": 0, "started": 0}
    assert periods(shop) == ["paid"] * 3
    assert [each.status for each in shop.payments()] == ["captured"] * 3


def test_declined_period_does_not_end_the_later_ones(shop):
    for card in ("good", "declined", "good"):
        use_card(shop, card)
        renew(shop)
        let_months_pass(shop, 1)

    assert periods(shop) == ["paid", "declined", "paid"]


def test_run_that_has_read_its_periods_too_early_does_not_retry_a_declined_one(shop):
    use_card(shop, "declined")
    renew(shop)

    subscriptions.charge(Period(BUYER, 1, 0), Amount(900, "good"))

    shop.advance(minutes=1)
    assert (periods(shop), len(shop.payments())) == (["declined"], 1)


def test_period_is_charged_after_an_outage_of_the_provider(shop, network):
    network.is_down = True
    renew(shop)
    assert periods(shop) == []

    network.is_down = False
    renew(shop)

    assert periods(shop) == ["paid"]


def test_period_is_charged_after_an_outage_of_the_coordinator(shop):
    shop.env.crash()
    assert shop.request("POST", "/staff/renewals") == {"due": 1, "started": 0}

    shop.env.restart()
    renew(shop)

    assert periods(shop) == ["paid"]


@pytest.mark.parametrize("endpoint", ["payments", "authorize", "capture"])
def test_lost_reply_and_a_long_outage_charge_once(shop, network, endpoint):
    network.after[endpoint] = network.go_down
    renew(shop)

    skip_at_provider(days=2)
    network.is_down = False
    shop.advance(minutes=2)
    renew(shop)

    assert periods(shop) == ["paid"]
    assert [each.status for each in shop.payments()].count("captured") == 1


def test_ended_subscription_has_no_further_periods(shop):
    let_months_pass(shop, 1)
    shop.request("DELETE", "/subscriptions/1")

    let_months_pass(shop, 3)
    renew(shop)

    assert periods(shop) == ["paid", "paid"]


def test_declined_period_is_charged_again_when_its_row_is_deleted(shop):
    use_card(shop, "declined")
    renew(shop)

    use_card(shop, "good")
    shop.sql("DELETE FROM periods WHERE state = 'declined'")
    renew(shop)

    assert periods(shop) == ["paid"]


def test_ended_subscription_is_not_reported_as_begun(shop):
    shop.request("DELETE", "/subscriptions/1")

    assert shop.request("PUT", "/subscriptions/1", {"card": "good"}) == "ended"
