"""The definition of statement handlers. `tests/conformance/fence` runs them."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import Participant, statement
from trypact.call import FenceRequest, IncomingCall, Refused
from trypact.enums import Decision, Kind, Operation
from trypact.errors import ParticipantError
from trypact.fence import ExternalFence, SqlAlchemyFence, sqlite_engine

STOCK = sa.table("stock", sa.column("free"))
TAKE = statement("UPDATE stock SET free = free - :n")


@dataclass
class Take:
    n: int


@pytest.fixture
def shop(tmp_path: Path) -> Participant:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "shop.db"))
    fence.create_tables()
    return Participant("shop", fence=fence)


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "SELECT 1",
        "TRUNCATE stock",
        "CALL take(:n)",
        "UPDATE stock SET free = 0; COMMIT",
        "DELETE FROM stock; DELETE FROM orders;",
        "WITH gone AS (DELETE FROM orders RETURNING id) UPDATE stock SET free = 0",
        "-- UPDATE\nSELECT 1",
        sa.text("SELECT 1"),
        sa.select(STOCK),
        STOCK,
        None,
    ],
)
def test_statement_rejects_anything_but_one_insert_update_or_delete(sql: Any) -> None:
    with pytest.raises(ValueError, match="allowed: one INSERT, UPDATE or DELETE"):
        statement(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "/* take */ update stock SET note = 'a; RETURNING b' WHERE sku = :returning;",
        "-- take\nDELETE FROM stock",
        STOCK.insert(),
    ],
)
def test_statement_accepts_comments_strings_and_core(sql: Any) -> None:
    assert not statement(sql).returns


def test_participant_rejects_parameter_that_typed_request_lacks(shop: Participant) -> None:
    with pytest.raises(TypeError, match="has the parameter :sku; allowed: a field of Take"):
        shop.message("take", request=Take)(statement("DELETE FROM stock WHERE sku = :sku"))


def test_participant_rejects_parameter_from_try_without_result(shop: Participant) -> None:
    with pytest.raises(TypeError, match="allowed: a Try with RETURNING"):
        shop.saga("take")(TAKE).cancel(statement("DELETE FROM stock WHERE id = :try_id"))


def test_participant_rejects_parameter_from_try_in_the_try(shop: Participant) -> None:
    with pytest.raises(TypeError, match="only in a Confirm or Cancel"):
        shop.saga("take", compensation=False)(statement("DELETE FROM stock WHERE id = :try_id"))


def test_participant_rejects_statement_for_fence_without_sql(shop: Participant) -> None:
    with pytest.raises(TypeError, match="ExternalFence cannot run a statement"):
        Participant("post", fence=ExternalFence(shop.fence)).message("take")(TAKE)


def test_try_fails_when_request_lacks_parameter_of_cancel(shop: Participant) -> None:
    shop.saga("take")(TAKE).cancel(statement("UPDATE stock SET free = :before"))
    call = FenceRequest("x", "b", "shop.take", Kind.SAGA, Operation.TRY)

    answer = shop.answer(IncomingCall(call, b'{"n": 1}', 1, Decision.UNDECIDED, ""))

    assert answer == Refused("invalid payload: before is missing", failed=True)


def test_try_fails_when_its_result_lacks_parameter_of_cancel(shop: Participant) -> None:
    with shop.fence.database.engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    create = shop.saga("create")(statement("INSERT INTO orders DEFAULT VALUES RETURNING id"))
    create.cancel(statement("DELETE FROM orders WHERE id = :try_number"))
    call = FenceRequest("x", "b", "shop.create", Kind.SAGA, Operation.TRY)

    with pytest.raises(ParticipantError, match="has no field number, which its Confirm or Cancel"):
        shop.answer(IncomingCall(call, b"", 1, Decision.UNDECIDED, ""))


def test_statement_rejects_parameter_with_a_value() -> None:
    with pytest.raises(ValueError, match="the parameter :n has a value"):
        statement(STOCK.update().values(free=STOCK.c.free - sa.bindparam("n", 1)))


def test_statement_rejects_upsert_of_mysql_that_could_never_refuse() -> None:
    with pytest.raises(ValueError, match="allowed: INSERT IGNORE"):
        statement("INSERT INTO seat VALUES (:n) ON DUPLICATE KEY UPDATE n = n", refuse="taken")
