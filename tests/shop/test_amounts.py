"""Amounts in yuan."""

import pytest
from trypact_shop.contracts import amounts
from trypact_shop.contracts.errors import Invalid


@pytest.mark.parametrize(
    ("amount", "cents"),
    [("0.01", 1), ("112.00", 11_200), ("8", 800), ("8.5", 850), ("0.29", 29), ("4.35", 435)],
)
def test_amount_in_yuan_is_exact_in_cents(amount: str, cents: int) -> None:
    assert amounts.cents("total_amount", amount) == cents
    assert amounts.cents("total_amount", amounts.yuan(cents)) == cents


def test_negative_amount_has_a_sign() -> None:
    assert [amounts.yuan(cents) for cents in (-5, -1250)] == ["-0.05", "-12.50"]


@pytest.mark.parametrize(
    "amount", ["", "1.", ".5", "1.005", "-1.00", "1e2", "٣", "01.00", 1.0, None]
)
def test_amount_in_yuan_rejects_other_notations(amount: object) -> None:
    with pytest.raises(Invalid, match="total_amount must be "):
        amounts.cents("total_amount", amount)
