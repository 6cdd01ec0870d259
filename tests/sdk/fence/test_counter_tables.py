"""Counters on the tables that applications have: totals, NULL, flags, and amounts of zero."""

import itertools
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa
from trypact import counter
from trypact._call import Ok, Refused
from trypact._enums import Kind
from trypact.errors import ParticipantError

from tests.sdk.fence.counters import (
    DATABASES,
    FENCES,
    FREE,
    MOVE,
    NAMES,
    SERVERS,
    TOTAL,
    Move,
    Order,
    balances,
    codes,
    create,
    declare,
    in_each_mode,
    instance,
    instance_of_file,
    new_message,
    new_try,
    start,
    then,
)
from tests.sdk.fence.inventory import Inventory, on
from tests.support.pages import sections


@on(FENCES)
def test_counter_sells_only_the_total_minus_the_reservations(inventory: Inventory) -> None:
    create(inventory, 10)
    sell = declare(inventory, counter.take("purse", **TOTAL))

    for answer in in_each_mode(inventory):
        inventory.sql("UPDATE purse SET free = 10, held = 6")
        tries = [new_try(sell, Move(1, n)) for n in (3, 1, 5, 10**30)]
        assert codes(answer(tries)) == ["ok", "ok", "insufficient", "insufficient"]
        assert answer([new_try(sell, Move(1, 1))]) == [Refused("insufficient")]
        assert balances(inventory) == [(10, 10)]
        assert answer([then("confirm", tries[0]), then("cancel", tries[1])]) == [Ok()] * 2
        assert balances(inventory) == [(7, 6)]


@on(DATABASES)
def test_saga_step_lowers_the_total_and_respects_the_reservations(inventory: Inventory) -> None:
    create(inventory, 10)
    inventory.sql("UPDATE purse SET held = 6")
    shop = instance(inventory, counter.take("purse", **TOTAL), kind="saga")

    for answer in in_each_mode(shop):
        steps = [new_try(MOVE, Move(1, n))._replace(kind=Kind.SAGA) for n in (5, 4)]
        assert answer(steps) == [Refused("insufficient"), Ok()]
        assert balances(inventory) == [(6, 6)]
        assert answer([then("cancel", step) for step in steps]) == [Ok()] * 2
        assert balances(inventory) == [(10, 6)]


@on(DATABASES)
def test_counter_changes_nothing_when_the_application_has_lowered_a_column(
    inventory: Inventory,
) -> None:
    is_mysql = inventory.store.observer.name == "mysql"
    create(inventory, 10, type_="INT UNSIGNED" if is_mysql else "INT")
    sell = declare(inventory, counter.take("purse", **TOTAL))
    tried = new_try(sell, Move(1, 4))
    assert inventory.answers(tried) == [Ok()]

    for total, held, short in [(3, 4, "free"), (4, 3, "held")]:
        inventory.sql(f"UPDATE purse SET free = {total}, held = {held}")
        for answer in in_each_mode(inventory):
            answers = answer(
                [
                    then("confirm", tried),
                    new_try(sell, Move(1, 2)),
                    new_try(sell, Move(1, 2**31 - 1)),
                ]
            )
            assert codes(answers) == ["insufficient"] * 3
            assert f"{short} is less than the amount for id=1 in purse" in answers[0].reason
        assert balances(inventory) == [(total, held)]


@on(FENCES)
def test_null_amount_is_refused_and_null_reservation_counts_as_zero(inventory: Inventory) -> None:
    create(inventory, "NULL", 0, 0)
    take, hold, sell = (
        declare(inventory, counter.take("purse", **names)) for names in (NAMES, FREE, TOTAL)
    )
    add = declare(inventory, counter.add("purse", **NAMES))

    for answer in in_each_mode(inventory):
        refusals = answer([new_try(verb, Move(1, 1)) for verb in (take, hold, sell, add)])
        assert codes(refusals) == ["null_amount"] * 4
        assert "purse" not in str(refusals)

        inventory.sql("UPDATE purse SET free = 5, held = NULL WHERE id > 1")
        held, sold, added = (
            new_try(hold, Move(2, 5)),
            new_try(sell, Move(3, 5)),
            new_try(add, Move(3, 1)),
        )
        assert answer([held, sold, added]) == [Ok()] * 3
        assert balances(inventory) == [(None, 0), (0, 5), (5, 5)]

        inventory.sql("UPDATE purse SET free = NULL")
        stuck = answer([then("cancel", held), then("confirm", sold), then("confirm", added)])
        assert codes(stuck) == ["null_amount"] * 3
        assert all("purse" in one.reason for one in stuck)
        assert balances(inventory) == [(None, 0), (None, 5), (None, 5)]


class State(Enum):
    OPEN = "it's 100% :open\\"


FLAGS = "active BOOLEAN, shown SMALLINT, site INT, state VARCHAR(20), deleted DATE"
WHERE: dict[str, Any] = {
    "active": True,
    "shown": True,
    "site": 7,
    "state": State.OPEN,
    "deleted": None,
}
OTHER_VALUES = {
    "active": "false",
    "shown": "0",
    "site": "NULL",
    "state": "'closed'",
    "deleted": "'2027-01-01'",
}


def create_with_flags(inventory: Inventory) -> None:
    inventory.sql(f"CREATE TABLE purse (id INT PRIMARY KEY, free INT, held INT, {FLAGS})")


@on(FENCES)
def test_only_the_try_requires_the_values_of_where(inventory: Inventory) -> None:
    create_with_flags(inventory)
    insert = sa.text("INSERT INTO purse VALUES (:id, 100, 0, true, 1, 7, :state, NULL)")
    with inventory.store.observer.begin() as connection:
        connection.execute(insert, [{"id": row, "state": State.OPEN.value} for row in range(6)])
    for row, (column, value) in enumerate(OTHER_VALUES.items(), 1):
        inventory.sql(f"UPDATE purse SET {column} = {value} WHERE id = {row}")
    sell = declare(inventory, counter.take("purse", **TOTAL, where=WHERE))
    add = declare(inventory, counter.add("purse", **NAMES, where=WHERE))

    for answer, (verb, n) in itertools.product(in_each_mode(inventory), [(sell, 10), (add, 1)]):
        refusals = answer([new_try(verb, Move(row, n)) for row in range(1, 6)])
        assert codes(refusals) == ["ineligible"] * 5
        assert [
            name for one in refusals for name in (*WHERE, "purse") if name in one.reason
        ] == list(WHERE)

        inventory.sql("UPDATE purse SET active = true WHERE id = 0")
        first, second = (new_try(verb, Move(0, n)) for _ in range(2))
        assert answer([first, second]) == [Ok()] * 2
        inventory.sql("UPDATE purse SET active = false WHERE id = 0")
        assert answer([then("confirm", first), then("cancel", second)]) == [Ok()] * 2

    assert balances(inventory) == [(73, 0), *[(100, 0)] * 5]


@on(DATABASES)
def test_where_fails_the_start_when_it_does_not_fit_its_column(inventory: Inventory) -> None:
    create_with_flags(inventory)
    unfit: list[tuple[str, Any]] = [("gone", None), ("site", "7x"), ("state", 0), ("state", True)]

    for column, value in unfit:
        with pytest.raises(
            ParticipantError, match=f"purse.{column}.*; (use|the table's columns are) "
        ):
            start(instance(inventory, counter.take("purse", **NAMES, where={column: value})))


@on(["postgresql", "asyncpg"])
def test_where_follows_the_enums_and_booleans_of_postgresql(inventory: Inventory) -> None:
    create(inventory, 9)
    inventory.sql("CREATE TYPE realm AS ENUM ('shop', 'outlet')")
    inventory.sql("ALTER TABLE purse ADD realm realm DEFAULT 'shop', ADD active BOOLEAN")

    for realm, code in [("shop", "ok"), ("outlet", "ineligible")]:
        take = declare(inventory, counter.take("purse", **NAMES, where={"realm": realm}))
        assert codes(inventory.answers(new_try(take, Move(1, 1)))) == [code]
    with pytest.raises(ParticipantError, match="is not a boolean"):
        start(instance(inventory, counter.take("purse", **NAMES, where={"active": 2})))


@on(["sqlite", "postgresql"])
def test_key_must_be_unique_without_where(inventory: Inventory) -> None:
    inventory.sql("CREATE TABLE purse (id INT, free INT, deleted DATE, UNIQUE (id, deleted))")
    inventory.sql("CREATE UNIQUE INDEX living ON purse (id) WHERE deleted IS NULL")

    with pytest.raises(ParticipantError, match="is not unique"):
        start(instance(inventory, counter.take("purse", **NAMES, where={"deleted": None})))


@on(FENCES)
def test_amount_of_zero_succeeds_without_its_row(inventory: Inventory) -> None:
    inventory.sql(
        "CREATE TABLE purse (id INT PRIMARY KEY, free INT, held INT, site INT, edits INT)"
    )
    inventory.sql("INSERT INTO purse VALUES (1, 9, 0, 7, 0), (2, NULL, NULL, 8, 0)")
    options: dict[str, Any] = {"where": {"site": 7}, "version": "edits"}
    sell = declare(inventory, counter.take("purse", **TOTAL, **options))
    add = declare(inventory, counter.add("purse", **NAMES, **options))
    basket = declare(inventory, counter.take("purse", **FREE, **options, each="lines"), Order)
    inventory.participant.message("earn", request=Move, handler=counter.add("purse", **NAMES))
    zeros = [Move(row, 0) for row in (1, 2, 99)]

    for answer, end in itertools.product(in_each_mode(inventory), ("confirm", "cancel")):
        tries = [new_try(verb, zero) for verb in (sell, add) for zero in zeros]
        tries += [new_try(basket, Order(lines)) for lines in (zeros, [*zeros, Move(1, 2)])]
        assert answer([*tries, new_message("earn", zeros[2])]) == [Ok()] * 9
        assert answer([then(end, one) for one in tries]) == [Ok()] * 8
        if end == "cancel":
            inventory.sql("UPDATE purse SET free = free + 2 WHERE id = 1")

    assert inventory.sql("SELECT free, held, edits FROM purse ORDER BY id") == [
        (9, 0, 12),
        (None, None, 0),
    ]


class Shape(NamedTuple):
    """The columns of a public project's table, with a row of which 4 are available."""

    columns: str
    values: str
    # The keys of the counter `take` in a file.
    keys: str = 'key = "id", column = "n"'
    available: str = "n"


OF_TOTAL = 'key = "id", total = "n", reserved = "held"'
WITH_WHERE = 'key = "id", column = "n", where = '
# Only the types are restated, under our own names.
FITTING = {
    "postgresql": {
        "saleor_stock": Shape("n INT NOT NULL, held INT NOT NULL", "10, 6", OF_TOTAL, "n - held"),
        "saleor_card": Shape(
            "n NUMERIC(12, 3) NOT NULL, active BOOL NOT NULL",
            "4, true",
            WITH_WHERE + "{ active = true }",
        ),
        "oscar": Shape("n INT CHECK (n >= 0), held INT", "4, NULL", OF_TOTAL, "n - held"),
        "spree": Shape(
            "n INT NOT NULL, deleted TIMESTAMP",
            "4, NULL",
            WITH_WHERE + "{ deleted = { null = true } }",
        ),
        "odoo": Shape("n NUMERIC, held NUMERIC NOT NULL", "10, 6", OF_TOTAL, "n - held"),
    },
    "mysql": {
        "mall": Shape("n INT DEFAULT 0, held INT DEFAULT 0", "10, 6", OF_TOTAL, "n - held"),
        "seata_stock": Shape("n INT DEFAULT 0", "4"),
        "litemall": Shape(
            "n INT NOT NULL, deleted TINYINT(1)", "4, 0", WITH_WHERE + "{ deleted = false }"
        ),
    },
}
REJECTED = {
    "seata_account": (
        Shape("n INT, owner INT", "4, 1", 'key.owner = "id", column = "n"'),
        "is not unique",
    ),
    "woocommerce": (Shape("n TEXT", "'4'"), "not an exact num"),
}
# The application reads a copy of the amount, of which the catalog shows nothing.
WITH_COPY = {
    "medusa": Shape("n NUMERIC, held NUMERIC, raw JSON", "10, 6, '4'", OF_TOTAL, "raw"),
    "laravel_wallet": Shape(
        "n DECIMAL(64, 0) NOT NULL", "4", available="(SELECT SUM(amount) FROM entry)"
    ),
}
ACTIONS = """
[tcc.take]
request = {{ id = "integer", n = "integer" }}
take = {{ table = "{table}", amount = "n", {keys} }}

[tcc.add]
request = {{ id = "integer", n = "integer" }}
add = {{ table = "{table}", amount = "n", key = "id", column = "n" }}
"""


@on(SERVERS)
def test_tables_of_public_projects_behave_as_the_guide_states(
    inventory: Inventory, tmp_path: Path
) -> None:
    def available_after_orders(table: str, shape: Shape) -> int:
        """Cancel an order, sell all 4 pieces, and add 3."""
        inventory.sql(f"CREATE TABLE {table} (id BIGINT PRIMARY KEY, {shape.columns})")
        inventory.sql(f"INSERT INTO {table} VALUES (1, {shape.values})")
        shop = instance_of_file(inventory, tmp_path, ACTIONS.format(table=table, keys=shape.keys))
        assert shop.answers(new_try("take", Move(1, 5))) == [Refused("insufficient")], table
        for verb, n, end in [("take", 1, "cancel"), ("take", 4, "confirm"), ("add", 3, "confirm")]:
            tried = new_try(verb, Move(1, n))
            assert shop.answers(tried) + shop.answers(then(end, tried)) == [Ok()] * 2, table
        return int(inventory.sql(f"SELECT {shape.available} FROM {table}")[0][0])

    inventory.sql("CREATE TABLE entry AS SELECT 4 AS amount")
    for table, shape in FITTING[inventory.store.observer.name].items():
        assert available_after_orders(table, shape) == 3, table
    for table, shape in WITH_COPY.items():
        assert available_after_orders(table, shape) == 4, table
    for table, (shape, error) in REJECTED.items():
        with pytest.raises(ValueError, match=error):
            available_after_orders(table, shape)


def run_recipe(inventory: Inventory, heading: str) -> None:
    tables, code = sections("docs/how-to/counters.md")[heading]
    for table in tables.text.splitlines():
        inventory.sql(table)
    exec(code.text, {"bank": inventory.participant, "Move": Move})


@on(DATABASES)
def test_ledger_of_the_guide_always_sums_up_to_its_balance(inventory: Inventory) -> None:
    run_recipe(inventory, "Balances with a ledger")
    inventory.sql("INSERT INTO wallet VALUES (1, 100)")
    inventory.sql("INSERT INTO entry VALUES (1, 100, 'deposit')")
    steps = [new_try("pay", Move(1, n))._replace(kind=Kind.SAGA) for n in (30, 20, 51, -1)]
    sums = "SELECT (SELECT cents FROM wallet), SUM(cents), COUNT(*) FROM entry"

    assert codes(inventory.answers(*steps)) == ["ok", "ok", "no_money", "no_money"]
    assert inventory.sql(sums) == [(50, 50, 3)]
    assert inventory.answers(*(then("cancel", step) for step in steps[1:])) == [Ok()] * 3
    assert inventory.sql(sums) == [(70, 70, 4)]


@on(DATABASES)
def test_card_of_the_guide_obeys_its_expiry_date_and_its_overdraft(inventory: Inventory) -> None:
    run_recipe(inventory, "Expiry dates and backorders")
    rows = ["9, false, '2999-01-01'", "0, true, NULL", "9, false, '2001-01-01'", "0, false, NULL"]
    for number, row in enumerate(rows):
        inventory.sql(f"INSERT INTO card VALUES ({number}, {row})")
    steps = [new_try("redeem", Move(row, 5))._replace(kind=Kind.SAGA) for row in range(4)]

    assert codes(inventory.answers(*steps)) == ["ok", "ok", "declined", "declined"]
    inventory.sql("UPDATE card SET expires = '2001-01-01'")
    assert inventory.answers(then("cancel", steps[0])) == [Ok()]
    assert inventory.sql("SELECT cents FROM card ORDER BY id") == [(9,), (-5,), (9,), (0,)]
