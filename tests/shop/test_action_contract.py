"""Rules that every tcc action of the shop must obey."""

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from trypact import RetryLater

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

_RESERVE = {"order_id": 7, "lines": [{"sku_id": 1, "quantity": 5}, {"sku_id": 2, "quantity": 1}]}
_FREEZE = {"order_id": 7, "user_id": 1, "amount": 30}
_USE = {"order_id": 7, "user_id": 1, "coupon_id": 11, "price_cents": 800}
_ORDER = {"order_id": 7}
_PAY = harnesses.PAYMENT
_MONTHS = _RESERVE | {"buyer_user_id": 1}


@dataclass(frozen=True)
class Action:
    """An action, its harness, and the calls before it."""

    verb: str
    request: Any
    harness: Fixture
    before: tuple[tuple[str, Any], ...] = ()

    def __str__(self) -> str:
        return f"{self.harness.name}.{self.verb}"


ACTIONS = [
    Action("reserve", _RESERVE, harnesses.INVENTORY),
    Action("deduct", _ORDER, harnesses.INVENTORY, (("reserve", _RESERVE),)),
    Action("release", _ORDER, harnesses.INVENTORY, (("reserve", _RESERVE),)),
    Action("return", _RESERVE, harnesses.INVENTORY, (("reserve", _RESERVE), ("deduct", _ORDER))),
    Action("write_off", _RESERVE, harnesses.INVENTORY, (("reserve", _RESERVE), ("deduct", _ORDER))),
    Action("use", _USE, harnesses.COUPON),
    Action("give_back", {"order_id": 7, "coupon_id": 11}, harnesses.COUPON, (("use", _USE),)),
    Action("freeze", _FREEZE, harnesses.BALANCE),
    Action("freeze_coins", _FREEZE, harnesses.BALANCE),
    Action("refund", {"order_id": 7, "amount": 30}, harnesses.BALANCE, (("freeze", _FREEZE),)),
    Action(
        "refund_coins",
        {"order_id": 7, "amount": 30},
        harnesses.BALANCE,
        (("freeze_coins", _FREEZE),),
    ),
    Action("extend", _MONTHS, harnesses.MEMBER),
    Action("shorten", _MONTHS, harnesses.MEMBER, (("extend", _MONTHS),)),
    Action("create", harnesses.an_order(), harnesses.ORDER),
    Action("pay", _PAY, harnesses.ORDER, (("create", harnesses.an_order()),)),
    Action(
        "cancel", _ORDER | {"reason": "no"}, harnesses.ORDER, (("create", harnesses.an_order()),)
    ),
    Action(
        "reprice",
        harnesses.REPRICE,
        harnesses.ORDER,
        (("create", harnesses.an_order()),),
    ),
    Action(
        "refund",
        harnesses.a_refund(cents=1000),
        harnesses.ORDER,
        (("create", harnesses.an_order()), ("pay", _PAY)),
    ),
    Action(
        "ship",
        harnesses.SHIP,
        harnesses.ORDER,
        (("create", harnesses.an_order()), ("pay", _PAY)),
    ),
    Action(
        "receive",
        harnesses.RECEIVE,
        harnesses.ORDER,
        (("create", harnesses.an_order()), ("pay", _PAY), ("ship", harnesses.SHIP)),
    ),
    Action(
        "settle",
        harnesses.RECEIVE | {"version": 7},
        harnesses.ORDER,
        (
            ("create", harnesses.an_order()),
            ("pay", _PAY),
            ("ship", harnesses.SHIP),
            ("receive", harnesses.RECEIVE),
        ),
    ),
    Action("outbound", harnesses.OUTBOUND, harnesses.WAREHOUSE),
]
# The tables that Cancel restores. Logs and work orders only grow.
_HOLDINGS = (
    *("stock", "coupon", "account", "orders", "order_ship"),
    *("shipment", "local_stock", "membership_order"),
)


@pytest.fixture(params=ACTIONS, ids=str)
def action(request: pytest.FixtureRequest) -> Action:
    found: Action = request.param
    return found


@pytest.fixture
def harness(
    action: Action, harness_of: Callable[[Fixture], ParticipantHarness]
) -> ParticipantHarness:
    made = harness_of(action.harness)
    for number, (verb, request) in enumerate(action.before):
        made.confirm(verb, request, xid=f"before-{number}")
    return made


def test_action_ignores_duplicate_operations(action: Action, harness: ParticipantHarness) -> None:
    for operation in ("try", "confirm"):
        first = harness.result_of(operation, action.verb, action.request)
        after_the_first = harness.rows()
        assert harness.result_of(operation, action.verb, action.request) == first
        assert harness.rows() == after_the_first


def test_action_try_and_confirm_change_the_database(
    action: Action, harness: ParticipantHarness
) -> None:
    before = harness.rows()
    harness.result_of("try", action.verb, action.request)
    tried = harness.rows()
    assert tried != before
    harness.result_of("confirm", action.verb, action.request)
    assert harness.rows() not in (before, tried)


def test_action_cancel_restores_the_state_before_try(
    action: Action, harness: ParticipantHarness
) -> None:
    before = harness.rows(*_HOLDINGS)
    harness.result_of("try", action.verb, action.request)
    assert action.verb == "give_back" or harness.rows() != before
    harness.result_of("cancel", action.verb, action.request)
    harness.result_of("cancel", action.verb, action.request)
    after = harness.rows(*_HOLDINGS)
    if action.verb == "create":
        states = {(row["status"], row["visible"]) for row in harness.rows("orders")["orders"]}
        assert states == {(1, 99)}
    else:
        assert after == before


def test_action_can_be_tried_again_by_another_transaction_after_cancel(
    action: Action, harness: ParticipantHarness
) -> None:
    harness.result_of("try", action.verb, action.request)
    harness.result_of("cancel", action.verb, action.request)
    if action.verb in ("reserve", "freeze", "freeze_coins", "create"):
        # These belong to the one transaction that creates the order.
        assert "7" in harness.refusal_of("try", action.verb, action.request, xid="x2")
        return
    request = action.request
    if "version" in request:
        # The mark and its removal have changed the order's version.
        request = request | {"version": request["version"] + 2}
    harness.confirm(action.verb, request, xid="x2")


def test_action_cancel_without_try_succeeds_without_effect(
    action: Action, harness: ParticipantHarness
) -> None:
    before = harness.rows()
    harness.result_of("cancel", action.verb, action.request)
    assert harness.rows() == before


def test_action_refuses_late_try_after_cancel(action: Action, harness: ParticipantHarness) -> None:
    before = harness.rows()
    harness.result_of("cancel", action.verb, action.request)
    assert "ALREADY_CANCELLED" in harness.refusal_of("try", action.verb, action.request)
    assert harness.rows() == before


def test_action_refuses_confirm_without_try(action: Action, harness: ParticipantHarness) -> None:
    before = harness.rows()
    harness.refusal_of("confirm", action.verb, action.request)
    assert harness.rows() == before


def test_action_refuses_cancel_after_confirm(action: Action, harness: ParticipantHarness) -> None:
    harness.confirm(action.verb, action.request, xid="x1")
    before = harness.rows()
    harness.refusal_of("cancel", action.verb, action.request)
    assert harness.rows() == before


def test_action_excludes_second_transaction_while_first_is_undecided(
    action: Action, harness: ParticipantHarness
) -> None:
    harness.result_of("try", action.verb, action.request)
    before = harness.rows()
    with contextlib.suppress(RetryLater):
        harness.refusal_of("try", action.verb, action.request, xid="x2")
    assert harness.rows() == before


def test_action_names_the_invalid_field_and_the_allowed_values(
    action: Action, harness: ParticipantHarness
) -> None:
    before = harness.rows()
    wrong = dict(action.request) | {"order_id": 0}
    reason = harness.refusal_of("try", action.verb, wrong)
    assert reason == ("invalid payload: order_id must be between 1 and 9007199254740991, got 0")
    missing = {key: value for key, value in action.request.items() if key != "order_id"}
    assert "order_id" in harness.refusal_of("try", action.verb, missing, xid="x2")
    assert harness.rows() == before


def _with_amount(request: Any, odd: object, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the name of each amount in a request, and a copy in which that amount is replaced."""
    if isinstance(request, dict):
        for key, value in request.items():
            for field, changed in _with_amount(value, odd, key):
                yield field, request | {key: changed}
    elif isinstance(request, list) and request:
        for field, changed in _with_amount(request[0], odd, name):
            yield field, [changed, *request[1:]]
    elif re.search(r"cents|amount|quantity|coins|pieces|taken_back", name):
        yield name, odd


def test_action_refuses_negative_fractional_and_mistyped_amounts(
    action: Action, harness: ParticipantHarness
) -> None:
    before = harness.rows()
    cases = [case for odd in (-5, 0.4, "5", True) for case in _with_amount(action.request, odd)]
    for number, (field, request) in enumerate(cases):
        assert field in harness.refusal_of("try", action.verb, request, xid=f"odd-{number}")
    assert harness.rows() == before
