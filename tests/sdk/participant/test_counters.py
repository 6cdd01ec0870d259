"""The declaration of counters in Python and in a file. `tests/sdk/fence` runs them."""

import json
import re
import tomllib
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any

import jsonschema
import pytest
from click.testing import CliRunner
from google.protobuf.duration_pb2 import Duration
from trypact import Participant, Places, TransactionCancelled, counter, message, saga, tcc
from trypact._statements.cli import serve
from trypact._statements.from_file import load
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment

from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers import sql

GUIDE = sections("docs/how-to/counters.md")
TABLES = GUIDE["Example: a bank transfer"][0].text.splitlines()
FILE = GUIDE["Counters in a TOML file"][0].text
SCHEMA = jsonschema.Draft7Validator(
    json.loads((ROOT / "sdk/trypact/participant.schema.json").read_text())
)
NAMES: dict[str, Any] = {"key": "id", "column": "cents", "amount": "n"}
TAKE = counter.take("checking", **NAMES)
ADD = counter.add("savings", **NAMES)


@dataclass
class Move:
    id: int
    n: int


@pytest.fixture
def url(tmp_path: Path) -> str:
    """The guide's database, with an account in each table."""
    url = f"sqlite:///{tmp_path}/bank.db"
    for statement in TABLES:
        sql.execute(url, statement)
    sql.execute(url, "INSERT INTO checking VALUES (1, 600)")
    sql.execute(url, "INSERT INTO savings VALUES (2, 0)")
    return url


@pytest.fixture
def bank(url: str, tmp_path: Path) -> Participant:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "bank.db"))
    fence.create_tables()
    return Participant("bank", fence=fence)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"key": ()}, "key must not be empty"),
        ({"key": {"id": 1}}, "key must be a non-empty string, got 1"),
        ({"column": ""}, "column must be a non-empty string, got ''"),
        ({"column": None, "free": "cents", "reserved": "Cents"}, "the column cents is named twice"),
        ({"where": {"cents": 1}}, "the column cents is named twice"),
        ({"where": {"id": 1}}, "the column id is named twice"),
        ({"where": {"rate": 1.5}}, "where"),
        ({"where": {"state": ["open"]}}, "where"),
        ({"key": ("id", "cents")}, "the column cents is named twice"),
        ({"amount": "id"}, "the amount id is also a field of the key"),
        ({"missing": ""}, "missing must be a reason such as 'out_of_stock', got ''"),
    ],
)
def test_counter_rejects_invalid_names(arguments: dict[str, Any], error: str) -> None:
    with pytest.raises(ValueError, match=re.escape(error)):
        counter.take("checking", **NAMES | arguments)


@pytest.mark.parametrize(
    "roles",
    ["", "reserved", "column reserved", "free", "total", "column total", "free total reserved"],
)
def test_counter_requires_one_meaning_of_its_column(roles: str) -> None:
    columns: dict[str, Any] = {role: f"c{number}" for number, role in enumerate(roles.split())}
    error = "needs `reserved`" if roles in ("free", "total") else "; use (?=.*free)(?=.*total)"

    with pytest.raises(ValueError, match=error):
        counter.take("checking", key="id", amount="n", **columns)


@pytest.mark.parametrize(
    ("kind", "handler", "options", "remedy"),
    [
        ("message", TAKE, {}, "a tcc or saga action"),
        ("notice", TAKE, {}, "a tcc or saga action"),
        ("saga", TAKE, {"compensation": False}, "remove compensation=False"),
        (
            "saga",
            counter.take("checking", key="id", free="cents", reserved="held", amount="n"),
            {},
            "a tcc action",
        ),
        ("message", counter.add("savings", **NAMES, where={"active": True}), {}, "a tcc action"),
        ("saga", ADD, {}, "a tcc action, or a message"),
        ("saga", ADD, {"compensation": False}, "a tcc action, or a message"),
        ("notice", ADD, {}, "a message"),
    ],
)
def test_participant_rejects_counter_in_an_unsafe_kind(
    bank: Participant, kind: str, handler: object, options: dict[str, bool], remedy: str
) -> None:
    with pytest.raises(TypeError, match=f"bank.move: .*; (use )?{remedy}"):
        getattr(bank, kind)("move", request=Move, handler=handler, **options)


@pytest.mark.parametrize(
    ("key", "amount", "error"),
    [
        (int | None, int, "the field id is optional"),
        (int, int | None, "the field n is optional"),
        (float, int, "the field id cannot be a key"),
        (list[int], int, "the field id cannot be a key"),
        *(
            (int, amount, "the amount n is not an exact number")
            for amount in (bool, str, Decimal, Annotated[float, Places(2)], int | float, Any)
        ),
    ],
)
def test_participant_rejects_request_that_a_counter_cannot_use(
    bank: Participant, key: object, amount: object, error: str
) -> None:
    request = make_dataclass("Request", [("id", key), ("n", amount)])

    with pytest.raises(TypeError, match=f"bank.debit: {error}"):
        bank.tcc("debit", request=request, handler=TAKE)


def test_participant_rejects_counter_without_a_typed_request(bank: Participant) -> None:
    with pytest.raises(TypeError, match="has no field id; pass request="):
        bank.tcc("debit", handler=TAKE)


class Plan(Enum):
    BASIC = "basic"


async def test_counter_reads_enums_protobuf_and_lists_of_keys(bank: Participant, url: str) -> None:
    sql.execute(url, "CREATE TABLE quota (plan TEXT PRIMARY KEY, free INT NOT NULL)")
    sql.execute(url, "INSERT INTO quota VALUES ('basic', 100)")
    request = make_dataclass("Plans", [("plans", list[Plan]), ("n", int)])
    of_list = counter.take("quota", key={"plan": "plans"}, column="free", amount="n", each="plans")
    bank.tcc("list", request=request, handler=of_list)
    of_message = counter.take("checking", key={"id": "seconds"}, column="cents", amount="nanos")
    bank.tcc("message", request=Duration, handler=of_message)

    async with Environment([bank]) as env:
        await env.execute("use", [tcc("bank.list", {"plans": ["basic", "basic"], "n": 3})])
        await env.execute("use", [tcc("bank.message", Duration(seconds=1, nanos=7))])

    assert sql.execute(url, "SELECT cents FROM checking") == [(593,)]
    assert sql.execute(url, "SELECT free FROM quota") == [(94,)]


async def test_saga_step_and_message_of_the_guide_transfer(bank: Participant, url: str) -> None:
    names = {"bank": bank, "Move": Move, "debit": TAKE, "credit": ADD}
    exec(GUIDE["Sagas and messages"][0].text, names)
    branches = [saga("bank.debit", Move(1, 500)), message("bank.credit", Move(2, 500))]

    async with Environment([bank]) as env:
        await env.execute("transfer", branches)
        with pytest.raises(TransactionCancelled) as raised:
            await env.execute("transfer", branches)
        await env.run_until_idle()

    assert raised.value.refusal is not None
    assert raised.value.refusal.code == "insufficient"
    assert sql.execute(url, "SELECT c.cents, s.cents FROM checking c, savings s") == [(100, 500)]


ORDER_FILE = """
name = "shop"
database = "{url}"

[tcc.sell]
request = {{ store = "integer", lines = [{{ sku = "string", kg = "decimal(3)" }}] }}

[tcc.sell.take]
table = "stock"
key = ["store", "sku"]
total = "on_hand"
reserved = "held"
amount = "kg"
each = "lines"
missing = ["unknown", "we do not sell it"]
"""


@pytest.mark.parametrize("server", ["postgres", "mariadb"])
async def test_order_of_the_guide_runs_in_python_and_in_a_file(
    server: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    url = request.getfixturevalue(f"{server}_url")
    table, action = GUIDE["Reservations and order lines"]
    sql.execute(url, table.text)
    sql.execute(url, "INSERT INTO stock VALUES (1, 'cup', 9, 0), (1, 'tea', 7, 6)")
    (tmp_path / "shop.toml").write_text(ORDER_FILE.format(url=url))
    from_file = load(tmp_path / "shop.toml", creates_fence=True)
    in_python = Participant("shop", fence=from_file.fence)
    names = {"dataclass": dataclass, "Annotated": Annotated, "Decimal": Decimal, "Places": Places}
    exec(action.text, {"shop": in_python, "counter": counter, **names})

    def order(kg: str) -> list[Any]:
        lines = [{"sku": "cup", "kg": 1}, {"sku": "tea", "kg": kg}]
        return [tcc("shop.sell", {"store": 1, "lines": lines})]

    for shop in (from_file, in_python):
        async with Environment([shop]) as env:
            await env.execute("order", order("0.125"), wait_until="settled")
            with pytest.raises(TransactionCancelled) as raised:
                await env.execute("order", order("0.876"), wait_until="settled")
        assert raised.value.reason == "insufficient: lines[1] (store=1, sku=tea)"

    rows = sql.execute(url, "SELECT on_hand, held FROM stock ORDER BY sku")
    assert rows == [(7, 0), (Decimal("6.75"), 6)]


async def test_flags_of_the_guide_refuse_in_python_and_in_a_file(
    bank: Participant, url: str, tmp_path: Path
) -> None:
    code, action = GUIDE["Blocked and soft-deleted rows"]
    for column in ("active BOOLEAN DEFAULT true", "deleted_at TIMESTAMP"):
        sql.execute(url, f"ALTER TABLE checking ADD {column}")
    sql.execute(url, "INSERT INTO checking VALUES (2, 9, false, NULL), (3, 9, true, '2027-01-01')")
    exec(code.text, {"bank": bank, "Move": Move, "counter": counter})
    (tmp_path / "bank.toml").write_text(FILE.partition("[")[0] + action.text)

    for participant in (bank, load(tmp_path / "bank.toml", creates_fence=False)):
        async with Environment([participant]) as env:
            await env.execute("pay", [tcc("bank.debit", Move(1, 5))])
            for row, column in [(2, "active"), (3, "deleted_at")]:
                with pytest.raises(TransactionCancelled, match=f"ineligible: .*{column}"):
                    await env.execute("pay", [tcc("bank.debit", Move(row, 5))])

    assert sql.execute(url, "SELECT cents FROM checking ORDER BY id") == [(590,), (9,), (9,)]


def run(folder: Path, text: str, option: str) -> tuple[int, str]:
    (folder / "bank.toml").write_text(text)
    result = CliRunner(catch_exceptions=False).invoke(serve, [str(folder / "bank.toml"), option])
    return result.exit_code, result.output.removeprefix(f"Error: {folder}/bank.toml: ")


def test_file_and_attribute_show_the_sql_of_the_guide(url: str, tmp_path: Path) -> None:
    _, shown = GUIDE["Generated SQL"]
    before = (tmp_path / "bank.db").read_bytes()

    assert run(tmp_path, FILE, "--show-sql") == (0, shown.text)
    assert (tmp_path / "bank.db").read_bytes() == before
    statements = [*TAKE.sql.values(), ADD.sql["try"], ADD.sql["confirm"]]
    assert statements == [line.partition(": ")[2] for line in shown.text.splitlines()]


# A part of the guide's file, its replacement, and the start of the error.
INVALID_KEYS = [
    ("take = {", "take = { where.a = 1.5,", "tcc.debit.take.where.a is invalid"),
    ("take = {", "take = { where.a.null = false,", "tcc.debit.take.where.a.null is invalid"),
    ("take = {", "take = { where.a = {},", "tcc.debit.take.where.a"),
    ("tcc.debit", "message.debit", "message.debit.take is invalid; expected take in [tcc.NAME]"),
    ("tcc.credit", "saga.credit", "saga.credit.add is invalid; expected add in [tcc.NAME] or"),
    (
        "take =",
        'try.sql = "DELETE FROM a"\ntake =',
        "tcc.debit must not have both try and take; expected a",
    ),
    ('key = "id", ', "", "tcc.debit.take.key is missing; expected the columns of a unique key"),
    ('key = "id"', "key = []", "tcc.debit.take.key is invalid; expected the columns"),
    ('key = "id"', "key = [1]", "tcc.debit.take.key is invalid; expected the columns"),
    ('key = "id"', "key.id = 1", "tcc.debit.take.key.id is invalid; expected a field"),
    (
        "add = {",
        'add = { reserved = "a",',
        "tcc.credit.add.reserved is an unknown key; the valid keys are table,",
    ),
]
INVALID_MEANINGS = [
    ("take = {", 'take = { reserved = "held",', "tcc.debit.take: "),
    ("column =", "total =", "tcc.debit.take: "),
    ("take = {", "take = { where.a = 1,", "tcc.debit.take: the column checking.a does not exist"),
    ('"checking"', '"check"', "tcc.debit.take: the table check does not exist"),
    (
        '"cents"',
        '"cent"',
        "tcc.debit.take: the column checking.cent does not exist; the table's columns are id,",
    ),
    ('id = "integer"', 'id = "string"', "tcc.debit.take: the column checking.id is INTEGER, but"),
    ('n = "integer"', 'n = "string"', "tcc.debit.take: the amount n is not an exact"),
    ('n = "integer"', 'n = "integer?"', "tcc.debit.take: the field n is optional"),
    ('n = "integer"', 'm = "integer"', "tcc.debit.take: the request has no field n"),
]


@pytest.mark.parametrize(("old", "new", "error"), INVALID_KEYS + INVALID_MEANINGS)
def test_error_of_a_file_names_the_key_without_words_of_python(
    url: str, tmp_path: Path, old: str, new: str, error: str
) -> None:
    text = FILE.replace(old, new, 1)

    code, output = run(tmp_path, text, "--check")

    assert code == 1
    assert output.startswith(error)
    assert not re.search("None|dataclass|Annotated|handler|Error", output)
    assert SCHEMA.is_valid(tomllib.loads(text)) == ((old, new, error) in INVALID_MEANINGS)
