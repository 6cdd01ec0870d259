"""The businesses of order types."""

from typing import Any

import pytest
from trypact_shop.contracts.business import STOCK, Business
from trypact_shop.contracts.errors import Invalid


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"type": 0}, "type must be between 1 and "),
        ({"name": ""}, "name must be 1 to 64 characters long, got 0"),
        ({"deliver": ""}, "deliver must be PARTICIPANT.ACTION, such as member.extend, got ''"),
        (
            {"deliver": "member"},
            "deliver must be PARTICIPANT.ACTION, such as member.extend, got 'member'",
        ),
        (
            {"take_back": "Member.shorten"},
            "take_back must be PARTICIPANT.ACTION, such as member.extend, got 'Member.shorten'",
        ),
        ({"reserve": "a.b"}, "release must be set if and only if reserve is set, got ''"),
        (
            {"is_final": True, "take_back": "a.b"},
            "take_back must be empty if the delivery is final, got 'a.b'",
        ),
    ],
)
def test_business_rejects_invalid_values(values: dict[str, Any], expected: str) -> None:
    valid: dict[str, Any] = {"type": 2, "name": "Membership", "deliver": "member.extend"}
    with pytest.raises(Invalid) as raised:
        Business(**(valid | values))
    assert str(raised.value).startswith(expected)


def test_business_is_the_same_after_its_transfer() -> None:
    assert Business.of(STOCK.message) == STOCK
