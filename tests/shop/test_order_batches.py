"""Batches of orders have the same results as individual calls."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from trypact import Kind
from trypact._call import Ok, Refused
from trypact.fence._rules import RUN_INDIVIDUALLY
from trypact_shop.participants.order.storage.tables import Status, Visible

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

HarnessOf = Callable[[Fixture], ParticipantHarness]
Requests = dict[str, Any]


def _reserve(order_id: int, *lines: tuple[int, int]) -> dict[str, Any]:
    wanted = [{"sku_id": sku_id, "quantity": quantity} for sku_id, quantity in lines]
    return {"order_id": order_id, "lines": wanted}


def _answers(
    harness: ParticipantHarness, operation: str, verb: str, requests: Requests
) -> dict[str, Any]:
    """Send a batch, and then alone each refused call that has lost its pieces to another call."""
    answers = harness.call_batch(operation, verb, requests)
    alone = [xid for xid in answers if answers[xid] is RUN_INDIVIDUALLY]
    answers |= {xid: harness.call(operation, verb, requests[xid], xid) for xid in alone}
    assert all(isinstance(answers[xid], Refused) for xid in alone)
    return answers


def test_batch_gives_the_last_piece_to_one_order(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    orders = {"a": _reserve(1, (1, 6)), "b": _reserve(2, (1, 1)), "c": _reserve(3, (1, 1))}

    expected = harness.call_batch("try", "reserve", orders)

    assert isinstance(expected["a"], Ok)
    assert isinstance(expected["b"], Ok)
    assert expected["c"] == Refused("out_of_stock: tea is sold out")
    stock = [row for row in harness.rows("stock")["stock"] if row["sku_id"] == 1]
    assert sum(row["available"] for row in stock) == 0
    assert sum(row["reserved"] for row in stock) == 7


def test_refused_order_in_a_batch_reserves_nothing(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    orders = {"a": _reserve(1, (1, 7), (2, 11)), "b": _reserve(2, (1, 7)), "c": _reserve(2, (2, 1))}

    expected = _answers(harness, "try", "reserve", orders)

    assert expected["a"] == Refused("out_of_stock: tea is sold out")
    assert isinstance(expected["b"], Ok)
    assert expected["c"] == Refused("already_reserved: order 2 has a stock work order")


def test_batch_runs_individually_when_a_row_was_changed_by_hand(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    paid = {"paid": True}
    orders = {"a": _reserve(1, (1, 2)) | paid, "b": _reserve(2, (2, 2)) | paid}
    harness.call_batch("try", "reserve", orders)
    with harness.engine.begin() as connection:
        connection.exec_driver_sql(
            "UPDATE stock SET reserved = 0, total = available WHERE sku_id = 2"
        )

    assert harness.call_batch("confirm", "reserve", orders) == {
        "a": RUN_INDIVIDUALLY,
        "b": RUN_INDIVIDUALLY,
    }
    assert harness.call("confirm", "reserve", orders["a"], "a") == Ok()
    assert "sku 2 in warehouse 1" in harness.refusal_of("confirm", "reserve", orders["b"], "b")


def test_batch_spends_the_balance_of_one_user_once(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    account = harness.rows("account")["account"][0]
    most = {"user_id": account["user_id"], "amount": account["money_available_cents"] - 1}
    orders = {"a": most | {"order_id": 1}, "b": most | {"order_id": 2}}

    answers = harness.call_batch("try", "freeze", orders)

    assert answers == dict.fromkeys(orders, RUN_INDIVIDUALLY)
    assert harness.call("try", "freeze", orders["a"], "a") == Ok()
    assert "balance_short" in harness.refusal_of("try", "freeze", orders["b"], "b")


@pytest.mark.parametrize(
    ("second", "code"),
    [(harnesses.an_order(7), "order_exists"), (harnesses.an_order(8, buyer=13), "buyer_blocked")],
    ids=["same id", "blocked buyer"],
)
def test_batch_of_new_orders_refuses_only_the_order_at_fault(
    harness_of: HarnessOf, second: dict[str, object], code: str
) -> None:
    harness = harness_of(harnesses.ORDER)
    orders = {"a": harnesses.an_order(7), "b": second}

    assert harness.call_batch("try", "create", orders) == dict.fromkeys(orders, RUN_INDIVIDUALLY)
    assert harness.rows("orders")["orders"] == []
    assert harness.call("try", "create", orders["a"], "a") == Ok()
    assert code in harness.refusal_of("try", "create", orders["b"], "b")


def test_batch_confirms_paid_and_unpaid_orders_of_two_shards(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    orders = {
        "a": harnesses.an_order(7),
        "b": harnesses.an_order(8, buyer=2) | {"money_paid_cents": 1100},
        "c": harnesses.an_order(9, buyer=3),
    }

    for operation in "try", "confirm":
        assert harness.call_batch(operation, "create", orders) == dict.fromkeys(orders, Ok())

    rows = harness.rows("orders")["orders"]
    assert {(row["payment_order_id"], row["status"], row["visible"]) for row in rows} == {
        (7, Status.CREATED, Visible.NORMAL),
        (8, Status.PAID, Visible.NORMAL),
        (9, Status.CREATED, Visible.NORMAL),
    }


def test_batch_adds_points_of_each_order_once(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.MEMBER)

    def deliver(*orders: tuple[str, int, int]) -> list[Any]:
        requests = {
            xid: {"order_id": order_id, "user_id": user_id, "points": 5, "growth": 3}
            for xid, order_id, user_id in orders
        }
        return list(harness.call_batch("deliver", "add_points", requests, Kind.MESSAGE).values())

    first = deliver(("a", 1, 7), ("b", 2, 7), ("c", 2, 7), ("d", 3, 8))
    second = deliver(("e", 4, 7), ("f", 5, 9))

    refused = Refused("already_earned: order 2 has earned its points")
    assert first == [Ok(), Ok(), refused, Ok()]
    assert second == [Ok(), Ok()]
    earned = {
        row["user_id"]: (row["points"], row["growth"]) for row in harness.rows("member")["member"]
    }
    assert earned == {7: (15, 9), 8: (5, 3), 9: (5, 3)}


@dataclass(frozen=True)
class Mix:
    """An action, and a function that returns random requests for the same rows."""

    verb: str
    harness: Fixture
    request: Callable[[random.Random], dict[str, Any]]

    def __str__(self) -> str:
        return f"{self.harness.name}.{self.verb}"


MIXES = [
    Mix(
        "reserve",
        harnesses.INVENTORY,
        lambda chance: (
            _reserve(
                chance.randint(1, 30),
                *((sku_id, chance.randint(1, 3)) for sku_id in chance.sample((1, 2, 3), 2)),
            )
            if chance.random() < 0.2
            else _reserve(chance.randint(1, 30), (chance.choice((1, 2)), chance.randint(1, 3)))
        ),
    ),
]


def _kept(harness: ParticipantHarness) -> dict[str, list[str]]:
    """All rows, without their times and ids."""
    return {
        table: sorted(
            str({key: row[key] for key in row if key != "id" and not key.endswith("_time")})
            for row in rows
        )
        for table, rows in harness.rows().items()
    }


def _asked(harness: ParticipantHarness, mix: Mix, seed: int, together: bool) -> list[Any]:
    """Try random orders, confirm some of the successful ones and cancel the rest."""
    harness.clear()
    mix.harness.fill(harness)
    chance = random.Random(seed)
    requests = {f"x{number:02}": mix.request(chance) for number in range(12)}

    def ask(operation: str, chosen: Requests) -> dict[str, Any]:
        if together and chosen and operation != "cancel":
            answers = _answers(harness, operation, mix.verb, chosen)
        else:
            answers = {xid: harness.call(operation, mix.verb, chosen[xid], xid) for xid in chosen}
        # A reason names the stock that was left, which depends on when the call has run.
        return {
            xid: Refused("") if isinstance(answer, Refused) else answer
            for xid, answer in answers.items()
        }

    tried = ask("try", requests)
    done = {xid: requests[xid] for xid in requests if isinstance(tried[xid], Ok)}
    confirmed = {xid: done[xid] for xid in done if chance.random() < 0.5}
    cancelled = {xid: done[xid] for xid in done if xid not in confirmed}
    return [tried, ask("confirm", confirmed), ask("cancel", cancelled), ask("try", requests)]


@pytest.mark.parametrize("mix", MIXES, ids=str)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.long
def test_batch_gives_the_same_results_as_individual_calls(
    harness_of: HarnessOf, mix: Mix, seed: int
) -> None:
    harness = harness_of(mix.harness)

    alone = _asked(harness, mix, seed, together=False), _kept(harness)
    together = _asked(harness, mix, seed, together=True), _kept(harness)

    assert together == alone
    assert any(isinstance(expected, Ok) for expected in alone[0][0].values())
    assert any(isinstance(expected, Refused) for expected in alone[0][0].values())
