"""The effects and the refusals of each action of the shop."""

from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy.exc import DBAPIError
from trypact import Decision, Kind
from trypact._call import Ok

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

HarnessOf = Callable[[Fixture], ParticipantHarness]


# ---------------------------------------------------------------- inventory


def _reserve(quantity: int, sku_id: int = 1, order_id: int = 7) -> dict[str, Any]:
    return {"order_id": order_id, "lines": [{"sku_id": sku_id, "quantity": quantity}]}


def _places(harness: ParticipantHarness) -> list[tuple[int, int, int]]:
    """(available, reserved, sold) of sku 1 in both warehouses."""
    rows = [row for row in harness.rows("stock")["stock"] if row["sku_id"] == 1]
    return [(row["available"], row["reserved"], row["sold"]) for row in rows]


@pytest.mark.parametrize(
    ("quantity", "held"),
    [
        (1, [(1, 1)]),
        (3, [(1, 3)]),
        # One warehouse that has enough is better than two.
        (4, [(2, 4)]),
        (5, [(1, 3), (2, 2)]),
        (7, [(1, 3), (2, 4)]),
    ],
)
def test_inventory_reserves_from_one_warehouse_when_possible(
    harness_of: HarnessOf, quantity: int, held: list[tuple[int, int]]
) -> None:
    harness = harness_of(harnesses.INVENTORY)
    assert harness.call("try", "reserve", _reserve(quantity)) == Ok()
    details = harness.rows()["stock_work_detail"]
    assert sorted((row["warehouse_id"], row["quantity"]) for row in details) == held
    for warehouse_id, pieces in held:
        assert _places(harness)[warehouse_id - 1][1] == pieces


def test_inventory_refuses_the_whole_order_when_one_line_is_short(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    before = harness.rows()
    request = _reserve(8)
    request["lines"].insert(0, {"sku_id": 2, "quantity": 1})
    reason = harness.refusal_of("try", "reserve", request)
    assert reason == "out_of_stock: tea has only 7 pieces left"
    assert harness.rows() == before


def test_inventory_refuses_unknown_goods(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    reason = harness.refusal_of("try", "reserve", _reserve(1, sku_id=3))
    assert reason == "unknown_goods: sku 3 is not stocked"


def test_inventory_moves_pieces_from_reserved_to_sold_and_back(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.confirm("reserve", _reserve(5), "a")
    assert _places(harness) == [(0, 3, 0), (2, 2, 0)]
    harness.confirm("deduct", {"order_id": 7}, "b")
    assert _places(harness) == [(0, 0, 3), (2, 0, 2)]
    assert "not_locked" in harness.refusal_of("try", "release", {"order_id": 7}, "c")
    harness.confirm("return", _reserve(4), "d")
    assert _places(harness) == [(3, 0, 0), (3, 0, 1)]
    harness.confirm("write_off", _reserve(1), "e")
    assert _places(harness) == [(3, 0, 0), (3, 0, 0)]
    assert [row["written_off"] for row in harness.rows("stock")["stock"]] == [0, 1, 0]
    log = harness.rows("goods_log")["goods_log"]
    assert [row["movement"] for row in log] == [
        *(name for name in ("reserve", "lock", "deduct", "return") for _ in range(2)),
        "write_off",
    ]


def test_inventory_sells_the_stock_of_a_paid_order_at_once(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.confirm("reserve", _reserve(5) | {"paid": True}, "a")
    assert _places(harness) == [(0, 0, 3), (2, 0, 2)]
    harness.confirm("return", _reserve(5), "b")
    assert _places(harness) == [(3, 0, 0), (4, 0, 0)]


def test_inventory_takes_back_at_most_the_sold_pieces(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.confirm("reserve", _reserve(5), "a")
    assert harness.refusal_of("try", "return", _reserve(1), "b").startswith(
        "not_sold: order 7 has 0 sold pieces of sku 1, 1 were"
    )
    harness.confirm("deduct", {"order_id": 7}, "c")
    harness.result_of("try", "return", _reserve(2), "d")
    assert harness.retry_reason_of("try", "write_off", _reserve(1), "e").endswith("7 is changed")
    harness.result_of("confirm", "return", _reserve(2), "d")
    assert "has 3 sold pieces of sku 1" in harness.refusal_of("try", "return", _reserve(4), "f")


def test_inventory_retries_a_move_while_another_is_undecided(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.result_of("try", "reserve", _reserve(5), "a")
    reason = harness.retry_reason_of("try", "release", {"order_id": 7}, "b")
    assert reason == "the stock of order 7 is reserved"
    harness.result_of("confirm", "reserve", _reserve(5), "a")
    harness.result_of("try", "deduct", {"order_id": 7}, "c")
    reason = harness.retry_reason_of("try", "release", {"order_id": 7}, "b")
    assert reason == "the stock of order 7 is deducting"
    assert harness.refusal_of("try", "release", {"order_id": 8}, "d").startswith("nothing_held")


@pytest.mark.parametrize("second", ["confirm", "cancel"])
@pytest.mark.parametrize("verb", ["deduct", "release"])
def test_inventory_accepts_a_repeated_move_without_effect(
    harness_of: HarnessOf, verb: str, second: str
) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.confirm("reserve", _reserve(5), "a")
    harness.confirm(verb, {"order_id": 7}, "b")
    before = harness.rows()
    harness.result_of("try", verb, {"order_id": 7}, "c")
    harness.result_of(second, verb, {"order_id": 7}, "c")
    assert harness.rows() == before


def test_inventory_accepts_the_confirm_of_a_repeated_deduction_after_a_return(
    harness_of: HarnessOf,
) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.confirm("reserve", _reserve(5) | {"paid": True}, "a")
    harness.result_of("try", "deduct", {"order_id": 7}, "b")
    harness.confirm("return", _reserve(5), "c")
    harness.result_of("confirm", "deduct", {"order_id": 7}, "b")
    assert _places(harness) == [(3, 0, 0), (4, 0, 0)]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([], "number of lines must be between 1 and 50, got 0"),
        (
            [{"sku_id": n + 1, "quantity": 1} for n in range(51)],
            "number of lines must be between 1 and 50, got 51",
        ),
        (
            [{"sku_id": 1, "quantity": 1}] * 2,
            "lines.sku_id must not contain duplicates, got 1 twice",
        ),
        ([{"sku_id": 1, "quantity": 0}], "lines[0]: quantity must be between 1 and 10000, got 0"),
        ([{"sku_id": 1, "quantity": -3}], "lines[0]: quantity must be between 1 and 10000, got -3"),
        ([{"sku_id": 1, "quantity": 10_001}], "must be between 1 and 10000, got 10001"),
        ([{"sku_id": 1, "quantity": 1.5}], "lines[0].quantity is a number, not an integer"),
        ([{"sku_id": 1, "quantity": "2"}], "lines[0].quantity is a string, not an integer"),
        ([{"sku_id": 1, "quantity": True}], "lines[0].quantity is a boolean, not an integer"),
        (
            [{"sku_id": 2**53, "quantity": 1}],
            "lines[0]: sku_id must be between 1 and 9007199254740991, got 9007199254740992",
        ),
    ],
)
def test_inventory_rejects_invalid_lines_with_the_allowed_values(
    harness_of: HarnessOf, lines: list[Any], expected: str
) -> None:
    harness = harness_of(harnesses.INVENTORY)
    assert expected in harness.refusal_of("try", "reserve", {"order_id": 7, "lines": lines})


def test_inventory_reserves_the_maximum_order(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.INVENTORY)
    for number in range(100, 150):
        harness.insert(
            "goods", sku_id=number, shop_id=11, goods_name="x", list_price_cents=1, price_cents=1
        )
        harness.insert("stock", sku_id=number, warehouse_id=1, available=10_000, total=10_000)
    lines = [{"sku_id": number, "quantity": 10_000} for number in range(100, 150)]
    harness.result_of("try", "reserve", {"order_id": 7, "lines": lines})
    assert sum(row["reserved"] for row in harness.rows("stock")["stock"]) == 500_000


@pytest.mark.parametrize(
    "values",
    [
        {"available": -1, "total": -1},
        {"available": 1, "reserved": -1, "total": 0},
        {"available": 1, "reserved": 1, "total": 1},
    ],
)
def test_stock_table_rejects_inconsistent_rows(
    harness_of: HarnessOf, values: dict[str, int]
) -> None:
    harness = harness_of(harnesses.INVENTORY)
    with pytest.raises(DBAPIError, match="stock_"):
        harness.insert("stock", sku_id=2, warehouse_id=2, **values)


@pytest.mark.parametrize("operation", ["confirm", "cancel"])
@pytest.mark.parametrize(
    ("setting", "verb", "request_", "statement"),
    [
        (harnesses.INVENTORY, "reserve", _reserve(5), "DELETE FROM stock_work_detail"),
        (
            harnesses.COUPON,
            "use",
            {"order_id": 7, "user_id": 1, "coupon_id": 11, "price_cents": 800},
            "UPDATE coupon SET order_id = 8 WHERE coupon_id = 11",
        ),
        (
            harnesses.BALANCE,
            "freeze",
            {"order_id": 7, "user_id": 1, "amount": 10},
            "UPDATE account SET money_frozen_cents = 9, money_deposited_cents = 999",
        ),
        (harnesses.ORDER, "create", harnesses.an_order(), "UPDATE orders SET status_ex = 0"),
    ],
    ids=lambda value: value.name if isinstance(value, Fixture) else None,
)
def test_confirm_is_refused_when_the_reservation_was_changed_by_hand(
    harness_of: HarnessOf,
    operation: str,
    setting: Fixture,
    verb: str,
    request_: Any,
    statement: str,
) -> None:
    harness = harness_of(setting)
    harness.result_of("try", verb, request_)
    with harness.engine.begin() as connection:
        connection.exec_driver_sql(statement)
    before = harness.rows()
    assert harness.refusal_of(operation, verb, request_).startswith("reservation_lost: ")
    assert harness.rows() == before


def test_release_does_not_restore_stock_taken_from_the_reservation(
    harness_of: HarnessOf,
) -> None:
    harness = harness_of(harnesses.INVENTORY)
    harness.result_of("try", "reserve", _reserve(3))
    with harness.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE stock SET reserved = 0, total = 0 WHERE reserved = 3")
    assert harness.refusal_of("cancel", "reserve", _reserve(3)) == (
        "reservation_lost: sku 1 in warehouse 1 was changed after its Try"
    )


# ---------------------------------------------------------------- coupon


def _use(coupon_id: int = 11, user_id: int = 1, order_id: int = 7) -> dict[str, int]:
    return {
        "order_id": order_id,
        "user_id": user_id,
        "coupon_id": coupon_id,
        "price_cents": 800,
    }


def test_coupon_is_locked_then_used_then_returned(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.COUPON)
    assert harness.result_of("try", "use", _use(), "a") == b'{"coupon_price_cents":500}'
    held = harness.rows("coupon")["coupon"][0]
    assert (held["state"], held["order_id"], held["used_time"]) == ("locked", 7, None)
    harness.result_of("confirm", "use", _use(), "a")
    used = harness.rows("coupon")["coupon"][0]
    assert (used["state"], used["order_id"]) == ("used", 7)
    assert used["used_time"] is not None
    harness.confirm("give_back", {"order_id": 7, "coupon_id": 11}, "b")
    free = harness.rows("coupon")["coupon"][0]
    assert (free["state"], free["order_id"], free["used_time"]) == ("free", None, None)


def test_coupon_refuses_unknown_foreign_locked_and_used_coupons(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.COUPON)
    assert (
        harness.refusal_of("try", "use", _use(99), "a") == "unknown_coupon: there is no coupon 99"
    )
    assert harness.refusal_of("try", "use", _use(user_id=2), "b").startswith("foreign_coupon: ")
    harness.result_of("try", "use", _use(), "c")
    held = "coupon_used: coupon 11 is held for order 7"
    assert harness.refusal_of("try", "use", _use(order_id=8), "d") == held
    harness.result_of("confirm", "use", _use(), "c")
    used = "coupon_used: coupon 11 was used for order 7"
    assert harness.refusal_of("try", "use", _use(order_id=8), "e") == used


def test_coupon_refuses_an_expired_coupon(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.COUPON)
    # In 1970 and in 36812.
    for coupon_id, expire_time in ((13, 1), (14, 2**40)):
        harness.insert(
            "coupon",
            coupon_id=coupon_id,
            coupon_price_cents=500,
            user_id=1,
            expire_time=expire_time,
        )
    refused = harness.refusal_of("try", "use", _use(13), "a")
    assert refused == "coupon_expired: coupon 13 has expired"
    harness.result_of("try", "use", _use(14), "b")


@pytest.mark.parametrize(
    ("terms", "price_cents", "expected"),
    [
        ({"least_cents": 801}, 800, "needs goods for 8.01 yuan, the order has 8.00"),
        ({"shop_id": 12}, 0, "needs goods of shop 12 for 0.01 yuan, the order has 0.00"),
        ({"least_cents": 800, "shop_id": 12}, 800, None),
    ],
)
def test_coupon_refuses_goods_below_its_least_price(
    harness_of: HarnessOf, terms: dict[str, int], price_cents: int, expected: str | None
) -> None:
    harness = harness_of(harnesses.COUPON)
    harness.insert("coupon", coupon_id=13, coupon_price_cents=500, user_id=1, **terms)
    use = _use(13) | {"price_cents": price_cents}
    if expected is None:
        harness.result_of("try", "use", use)
    else:
        reason = harness.refusal_of("try", "use", use)
        assert reason == f"coupon_minimum: coupon 13 {expected}"


def test_coupon_is_returned_only_by_the_order_that_used_it(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.COUPON)
    assert harness.refusal_of("try", "give_back", {"order_id": 7, "coupon_id": 11}, "a")
    harness.confirm("use", _use(), "b")
    reason = harness.refusal_of("try", "give_back", {"order_id": 8, "coupon_id": 11}, "c")
    assert reason == "coupon_not_used: the order did not use this coupon"


# ---------------------------------------------------------------- balance


def _freeze(amount: int, user_id: int = 1, order_id: int = 7) -> dict[str, int]:
    return {"order_id": order_id, "user_id": user_id, "amount": amount}


def _money(harness: ParticipantHarness) -> tuple[int, int, int]:
    row = harness.one("account")
    return row["money_available_cents"], row["money_frozen_cents"], row["money_spent_cents"]


def test_balance_freezes_spends_and_refunds_with_log_entries(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    harness.result_of("try", "freeze", _freeze(1000), "a")
    assert _money(harness) == (0, 1000, 0)
    harness.result_of("confirm", "freeze", _freeze(1000), "a")
    assert _money(harness) == (0, 0, 1000)
    harness.confirm("refund", {"order_id": 7, "amount": 400}, "b")
    assert _money(harness) == (400, 0, 600)
    log = [
        (r["money_log_type"], r["use_money_cents"]) for r in harness.rows("money_log")["money_log"]
    ]
    assert log == [(1, 1000), (2, 400)]


def test_balance_keeps_coins_separate_from_money(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    harness.confirm("freeze_coins", _freeze(50), "a")
    harness.confirm("freeze", _freeze(10), "b")
    harness.confirm("refund_coins", {"order_id": 7, "amount": 20}, "c")
    row = harness.one("account")
    assert _money(harness) == (990, 0, 10)
    assert (row["coins_available"], row["coins_frozen"], row["coins_spent"]) == (20, 0, 30)
    log = [(r["money_log_type"], r["use_coins"]) for r in harness.rows("coin_log")["coin_log"]]
    assert log == [(1, 50), (2, 20)]


def test_balance_refuses_overdraft_and_unknown_accounts(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    before = harness.rows()
    short = "balance_short: user 1 has 10.00 yuan available, 10.01 yuan were requested"
    assert harness.refusal_of("try", "freeze", _freeze(1001), "a") == short
    assert harness.refusal_of("try", "freeze", _freeze(1, user_id=2), "b").startswith(
        "no_account: "
    )
    assert harness.refusal_of("try", "freeze_coins", _freeze(51), "c").startswith("balance_short: ")
    assert harness.rows() == before


@pytest.mark.parametrize("amount", [0, -1, 10**12 + 1])
def test_balance_rejects_invalid_amounts(harness_of: HarnessOf, amount: int) -> None:
    harness = harness_of(harnesses.BALANCE)
    reason = harness.refusal_of("try", "freeze", _freeze(amount))
    assert f"amount must be between 1 and 1000000000000, got {amount}" in reason


def test_refunds_never_exceed_the_amount_spent_when_concurrent(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    assert harness.refusal_of("try", "refund", {"order_id": 7, "amount": 1}).startswith(
        "refund_too_large"
    )
    harness.confirm("freeze", _freeze(100), "a")
    harness.result_of("try", "refund", {"order_id": 7, "amount": 60}, "b")
    reason = harness.refusal_of("try", "refund", {"order_id": 7, "amount": 41}, "c")
    assert reason == "refund_too_large: the refunds exceed the money that the order spent"
    harness.confirm("refund", {"order_id": 7, "amount": 40}, "d")
    harness.result_of("confirm", "refund", {"order_id": 7, "amount": 60}, "b")
    assert _money(harness) == (1000, 0, 0)


def test_account_table_rejects_inconsistent_rows(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.BALANCE)
    with pytest.raises(DBAPIError, match="account_money_sum"):
        harness.insert("account", user_id=2, money_available_cents=1)
    with pytest.raises(DBAPIError, match="account_coins_available"):
        harness.insert("account", user_id=2, coins_available=-1, coins_deposited=-1)


# ---------------------------------------------------------------- order


def payment_order(harness: ParticipantHarness) -> dict[str, Any]:
    """The order of level 1. The orders below it have the same status."""
    first, *below = harness.rows("orders")["orders"]
    assert first["level"] == 1
    assert {(row["status"], row["status_ex"], row["visible"]) for row in below} == {
        (first["status"], first["status_ex"], first["visible"])
    }
    return first


def _coupon(shop_id: int, discount_cents: int) -> dict[str, int]:
    return {"coupon_id": 11, "shop_id": shop_id, "discount_cents": discount_cents}


def _fee(shop_id: int, ship_expense_cents: int = 600) -> dict[str, int]:
    return {"shop_id": shop_id, "ship_expense_cents": ship_expense_cents}


def test_order_of_several_shops_has_three_levels(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    goods = ((11, 1, 1, 8900, 7900), (12, 3, 2, 1600, 1600), (11, 2, 3, 2400, 1950))
    items = [
        {
            "shop_id": shop_id,
            "sku_id": sku_id,
            "title": "tea",
            "quantity": quantity,
            "price_cents": price,
            "now_price_cents": now_price,
        }
        for shop_id, sku_id, quantity, price, now_price in goods
    ]
    coupons = [
        {"coupon_id": 21, "shop_id": 11, "discount_cents": 1250},
        {"coupon_id": 20, "shop_id": 0, "discount_cents": 500},
    ]
    order = harnesses.an_order() | {"items": items, "coupons": coupons, "coins_paid": 300}
    order["shipping"] = [{"shop_id": 12, "ship_expense_cents": 600}]
    harness.confirm("create", order, "a")

    columns = ("order_id", "parent_order_id", "coupon_id", "sku_id", "quantity")
    amounts = ("promotion_amount_cents", "price_cents", "cost_cents", "ship_expense_cents")
    rows = [
        tuple(row[name] for name in (*columns, *amounts))
        for row in harness.rows("orders")["orders"]
    ]
    assert rows == [
        (7, 0, 20, 0, 6, 500, 15200, 15200, 600),
        (1007, 7, 21, 0, 4, 1250, 12500, 12102, 0),
        (2007, 1007, None, 1, 1, 1000, 7900, 6953, 0),
        (3007, 1007, None, 2, 3, 1350, 5850, 5149, 0),
        (4007, 7, None, 0, 2, 0, 3200, 3098, 600),
        (5007, 4007, None, 3, 2, 0, 3200, 3098, 0),
    ]
    assert [row["order_id"] for row in harness.rows("item_order_ex")["item_order_ex"]] == [
        2007, 3007, 5007,
    ]  # fmt: skip
    assert payment_order(harness)["pay_amount_cents"] == 15200 + 600 - 300 - 600


def test_order_is_not_confirmed_when_one_of_its_levels_is_missing(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.result_of("try", "create", harnesses.an_order())
    with harness.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM item_order_ex")
        connection.exec_driver_sql("DELETE FROM orders WHERE level = 3")
    reason = harness.refusal_of("confirm", "create", harnesses.an_order())
    assert reason == "reservation_lost: order 7 was changed after its Try"


def test_order_is_visible_only_after_confirm(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.result_of("try", "create", harnesses.an_order())
    row = payment_order(harness)
    assert (row["status"], row["status_ex"], row["visible"]) == (0, 1, 99)
    assert (row["price_cents"], row["pay_amount_cents"], row["quantity"]) == (1100, 500, 2)
    harness.result_of("confirm", "create", harnesses.an_order())
    row = payment_order(harness)
    assert (row["status"], row["status_ex"], row["visible"]) == (0, 0, 0)
    assert harness.one("item_order_ex")["now_price_cents"] == 800


def test_order_rejects_illegal_status_changes(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    pay, end = harnesses.PAYMENT, {"order_id": 7, "reason": "no"}
    assert harness.refusal_of("try", "pay", pay, "a").startswith("unknown_order: ")
    harness.result_of("try", "create", harnesses.an_order(), "b")
    assert harness.retry_reason_of("try", "pay", pay, "c").endswith("changes order 7: INIT")
    harness.result_of("confirm", "create", harnesses.an_order(), "b")
    harness.result_of("try", "pay", pay, "e")
    assert harness.retry_reason_of("try", "cancel", end, "f").endswith("changes order 7: PAYING")
    harness.result_of("confirm", "pay", pay, "e")
    assert payment_order(harness)["status"] == 2
    assert payment_order(harness)["pay_id"] == 70
    assert harness.refusal_of("try", "pay", pay, "g").startswith("illegal_pay: order 7 is paid")
    assert harness.refusal_of("try", "cancel", end, "h").startswith(
        "illegal_cancel: order 7 is paid"
    )
    harness.confirm("refund", harnesses.a_refund(), "i")
    assert payment_order(harness)["status"] == 5
    log = harness.rows("order_operate_log")["order_operate_log"]
    assert [row["operate_type"] for row in log] == ["create", "pay", "refund"]
    assert [row["xid"] for row in log] == ["b", "e", "i"]
    assert '"status": "PAID"' in log[-1]["before"]
    assert '"status": "CLOSED"' in log[-1]["after"]


def test_order_payment_succeeds_after_a_cancelled_cancellation(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "a")
    end = {"order_id": 7, "reason": "by the buyer"}
    harness.result_of("try", "cancel", end, "b")
    harness.retry_reason_of("try", "pay", harnesses.PAYMENT, "c")
    harness.result_of("cancel", "cancel", end, "b")
    harness.confirm("pay", harnesses.PAYMENT, "c")
    assert payment_order(harness)["status"] == 2


def test_order_refuses_a_payment_of_another_amount(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "a")
    reason = harness.refusal_of("try", "pay", harnesses.PAYMENT | {"amount_cents": 499}, "b")
    assert reason == "wrong_amount: order 7 costs 5.00 yuan, 4.99 were paid"


def test_order_without_an_open_amount_is_paid_at_once(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order() | {"money_paid_cents": 1100}, "a")
    row = payment_order(harness)
    assert (row["status"], row["status_ex"], row["visible"]) == (2, 0, 0)
    assert row["pay_time"] is not None


@pytest.mark.parametrize("is_paid", [False, True])
def test_order_timer_requests_the_cancellation_of_unpaid_orders(
    harness_of: HarnessOf, is_paid: bool
) -> None:
    harness = harness_of(harnesses.ORDER)
    harness.confirm("create", harnesses.an_order(), "a")
    if is_paid:
        harness.confirm("pay", harnesses.PAYMENT, "b")
    assert harness.call("deliver", "expire", {"order_id": 7}, "c", Kind.MESSAGE) == Ok()
    requested = harness.rows("trypact_outbox")["trypact_outbox"]
    assert [(row["topic"], row["message_key"]) for row in requested] == (
        [("order.cancel_timer", "")] if is_paid else [("order.cancel", "7")]
    )


def test_order_refuses_large_orders_blocked_buyers_and_used_numbers(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    many = harnesses.an_order(quantity=101)
    assert harness.refusal_of("try", "create", many, "a") == (
        "order_limit: one order can have at most 100 pieces, not 101"
    )
    blocked = harnesses.an_order(buyer=13)
    assert harness.refusal_of("try", "create", blocked, "b") == (
        "buyer_blocked: user 13 (returned bricks)"
    )
    harness.result_of("try", "create", harnesses.an_order(quantity=100), "c")
    assert harness.refusal_of("try", "create", harnesses.an_order(), "d").startswith(
        "order_exists: "
    )


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"items": []}, "number of items must be between 1 and 50, got 0"),
        ({"money_paid_cents": 1101}, "coins together exceed the price by 0.01 yuan"),
        (
            {"money_paid_cents": 1100, "coins_paid": 1},
            "coins together exceed the price by 0.01 yuan",
        ),
        ({"coupons": [_coupon(0, 1601)]}, "the price of the discounted goods, got 1601"),
        ({"coupons": [_coupon(12, 1)]}, "the price of the discounted goods, got 1"),
        (
            {"coupons": [_coupon(0, 1), _coupon(11, 1600)]},
            "must be at most 0, the price of the discounted goods",
        ),
        ({"coupons": [_coupon(11, 1), _coupon(11, 1)]}, "coupons cannot be combined"),
        (
            {"money_paid_cents": -1},
            "money_paid_cents must be between 0.00 and 10000000000.00 yuan, got -0.01 yuan",
        ),
        (
            {"coupons": [_coupon(0, -1)]},
            "discount_cents must be between 0.00 and 10000000000.00 yuan, got -0.01 yuan",
        ),
        (
            {"coupons": [_coupon(0, 1) | {"coupon_id": 0}]},
            "coupon_id must be between 1 and 9007199254740991, got 0",
        ),
        ({"buyer_user_id": 0}, "buyer_user_id must be between 1 and 9007199254740991, got 0"),
        (
            {"shipping": [_fee(12)]},
            "shipping.shop_id must be a shop that sells one of the items, got 12",
        ),
        (
            {"shipping": [_fee(11), _fee(11)]},
            "shipping.shop_id must not contain duplicates, got 11 twice",
        ),
        (
            {"shipping": [_fee(11, 0)]},
            "ship_expense_cents must be between 0.01 and 10000000000.00 yuan, got 0.00 yuan",
        ),
    ],
)
def test_order_rejects_inconsistent_amounts(
    harness_of: HarnessOf, change: dict[str, Any], expected: str
) -> None:
    harness = harness_of(harnesses.ORDER)
    assert expected in harness.refusal_of("try", "create", harnesses.an_order() | change)


# ---------------------------------------------------------------- member and notification


def test_member_adds_points_once_per_order(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.MEMBER)
    request = {"order_id": 7, "user_id": 1, "points": 11, "growth": 10}
    for _ in range(2):
        assert isinstance(harness.call("deliver", "add_points", request, "a", Kind.MESSAGE), Ok)
    other = request | {"order_id": 8}
    assert isinstance(harness.call("deliver", "add_points", other, "b", Kind.MESSAGE), Ok)
    assert harness.one("member") == {"user_id": 1, "points": 22, "growth": 20}
    assert len(harness.rows("points_log")["points_log"]) == 2
    again = harness.call("deliver", "add_points", request, "c", Kind.MESSAGE)
    assert not isinstance(again, Ok)
    assert harness.one("member")["points"] == 22


@pytest.mark.parametrize(
    ("decision", "expected"),
    [(Decision.CONFIRM, "has been placed"), (Decision.CANCEL, "could not be placed")],
)
def test_notification_is_sent_once_and_matches_the_decision(
    harness_of: HarnessOf, decision: Decision, expected: str
) -> None:
    harness = harness_of(harnesses.NOTIFICATION)
    for _ in range(2):
        harness.call("deliver", "send", {"order_id": 7, "user_id": 1}, "a", Kind.NOTICE, decision)
    assert expected in harness.one("sent_log")["text"]


@pytest.mark.parametrize(
    "flow",
    [
        "order.pay",
        "order.reprice",
        "order.cancel",
        "order.refund",
        "order.return.agreed",
        "order.return.rejected",
        "order.ship",
        "order.receive",
        "payment.refund",
    ],
)
def test_notification_has_a_text_for_each_flow(harness_of: HarnessOf, flow: str) -> None:
    harness = harness_of(harnesses.NOTIFICATION)
    request = {"order_id": 7, "user_id": 1, "flow": flow}
    harness.call("deliver", "send", request, "a", Kind.NOTICE, Decision.CONFIRM)
    assert "order 7" in harness.one("sent_log")["text"]


def test_notification_of_a_refund_cannot_have_another_text(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.NOTIFICATION)
    request = {"order_id": 7, "user_id": 1, "flow": "order.cancel"}
    harness.call("deliver", "send_refund", request, "a", Kind.NOTICE, Decision.CONFIRM)
    assert harness.one("sent_log")["text"] == "Your payment of order 7 has been refunded."
