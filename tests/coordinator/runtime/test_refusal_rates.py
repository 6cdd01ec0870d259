"""RefusalRates: which actions count as refusing, and for how long."""

import pytest
from trypact_coordinator.runtime.dispatch.refusal_rates import RefusalRates

STOCK = "stock.reserve"


def count(rates: RefusalRates, answers: str, action: str = STOCK) -> bool:
    """Count a refusal for each "x", and another answer for each "."; return the verdict."""
    for answer in answers:
        rates.on_first_try(action, is_refused=answer == "x")
    return action in rates.refusing_actions


@pytest.mark.parametrize(
    ("answers", "is_refusing"),
    [
        ("x" * 10, False),
        ("x" * 11, True),
        ("xxxxxxxxx." * 100, True),
        ("..x" * 100, False),
        ("x" * 1000 + "." * 10, True),
        ("x" * 1000 + "." * 11, False),
    ],
    ids=["10 refusals", "11 refusals", "9 of 10", "1 of 3", "10 successes", "11 successes"],
)
def test_action_is_refusing_while_most_recent_tries_are_refused(
    answers: str, is_refusing: bool
) -> None:
    assert count(RefusalRates(lambda _: True), answers) is is_refusing


def test_rate_of_a_removed_action_starts_anew() -> None:
    rates = RefusalRates(lambda action: action != STOCK)
    shared = rates.refusing_actions
    assert count(rates, "x" * 100)
    assert count(rates, "x" * 100, "coupon.use")

    rates.forget_removed_actions()

    assert shared == {"coupon.use"}
    assert not count(rates, "x" * 10)
