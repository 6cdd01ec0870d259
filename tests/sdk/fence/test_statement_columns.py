"""A statement does not run if its database would alter a value, or ignore the case of an id."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql, sqlite
from trypact import Participant, Places, counter, statement
from trypact._call import Ok, Refused
from trypact._database.dialects import backend_of
from trypact._statements.null_operands import null_operands
from trypact._statements.statement_declaration import parse
from trypact.errors import FenceUnavailable, ParticipantError
from trypact.fence import SqlAlchemyFence

from tests.sdk.fence.declaring import declare
from tests.sdk.fence.inventory import Inventory, call, on
from tests.support.calls import answer_one

pytestmark = pytest.mark.long

SERVERS = ("postgresql", "mariadb", "mysql")
DRIVERS = (*SERVERS, "psycopg", "asyncpg", "mariadb+asyncmy", "django postgresql", "django mariadb")
ACCOUNT = sa.table("account", *map(sa.column, ("id", "free", "cents", "fee")))


@dataclass
class Line:
    fine: Annotated[Decimal, Places(4)]


@dataclass
class Payment:
    n: int
    price: Annotated[Decimal, Places(2)]
    rate: Annotated[Decimal, Places(4)]
    weight: Annotated[float, Places(1)]
    lines: list[Line]


@dataclass
class Extra:
    extra: int | None


@dataclass
class Tipped:
    n: int
    lines: list[Extra]
    tip: int | None = None


PAYMENT = {"n": 1, "price": "1.01", "rate": "1.005", "weight": 0.5, "lines": [{"fine": "0.005"}]}


def create_account(inventory: Inventory) -> None:
    inventory.sql(
        "CREATE TABLE account (id INT PRIMARY KEY, free NUMERIC(12, 2), cents BIGINT,"
        " fee NUMERIC(12, 4), rough DOUBLE PRECISION)"
    )
    inventory.sql("INSERT INTO account VALUES (1, 10, 1000, 1, 0)")


def reason_of_try(inventory: Inventory, cancel: Any, xid: str = "Order", **options: Any) -> str:
    """Return why the Try of an action with this Cancel fails, or ""."""
    verb = declare(inventory, Payment, cancel=statement(cancel, **options))
    first = call("try", f"{xid}-{verb}", PAYMENT, verb)._replace(branch_id=xid)
    (answer,) = inventory.answers(first)
    assert answer == Ok() or answer.failed
    return "" if answer == Ok() else str(answer.reason)


def updates(*changes: str) -> Iterator[str]:
    return (f"UPDATE account SET {change} WHERE id = 1" for change in changes)


def adding_upsert(dialect: str, column: str, parameter: str) -> sa.Insert:
    """Return an upsert of SQLAlchemy Core, which each database has in a class of its own."""
    row = {"id": 1, column: sa.bindparam(parameter)}
    if dialect in ("mysql", "mariadb"):
        new = mysql.insert(ACCOUNT).values(row)
        return new.on_duplicate_key_update({column: ACCOUNT.c[column] + new.inserted[column]})
    insert = (sqlite if dialect == "sqlite" else postgresql).insert(ACCOUNT).values(row)
    total = ACCOUNT.c[column] + insert.excluded[column]
    upsert: sa.Insert = insert.on_conflict_do_update(index_elements=["id"], set_={column: total})
    return upsert


ROUNDED = [
    *updates("free = free + :rate", "free = :rate + free", "free = free - (:price + :rate)"),
    *updates("free = :rate", "cents = cents + :price", "cents = cents + :weight"),
    *updates("fee = 0, FREE = free - COALESCE(:rate, 0)", "free = GREATEST(free - :rate, 0)"),
    *updates("free = free + :n * :rate", "free = free + :price * :price", "free = free - fee"),
    *updates("free = free + :price * 0.03", "free = free + :price / 2", "rough = rough + :price"),
    *updates("free = free + ROUND(:rate, 3)", "free = CASE WHEN :n > 0 THEN free + :rate END"),
    *updates("free = free + (SELECT :rate FROM stock WHERE sku = 'a')"),
    *updates("free = ROUND(free - :rate, 2)", "free = free + :price * rough"),
    "UPDATE account AS a SET free = a.free + CAST(:rate AS DECIMAL(12, 4))",
    "INSERT INTO account (id, free) VALUES (2, :price), (3, :rate)",
    "INSERT INTO account VALUES (2, :rate, 0, 0, 0)",
    "INSERT INTO account (fee, id, free) SELECT 0, 2, :rate FROM stock WHERE sku = 'a'",
    "INSERT INTO account (id, free) (SELECT 2, :rate)",
    "INSERT INTO account (id, free) VALUE (2, :rate)",
    "INSERT INTO account (id, free) SELECT 2, fine FROM (SELECT :rate AS fine) AS new",
    "INSERT INTO account (id, free) SELECT * FROM (SELECT 2 AS id, :rate AS fine) AS new",
    *updates("free = free + (SELECT fine FROM (SELECT :rate AS fine) AS new WHERE fine > 0)"),
    ACCOUNT.update().values(free=ACCOUNT.c.free + sa.bindparam("rate")),
    ACCOUNT.insert().values(id=2, cents=sa.bindparam("price")),
]
EXACT = [
    *updates("free = free + :price, fee = fee + :rate", "free = free - :n * :price"),
    *updates("cents = cents + :price * 100", "free = free + :n / 100.0", "rough = :rate"),
    *updates("free = free + ROUND(fee * :rate, 2)", "cents = cents - FLOOR(:price / 3)"),
    *updates("free = CASE WHEN :rate > 1 THEN free + :price ELSE free END", "free = :price / :n"),
    *updates("free = free + CAST(:rate AS DECIMAL(12, 2))", "fee = fee + :price * :price"),
    *updates("cents = cents + :price * -100", "free = ROUND(free + :price, 2)"),
    *updates("free = ROUND(free * :rate, 2)", "rough = COALESCE(:rate, rough)"),
    *updates("rough = GREATEST(rough, :weight)", "free = COALESCE(:price / :n, free)"),
    "INSERT INTO account SELECT *, :rate FROM stock",
    "INSERT INTO account SELECT s.*, :rate FROM stock s",
    "INSERT INTO account (free, fee) SELECT * FROM (SELECT :price AS fee, :rate AS free) AS new",
    "UPDATE account SET cents = cents + :n WHERE free > :rate",
    "INSERT INTO account VALUES (2, :price, :n, :rate, :weight)",
]


@on(SERVERS)
def test_try_fails_when_a_column_would_round_a_value_of_its_action(inventory: Inventory) -> None:
    create_account(inventory)
    is_postgresql = inventory.fence.dialect == "postgresql"
    upsert = "INSERT INTO account (id, fee) VALUES (1, :rate) " + (
        "ON CONFLICT (id) DO UPDATE SET free = account.free + excluded.fee"
        if is_postgresql
        else "ON DUPLICATE KEY UPDATE free = free + VALUES(fee)"
    )
    core_upsert = adding_upsert(inventory.fence.dialect, "free", "rate")
    joined = (
        "UPDATE account SET (cents, free) = (0, :rate) FROM stock WHERE sku = 'a'"
        if is_postgresql
        else "UPDATE stock s JOIN `account` a ON a.id = s.sold SET a.free = a.free + :rate"
    )

    rounded = (*ROUNDED, upsert, core_upsert, joined)
    missed = [sql for sql in rounded if not reason_of_try(inventory, sql)]

    assert missed == []
    assert [sql for sql in EXACT if reason_of_try(inventory, sql)] == []
    assert "would round :fine" in reason_of_try(inventory, *updates("free = :fine"), each="lines")


@on(DRIVERS)
def test_action_runs_as_soon_as_its_column_has_the_declared_places(inventory: Inventory) -> None:
    credit, debit = map(statement, updates("free = free + :rate", "free = free - :rate"))
    verb = declare(inventory, Payment, credit, debit)
    # The table does not exist at the first call.
    assert isinstance(inventory.answers(call("try", "early", PAYMENT, verb))[0], Exception)
    create_account(inventory)

    answers = inventory.answers(*(call("try", xid, PAYMENT, verb) for xid in "xy"))

    reason = (
        f"inventory.{verb} try: the column account.free is numeric(12,2), and would round :rate, "
        "which declares 4 decimal places; declare 2 places, or use a column with 4"
    )
    is_postgresql = inventory.fence.dialect == "postgresql"
    assert (
        answers
        == [Refused(reason if is_postgresql else reason.replace("numeric", "decimal"), True)] * 2
    )
    assert inventory.answers(call("cancel", "x", PAYMENT, verb)) == [Ok()]
    change = "ALTER free TYPE" if is_postgresql else "MODIFY free"
    inventory.sql(f"ALTER TABLE account {change} DECIMAL(12, 4)")
    assert inventory.answers(call("try", "z", PAYMENT, verb)) == [Ok()]
    assert inventory.sql("SELECT free FROM account") == [(Decimal("11.005"),)]


@on(["postgresql", "psycopg", "asyncpg", "django postgresql"])
@pytest.mark.parametrize("form", ["statement", "counter"])
def test_lone_call_fails_when_a_migration_has_narrowed_its_column(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setattr("trypact._statements.catalog.AGE_MAX_S", 0)
    create_account(inventory)
    inventory.sql('ALTER TABLE account ADD "100%" INT')
    if form == "statement":
        verb = declare(inventory, Payment, statement(*updates("fee = fee - :rate")))
    else:
        verb = "take"
        fee = counter.take("account", key={"id": "n"}, column="fee", amount="rate")
        inventory.participant.tcc(verb, request=Payment, handler=fee)
    payment = PAYMENT | {"rate": "0.005"}
    assert inventory.together(call("try", "x", payment, verb)) == [Ok()]
    assert inventory.together(call("try", "y", payment, verb)) == [Ok()]

    inventory.sql("ALTER TABLE account ALTER fee TYPE NUMERIC(12, 2)")
    (refusal,) = inventory.answers(call("try", "z", payment, verb))

    assert "numeric(12,2)" in refusal.reason
    assert inventory.sql("SELECT fee FROM account") == [(Decimal("0.99"),)]


@on(["postgresql", "mariadb"])
def test_plain_handler_cannot_pass_an_amount_that_a_column_would_round(
    inventory: Inventory,
) -> None:
    create_account(inventory)
    credit, refund = map(statement, updates("free = free + :rate", "free = free + :try_fine"))
    calling = declare(inventory, Payment, lambda call, connection: credit(call, connection))
    returning = declare(inventory, Payment, lambda call, connection: Line(Decimal(1)), refund)

    error = inventory.individually(call("try", "x", PAYMENT, calling))
    refusal = inventory.individually(call("try", "y", PAYMENT, returning))

    assert isinstance(error, ParticipantError)
    assert "would round :rate" in str(error)
    assert "would round :try_fine" in refusal.reason
    assert inventory.sql("SELECT free FROM account") == [(10,)]


def start(participant: Participant[Any]) -> None:
    async def serve() -> None:
        async with participant.serve():
            pass

    asyncio.run(serve())


@on(["postgresql", "asyncpg"])
def test_server_does_not_start_when_a_column_would_round(inventory: Inventory) -> None:
    create_account(inventory)
    start(inventory.participant)
    declare(inventory, Payment, *map(statement, updates("free = free + :rate")))

    with pytest.raises(ParticipantError, match=r"account\.free is numeric\(12,2\)"):
        start(inventory.participant)


@on(["postgresql"])
def test_first_call_checks_the_columns_when_the_database_was_down_at_the_start(
    inventory: Inventory,
) -> None:
    create_account(inventory)
    engine = sa.create_engine(inventory.store.observer.url, poolclass=sa.NullPool)

    def refuse(*arguments: object) -> None:
        raise ConnectionRefusedError

    sa.event.listen(engine, "do_connect", refuse)
    inventory.participant = Participant("inventory", fence=SqlAlchemyFence(engine))
    verb = declare(inventory, Payment, *map(statement, updates("free = free + :rate")))

    start(inventory.participant)

    assert isinstance(inventory.individually(call("try", "x", PAYMENT, verb)), FenceUnavailable)
    sa.event.remove(engine, "do_connect", refuse)
    assert "would round" in inventory.individually(call("try", "x", PAYMENT, verb)).reason


@on(["mariadb", "mysql"])
def test_lax_sql_mode_stops_only_the_statements_of_its_tenant(
    inventory: Inventory, caplog: pytest.LogCaptureFixture
) -> None:
    url = inventory.store.observer.url
    modes = {"lax": "NO_ENGINE_SUBSTITUTION", "strict": "STRICT_TRANS_TABLES"}
    urls = {name: url.update_query_dict({"sql_mode": mode}) for name, mode in modes.items()}
    fences = {
        name: SqlAlchemyFence(sa.create_engine(urls[name], poolclass=sa.NullPool)) for name in urls
    }
    inventory.participant = Participant("inventory", fence=fences, database=lambda call: None)
    verb = declare(inventory, Payment)

    start(inventory.participant)

    answers = {
        name: answer_one(inventory.participant, call("try", name, PAYMENT, verb, database=name))
        for name in ("strict", "lax")
    }
    assert answers["strict"] == Ok()
    assert isinstance(answers["lax"], Refused)
    assert "?sql_mode=STRICT_TRANS_TABLES" in answers["lax"].reason
    assert caplog.text.count("the sql_mode is not strict") == 1


LINE = sa.table("line", sa.column("xid"))
BY_ID = [
    "DELETE FROM line WHERE xid = :xid",
    "DELETE FROM line WHERE n > 0 AND (:branch_id = line.branch)",
    "DELETE FROM line WHERE (n, xid) = (1, :xid)",
    "UPDATE line l SET n = 0 WHERE l.`xid` IN (:xid)",
    "DELETE FROM line WHERE xid = CONCAT(:xid, '/', :branch_id)",
    "UPDATE stock SET sold = sold + (SELECT SUM(n) FROM line WHERE xid = :xid)",
    "UPDATE stock JOIN line ON xid = :xid SET sold = sold + n",
    "INSERT INTO line (token) VALUES (:xid)",
    LINE.delete().where(LINE.c.xid == sa.bindparam("xid")),
]
NOT_BY_ID = [
    "INSERT INTO line (xid, branch) VALUES (:xid, :branch_id)",
    "DELETE FROM line WHERE xid = :xid COLLATE utf8mb4_bin",
    "UPDATE stock SET sold = 0 WHERE sku IN (SELECT branch FROM line WHERE exact = :xid)",
]


@on(["mariadb", "mysql"])
def test_try_with_a_capital_in_its_id_fails_until_the_column_compares_exactly(
    inventory: Inventory,
) -> None:
    inventory.sql(
        "CREATE TABLE line (xid VARCHAR(128), branch TEXT, token CHAR(128) UNIQUE, n INT,"
        " exact VARCHAR(128) COLLATE utf8mb4_bin)"
    )

    reasons = [reason_of_try(inventory, sql) for sql in BY_ID]

    assert [sql for sql, reason in zip(BY_ID, reasons, strict=True) if not reason] == []
    assert [sql for sql in BY_ID if reason_of_try(inventory, sql, xid="order")] == []
    assert [sql for sql in NOT_BY_ID if reason_of_try(inventory, sql)] == []
    for alter in {reason.partition(" case-sensitive with ")[2] for reason in reasons}:
        inventory.sql(alter)
    assert [sql for sql in BY_ID if reason_of_try(inventory, sql)] == []


NULLED: list[Any] = [
    *updates("cents = cents + :tip", "cents = :tip * 2", "cents = cents - (:n + (:tip))"),
    *updates("cents = cents + ABS(:tip)", "cents = cents / :tip", "cents = cents % :tip"),
    *updates("cents = cents + CAST(:tip AS INTEGER)", "cents = MAX(cents, :tip)"),
    *updates("note = note || :tip", "cents = cents + COALESCE(NULLIF(:tip, 0), :tip)"),
    *updates("cents = cents + CASE WHEN :n > 0 THEN :tip ELSE 0 END"),
    *updates("cents = CASE WHEN :tip > 9 THEN cents + 9 ELSE cents + :tip END"),
    *updates("cents = cents + (SELECT :tip FROM stock)", "cents = cents | :tip"),
    *updates("cents = CASE WHEN :n > 0 OR :tip > 0 THEN cents + :tip ELSE cents END"),
    "UPDATE account SET cents = 0 WHERE cents >= :n + :tip",
    "INSERT INTO account (cents) VALUES (:n + :tip)",
    "INSERT INTO account VALUES (1, :tip) ON CONFLICT DO UPDATE SET cents = cents + excluded.cents",
    ACCOUNT.update().values(cents=ACCOUNT.c.cents - sa.bindparam("tip")),
    adding_upsert("sqlite", "cents", "tip"),
]
NULL_SAFE: list[Any] = [
    *updates("cents = :tip", "cents = COALESCE(:tip, cents)", "cents = cents + IFNULL(:tip, 0)"),
    *updates("cents = COALESCE(cents + :tip, cents)", "fee = :tip, cents = cents + :n"),
    *updates("cents = CASE WHEN :tip IS NULL THEN cents ELSE cents + :tip END"),
    *updates("cents = CASE WHEN :tip > 0 THEN cents + :tip ELSE cents END"),
    *updates("cents = CASE WHEN :tip IS NULL THEN NULL ELSE :n + :tip END"),
    "UPDATE account SET cents = cents + :n WHERE :tip IS NULL OR cents >= :n + :tip",
    "INSERT INTO account (id, cents) VALUES (:n + 1, :tip)",
    ACCOUNT.update().values(cents=ACCOUNT.c.cents - sa.func.coalesce(sa.bindparam("tip"), 0)),
]


@on(["sqlite"])
def test_action_is_rejected_when_a_statement_computes_with_an_optional_field(
    inventory: Inventory,
) -> None:
    for sql in NULLED:
        with pytest.raises(TypeError, match="its cancel computes with :tip, which is optional"):
            declare(inventory, Tipped, cancel=statement(sql))
    with pytest.raises(TypeError, match="its try computes with :extra"):
        declare(inventory, Tipped, statement(*updates("cents = cents + :extra"), each="lines"))
    for dialect in "postgresql", "mysql":
        upsert = statement(adding_upsert(dialect, "cents", "tip"))
        backend = backend_of(dialect)
        parsed = parse(upsert.declared, backend)
        assert null_operands(parsed, backend.functions_skipping_null) == {"tip"}
    for sql in NULL_SAFE:
        declare(inventory, Tipped, cancel=statement(sql))


@on(["sqlite", "postgresql"])
def test_try_fails_when_its_cancel_would_compute_with_a_null_of_its_result(
    inventory: Inventory,
) -> None:
    create_account(inventory)
    debit = "UPDATE account SET cents = cents - 1 RETURNING NULLIF(1, :n) AS taken"
    refund = statement("UPDATE account SET cents = cents + :try_taken")
    verb = declare(inventory, Tipped, statement(debit), refund)
    payload = {"n": 1, "lines": []}

    (refusal,) = inventory.answers(call("try", "x", payload, verb))

    assert refusal.failed
    assert refusal.reason.startswith("invalid result of the Try: try_taken is null")
    assert inventory.answers(call("cancel", "x", payload, verb)) == [Ok()]
    assert inventory.sql("SELECT cents FROM account") == [(1000,)]
