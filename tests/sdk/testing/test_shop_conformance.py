"""The participants of the sample shop pass the conformance suite."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from trypact.testing import conformance

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

# One for each confirmed or open branch of a conformance run.
COUPONS = 200


@dataclass(frozen=True)
class ActionCase:
    """An action of the shop, and the inputs for its conformance run."""

    setting: Fixture
    verb: str
    payload: Callable[[int], dict[str, Any]]
    # The tables with the effects of its branches.
    tables: tuple[str, ...] = ()
    refused_payload: Callable[[int], dict[str, Any]] | None = None
    waived: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.setting.name}.{self.verb}"


def lines(quantity: int, sku_id: int = 2) -> list[dict[str, int]]:
    return [{"sku_id": sku_id, "quantity": quantity}]


ACTIONS = [
    ActionCase(
        harnesses.INVENTORY,
        "reserve",
        lambda n: {"order_id": n, "lines": lines(1)},
        ("stock",),
        lambda n: {"order_id": n, "lines": lines(1_000, sku_id=1)},
        # The Confirm of an unpaid order leaves the stock reserved.
        ("confirm",),
    ),
    ActionCase(
        harnesses.BALANCE,
        "freeze",
        lambda n: {"order_id": n, "user_id": 1, "amount": 20},
        ("account",),
        lambda n: {"order_id": n, "user_id": 1, "amount": 10_000},
    ),
    ActionCase(
        harnesses.COUPON,
        "use",
        lambda n: {"order_id": n, "user_id": 1, "coupon_id": 100 + n, "price_cents": 800},
        ("coupon",),
        lambda n: {"order_id": n, "user_id": 1, "coupon_id": 9_999, "price_cents": 800},
    ),
    ActionCase(
        harnesses.ORDER,
        "create",
        harnesses.an_order,
        (),
        lambda n: harnesses.an_order(n, buyer=13),
        ("probe",),
    ),
    ActionCase(
        harnesses.MEMBER,
        "add_points",
        lambda n: {"order_id": n, "user_id": 1, "points": 3, "growth": 1},
        ("member",),
    ),
    ActionCase(
        harnesses.NOTIFICATION, "send", lambda n: {"order_id": n, "user_id": 1}, waived=("probe",)
    ),
]


@pytest.mark.one_case
@pytest.mark.parametrize("action", ACTIONS, ids=str)
async def test_shop_participant_passes_every_conformance_case(
    action: ActionCase, tmp_path: Path
) -> None:
    harness: ParticipantHarness = action.setting.open(f"sqlite:///{tmp_path}/shop.db")
    action.setting.fill(harness)
    if action.setting is harnesses.COUPON:
        for number in range(COUPONS):
            harness.insert("coupon", coupon_id=100 + number, coupon_price_cents=500, user_id=1)

    report = await conformance(
        lambda: harness.participant,
        f"{action.setting.name}.{action.verb}",
        action.payload,
        refused_payload=action.refused_payload,
        probe=(lambda: harness.rows(*action.tables)) if action.tables else None,
        waive=[*action.waived, "lost-updates"],
    )
    harness.close()

    assert report.passed
