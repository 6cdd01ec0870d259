"""A value arrives or its Try fails, whichever expression or SQLAlchemy type leads to its column.

tests/sdk/languages/values.toml has the values that a statement stores directly.
"""

from dataclasses import make_dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Annotated, Any, NamedTuple

import msgspec
import pytest
import sqlalchemy as sa
from trypact import Places, statement
from trypact._call import Ok, Refused

from tests.sdk.fence.declaring import declare
from tests.sdk.fence.inventory import Inventory, call, on

pytestmark = pytest.mark.long

POSTGRESQL = ("postgresql",)
MYSQL = ("mysql", "mariadb")
UUID = "0190d1c2-0000-7000-8000-00000000abcd"
UUID_AS_TEXT = sa.Uuid(as_uuid=False, native_uuid=False)
IN_ASIA = "2027-03-01T09:00:00+08:00"
Degrees = Annotated[float, Places(6)]


class State(StrEnum):
    PAID = "paid_in_full"


class Level(Enum):
    GOLD = "g"


class Token(msgspec.Struct):
    v: bytes


class Fails(NamedTuple):
    reason: str


class Case(NamedTuple):
    """A statement that gives the column `c` a value from the parameter `:v` or `:try_v`."""

    column: str
    # An expression of SQL, or the type with which SQLAlchemy Core stores the parameter.
    stored_as: Any
    # None if the value is the result of the Try.
    field: Any
    value: object
    expected: object
    dialects: tuple[str, ...] = POSTGRESQL + MYSQL


ARRIVING = [
    Case("SMALLINT", "LEAST(:v, 100)", int, 100_000, 100),
    Case("SMALLINT", "CASE WHEN :v > 100 THEN 100 ELSE :v END", int, 100_000, 100),
    Case("INT UNSIGNED", "GREATEST(:v, 0)", int, -5, 0, MYSQL),
    Case("REAL", ":v", Degrees, 52.52001, 52.52001, POSTGRESQL),
    Case("DOUBLE(10,2)", "c + :v", Annotated[Decimal, Places(2)], "1.01", 1.01, MYSQL),
    Case("VARCHAR(4)", sa.Enum(State), State, "paid_in_full", "PAID"),
    Case("ENUM('0', 'PAID')", sa.Enum(State), State, "paid_in_full", "PAID", MYSQL),
    Case("VARCHAR(4)", sa.Enum(Level, native_enum=False), None, {"v": Level.GOLD}, "GOLD"),
    Case("CHAR(32)", UUID_AS_TEXT, str, UUID, UUID.replace("-", "")),
    Case("TEXT", sa.JSON(), None, {"v": ["a"]}, '["a"]', MYSQL),
    Case("BLOB", ":v", str, "😀", "😀".encode(), MYSQL),
]
FAILING = [
    Case("SMALLINT", "CASE WHEN :v IS NULL THEN c ELSE :v END", int, 100_000, Fails("32767")),
    Case("INT", "LEAST(:v, 100)", str, "1.5", Fails("0 decimal places")),
    Case("REAL", ":v", Degrees, 52.520009, Fails("fewer digits"), POSTGRESQL),
    Case("DOUBLE(10,2)", ":v", Degrees, 1.005, Fails("would round :v"), MYSQL),
    Case("VARCHAR(2)", "NULLIF(:v, '')", str, "a   ", Fails("at most 2 characters")),
    Case("VARCHAR(2)", "IF(c = '0', :v, c)", str, "a   ", Fails("at most 2 characters"), MYSQL),
    Case("DECIMAL(9,2)", "c + COALESCE(:v, 0.0)", str | None, "1.005", Fails("would be rounded")),
    Case("DECIMAL(9,2)", "CAST(:v AS DECIMAL(9,4)) + c", str, "1.005", Fails("would be rounded")),
    Case("TIMESTAMP", "CAST(:v AS timestamp)", datetime, IN_ASIA, Fails("offset"), POSTGRESQL),
    Case("TEXT", ":try_v", None, {"v": ["a"]}, Fails("as JSON")),
    Case("JSONB", "CAST(:try_v AS jsonb)", None, {"v": {"a": 1}}, Fails("as JSON"), POSTGRESQL),
    Case("TEXT", ":try_v", None, Token(b"\x00\xff"), Fails("v has bytes")),
]


def stored_or_failure(inventory: Inventory, case: Case, table: str) -> object:
    """Return the column after a Try and a Cancel that stores the value, or why the Try fails."""
    # The character set applies only to the texts of a table.
    options = "DEFAULT CHARSET=utf8mb3" if inventory.fence.dialect in MYSQL else ""
    inventory.sql(f"CREATE TABLE {table} (c {case.column}) {options}")
    initial = "NULL" if case.column == "TIMESTAMP" else "'0'"
    inventory.sql(f"INSERT INTO {table} VALUES ({initial})")
    sql: Any = f"UPDATE {table} SET c = {case.stored_as}"
    if not isinstance(case.stored_as, str):
        parameter: Any = sa.bindparam("v" if case.field else "try_v")
        sql = sa.table(table, sa.column("c", case.stored_as)).update().values(c=parameter)
    request = make_dataclass("Request", [("v", case.field)] if case.field else [])
    payload = {"v": case.value} if case.field else {}
    result = None if case.field else case.value
    verb = declare(inventory, request, lambda call, connection: result, statement(sql))

    answer = inventory.individually(call("try", table, payload, verb))
    if isinstance(answer, Refused):
        return answer.reason
    assert inventory.answers(call("cancel", table, payload, verb)) == [Ok()], case
    return inventory.sql(f"SELECT c FROM {table}")[0][0]


@on(["postgresql", *MYSQL])
def test_value_arrives_or_its_try_fails(inventory: Inventory) -> None:
    wrong = []
    for number, case in enumerate([*ARRIVING, *FAILING]):
        if inventory.fence.dialect in case.dialects:
            found = stored_or_failure(inventory, case, f"kept{number}")
            if isinstance(case.expected, Fails):
                is_right = case.expected.reason in str(found)
            else:
                is_right = found == case.expected
            if not is_right:
                wrong.append((case, found))

    assert wrong == []
