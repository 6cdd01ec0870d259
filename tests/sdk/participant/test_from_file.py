"""`trypact participant serve`: a participant from a file of statements."""

import asyncio
import json
import re
import signal
import socket
import ssl
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from decimal import Decimal
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import jsonschema
import pytest
import trypact
from click.testing import CliRunner
from trypact._call import IncomingCall
from trypact._diagnostics.code_places import UNKNOWN_PLACE, calling_place
from trypact._enums import Kind, Operation
from trypact._statements.cli import serve
from trypact._statements.from_file import load
from trypact.fence import _routines as routines
from trypact.testing import Environment
from trypact_coordinator.cli.certificates import write_certificates

from tests.support.calls import answer_one
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers import sql
from tests.support.servers.mysql import MariaDbServer
from tests.support.servers.process import BIN, ServerProcess, free_address, start_coordinator
from tests.support.waiting import SECONDS_MAX, until, wait_until

DATABASES = ("sqlite", "postgres", "mariadb", "mysql")
EXAMPLE = '''\
name = "stock"
database = "sqlite:///stock.db"

[tcc.reserve]
request = { sku = "string", n = "integer" }
try.sql = """
    UPDATE stock SET free = free - :n, held = held + :n
    WHERE sku = :sku AND free >= :n AND :n > 0"""
try.refuse = "out_of_stock"
confirm.sql = "UPDATE stock SET held = held - :n WHERE sku = :sku"
cancel.sql = "UPDATE stock SET free = free + :n, held = held - :n WHERE sku = :sku"
'''
TABLES = (ROOT / "examples/file/stock.sql").read_text().splitlines()
GUIDE = sections("docs/how-to/declarative-participants.md")
SCHEMA = jsonschema.Draft7Validator(
    json.loads((ROOT / "sdk/trypact/participant.schema.json").read_text())
)
CONFIRM = 'confirm.sql = "UPDATE stock SET held = held - :n WHERE sku = :sku"'
PYTHON_WORDS = re.compile(r"try_\b|None|dataclass|Annotated|SQLAlchemy|handler|Error|__|list\[")


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of a database with the example's table; by default of SQLite."""
    server = getattr(request, "param", "sqlite")
    in_file = f"sqlite:///{tmp_path}/stock.db"
    url: str = in_file if server == "sqlite" else request.getfixturevalue(f"{server}_url")
    for statement in TABLES:
        sql.execute(url, statement)
    return url


def run(folder: Path, text: str, *options: str, **variables: str) -> tuple[int, str]:
    """Run the command in this process; return its exit code and its output."""
    (folder / "stock.toml").write_text(text)
    runner = CliRunner(env=variables, catch_exceptions=False)
    result = runner.invoke(serve, [str(folder / "stock.toml"), *options])
    return result.exit_code, result.output.removeprefix("Error: ").replace(f"{folder}/", "")


# A part of the example, its replacement, and the start of the error.
WORD = "a lower-case word of at most 64 characters (a to z, 0 to 9 and _) that starts with a letter"
INVALID_KEYS = [
    (
        "name =",
        "nam =",
        "nam is an unknown key; the valid keys are name, database, tcc, saga, message",
    ),
    ('name = "stock"', "", "name is missing; expected the first part"),
    (
        "[tcc.reserve]",
        "[tcc]",
        "tcc.request.sku is an unknown key; the valid keys are request, strict, result,",
    ),
    (
        "[tcc.reserve]",
        "[saga.reserve]",
        "saga.reserve.confirm is an unknown key; the valid keys are request,",
    ),
    ("[tcc.reserve]", "[[tcc.reserve]]", "tcc.reserve is invalid; expected a table with"),
    (
        "try.refuse",
        "try.refused",
        "tcc.reserve.try.refused is an unknown key; the valid keys are sql, refuse,",
    ),
    (CONFIRM, "", "tcc.reserve.confirm is missing; expected a table with a statement"),
    ("confirm.sql", "confirm", "tcc.reserve.confirm is invalid; expected a table with a"),
    ('"integer"', '"decimal"', 'tcc.reserve.request.n is invalid; expected "string", "integer"'),
    ('"integer"', "[]", "tcc.reserve.request.n is invalid; expected "),
    ('"integer"', '[{ a = "int" }]', "tcc.reserve.request.n.a is invalid; expected "),
    ('refuse = "out_of_stock"', "rows = true", "tcc.reserve.try.rows is invalid; expected the"),
    ('refuse = "out_of_stock"', "rows = 2026-01-01", "tcc.reserve.try.rows is invalid; expected"),
    ('refuse = "out_of_stock"', 'rows = [1, "x"]', "tcc.reserve.try.rows is invalid; expected"),
]
INVALID_MEANINGS = [
    ('"stock"', '"Stock"', f"name: a participant's name must be {WORD}, got 'Stock'"),
    ("tcc.reserve", "tcc.Reserve", f"tcc.Reserve: an action's verb must be {WORD}, got 'Reserve'"),
    (EXAMPLE[EXAMPLE.index("[tcc") :], "", "the file has no actions; add a table [tcc.NAME]"),
    ('database = "sqlite:///stock.db"', "", "database: the URL is missing; expected postgresql://"),
    ("sqlite:///", "oracle://", "database: the URL is invalid; expected postgresql://"),
    ("stock.db", "other.db", "database: other.db is not a file; use an existing"),
    (
        "sqlite://",
        "mysql://a:hunter@db",
        "database: the URL must not contain a password; put it in TRY",
    ),
    ('refuse = "out_of_stock"', "rows = [2, 1]", "tcc.reserve.try: rows cannot be (2, 1); use a"),
    ('refuse = "out_of_stock"', 'each = "n"', "tcc.reserve.try.each must be the name of a list"),
    ('"out_of_stock"', '["a b", "c"]', "tcc.reserve.try: a refusal's code must be 1 to 64"),
    (
        "UPDATE stock SET held",
        "SELECT",
        "tcc.reserve.confirm: sql must be one INSERT, UPDATE or DELETE, but 'SELECT = held",
    ),
    ("held - :n", "held - :m", "tcc.reserve.confirm.sql: :m is not declared; use one of :sku, :n,"),
    ("held - :n", "held - :try_n", "tcc.reserve.confirm.sql: :try_n is not declared; use one of"),
    ('"integer"', '["integer"]', "tcc.reserve.try.sql: the statement has the list :n, and"),
    (
        '"integer"',
        '"decimal(2)"',
        "tcc.reserve.try.sql: the statement has the parameter :n, which has frac",
    ),
    (
        '"integer"',
        '"integer?"',
        "tcc.reserve.try.sql: the statement computes with :n, which is optional, and",
    ),
    ('"integer"', '"integer = 0.5"', "tcc.reserve.request: n: the default 0.5 is not an integer"),
    (
        '"integer"',
        '"integer = one"',
        "tcc.reserve.request: n: the default one is not valid TOML; use",
    ),
]


@pytest.mark.parametrize(("old", "new", "error"), INVALID_KEYS + INVALID_MEANINGS)
def test_error_names_the_file_and_the_key_without_words_of_python(
    url: str, tmp_path: Path, old: str, new: str, error: str
) -> None:
    text = EXAMPLE.replace(old, new, 1)

    code, output = run(tmp_path, text)

    assert code == 1
    assert output.startswith(f"stock.toml: {error}")
    assert not PYTHON_WORDS.search(output)
    assert SCHEMA.is_valid(tomllib.loads(text)) == ((old, new, error) in INVALID_MEANINGS)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["stock.db", "stock.toml"]


def test_error_names_the_key_when_an_integer_is_a_float(tmp_path: Path) -> None:
    output = run(tmp_path, EXAMPLE.replace('refuse = "out_of_stock"', "rows = 1.0"))[1]

    assert output.startswith("stock.toml: tcc.reserve.try.rows is invalid; expected the number")


def test_error_names_the_line_when_the_file_is_not_toml(tmp_path: Path) -> None:
    assert re.match(
        r"stock.toml: the file is not valid TOML: .*line 2", run(tmp_path, "\ufeff\nname = a")[1]
    )


def test_start_stops_listening_when_a_tls_file_is_missing(url: str, tmp_path: Path) -> None:
    address = free_address()

    code, output = run(tmp_path, EXAMPLE, "--listen", address, TRYPACT_CA="missing.pem")

    assert (code, output[:10]) == (1, "TRYPACT_CA")
    assert not is_listening(address)


def test_error_in_the_guide_is_that_of_the_command(url: str, tmp_path: Path) -> None:
    (shown,) = GUIDE["Validate a file"]

    assert run(tmp_path, EXAMPLE.replace("held - :n", "hold - :n"))[1] in shown.text


@pytest.mark.parametrize("url", DATABASES, indirect=True)
def test_database_checks_statements_without_a_change(url: str, tmp_path: Path) -> None:
    def check(statement: str) -> tuple[int, str]:
        text = EXAMPLE.replace(CONFIRM, f'confirm.sql = "{statement}"')
        return run(tmp_path, text, "--check", TRYPACT_DATABASE=url)

    files = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for valid in (
        "DELETE FROM stock",
        "UPDATE stock SET free = -:n * :n / (:n - :n) % 2 WHERE sku LIKE '%@?' OR :xid = ''",
        "INSERT INTO stock VALUES (:sku, :n, 0);",
    ):
        assert check(valid) == (0, "stock.toml: the database accepts all statements\n")
    for invalid, named in {
        "DELETE FROM stocks WHERE sku = :sku": "stocks",
        "DELETE FROM stock WHERE code = :sku": "code",
        "UPDATE stock SET hold = :n": "hold",
        "UPDATE stock SET held = hold": "hold",
        "UPDATE stock SET held = :n WHERE code = :sku": "code",
        "INSERT INTO stock (sku, hold) VALUES (:sku, :n)": "hold",
    }.items():
        code, output = check(invalid)
        assert code == 1
        assert output.startswith("stock.toml: tcc.reserve.confirm.sql: the database rejects it: ")
        assert named in output

    for condition in ("WERE sku = :sku", "WHERE sku = ?", "WHERE sku = @sku", "WHERE sku = ':sku'"):
        code, output = check(f"UPDATE stock SET held = :n {condition}")
        assert re.match(
            r"stock\.toml: tcc\.reserve\.confirm(\.sql: |: sql has |: the SQL cannot be checked)",
            output,
        )

    assert {path: path.read_bytes() for path in files} == files
    assert sql.execute(url, "SELECT count(*), min(free) FROM stock") == [(2, 100)]
    with pytest.raises(sql.ERRORS):
        sql.execute(url, "SELECT * FROM trypact_fence")


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
def test_check_rejects_parameters_that_would_fail_or_change_in_a_call(
    url: str, tmp_path: Path
) -> None:
    fields = (
        'request = { sku = "string", n = "integer", m = "integer?" }\nresult = { due = "date" }'
    )
    file = re.sub("request = .*", fields, EXAMPLE)
    for condition, error in {
        ":sku IS NULL": "could not determine data type",
        ":m IS NULL": "could not determine data type",
        "CURRENT_DATE < :try_due + 1": "operator does not exist",
        "sku = 'of :sku'": "has a parameter inside quotes",
    }.items():
        text = file.replace(CONFIRM, f'confirm.sql = "DELETE FROM stock WHERE {condition}"')
        assert error in run(tmp_path, text, "--check", TRYPACT_DATABASE=url)[1]


@pytest.mark.parametrize("url", ["postgres", "mariadb"], indirect=True)
async def test_decimal_of_a_result_stays_exact_inside_a_function(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql.execute(url, "CREATE TABLE fee (amount DECIMAL(20, 2))")
    (tmp_path / "fee.toml").write_text(
        """
        name = "fee"
        [saga.add]
        result = { amount = "decimal(2)" }
        try.sql = "INSERT INTO fee VALUES (123456789012345678.91) RETURNING amount"
        cancel.sql = "UPDATE fee SET amount = amount - COALESCE(:try_amount, 0)"
        """
    )
    monkeypatch.setenv("TRYPACT_DATABASE", url)
    async with Environment([load(tmp_path / "fee.toml", creates_fence=True)]) as env:
        with suppress(LookupError):
            async with env.transaction("order") as tx:
                await tx.try_("fee.add", kind="saga")
                raise LookupError
        await env.run_until_idle()

    assert sql.execute(url, "SELECT amount FROM fee") == [(0,)]


@pytest.mark.parametrize("url", ["mariadb", "mysql"], indirect=True)
def test_table_that_cannot_roll_back_is_rejected(url: str, tmp_path: Path) -> None:
    sql.execute(url, "ALTER TABLE stock ENGINE=MyISAM")

    code, output = run(tmp_path, EXAMPLE, "--check", TRYPACT_DATABASE=url)

    assert code == 1
    assert (
        "try.sql: the table stock uses MyISAM, which cannot roll back; convert it to InnoDB"
        in output
    )


@pytest.fixture
def user(url: str) -> Iterator[str]:
    """The URL of a user without rights, whose password is "hunter @/ä€"."""
    create = "LOGIN PASSWORD" if url.startswith("postgres") else "IDENTIFIED BY"
    sql.execute(url, f"CREATE USER locked {create} 'hunter @/ä€'")
    sql.execute(url, "GRANT SELECT ON stock TO locked")
    if url.startswith("postgres"):
        # A database that a test has used before lacks this right.
        sql.execute(url, "GRANT USAGE ON SCHEMA public TO locked")
    yield re.sub("//.*@", "//locked@", url)
    if url.startswith("postgres"):
        sql.execute(url, "DROP OWNED BY locked")
    sql.execute(url, "DROP USER locked")


# The MariaDB of the tests checks no rights.
@pytest.mark.parametrize("url", ["postgres", "mysql"], indirect=True)
def test_start_needs_the_password_and_each_right(url: str, user: str, tmp_path: Path) -> None:
    text = EXAMPLE.replace("sqlite:///stock.db", user)
    secret = tmp_path / "password"
    secret.write_bytes("hunter @/ä€ \r\n \r\n".encode())

    def error(*options: str, **variables: str) -> str:
        variables = variables or {"TRYPACT_DATABASE_PASSWORD_FILE": str(secret)}
        code, output = run(tmp_path, text, *options, **variables)
        assert "hunter" not in output
        assert not PYTHON_WORDS.search(output)
        return output if code else ""

    assert re.match("stock.toml: database: .*locked", error(TRYPACT_DATABASE_PASSWORD="hunter€"))
    assert "unknown_option" in error(TRYPACT_DATABASE=f"{user}?unknown_option=1")
    assert "_FILE must name a readable file" in error(TRYPACT_DATABASE_PASSWORD_FILE="hunter")
    assert re.match(r"stock.toml: tcc.reserve.try.sql: .* denied", error())
    sql.execute(url, "GRANT UPDATE ON stock TO locked")
    assert re.match(r"stock.toml: the table trypact_fence.* denied", error())
    dialect = "postgresql" if url.startswith("postgres") else "mysql"
    table = re.search(r"(?s)CREATE TABLE.*?;\n", routines.script(dialect, "plain"))
    assert table
    sql.execute(url, table[0])
    sql.execute(url, "GRANT SELECT, INSERT, UPDATE ON trypact_fence TO locked")
    assert re.match(r"stock.toml: the table trypact_fence.* denied", error("--check"))
    sql.execute(url, "GRANT DELETE ON trypact_fence TO locked")
    assert error("--check", TRYPACT_DATABASE_PASSWORD="hunter @/ä€\r") == ""
    assert re.match(r"listen must be HOST:PORT .*, got 'nowhere'", error("--listen", "nowhere"))


@pytest.mark.mariadb
def test_database_is_verified_by_the_authority_beside_the_file(tmp_path: Path) -> None:
    write_certificates(tmp_path, ("127.0.0.1",))
    files = {name: (tmp_path / name).read_text() for name in ("server.pem", "server.key")}
    server = MariaDbServer({"ssl-cert": "server.pem", "ssl-key": "server.key"}, files=files)
    try:
        url = server.create_database()
        sql.execute(url, TABLES[0])
        text = EXAMPLE.replace("sqlite:///stock.db", f"{url}?ssl_ca=ca.pem")

        assert run(tmp_path, text, "--check")[0] == 0
        (other := tmp_path / "other").mkdir()
        write_certificates(other, ("127.0.0.1",))
        (other / "ca.pem").replace(tmp_path / "ca.pem")
        assert "certificate verify failed" in run(tmp_path, text, "--check")[1]
    finally:
        server.remove()


ALL_FORMS = """
name = "stock"

[saga.take]
request = { lines = [{ sku = "string", n = "integer" }] }
try.sql = "UPDATE stock SET free = free - :n WHERE sku = :sku AND free >= :n"
try.each = "lines"
try.refuse = ["sold_out", "come back later"]
cancel = { sql = "UPDATE stock SET free = free + :n WHERE sku = :sku", each = "lines" }

[saga.hold]
request = { skus = ["string"] }
try = { sql = "UPDATE stock SET held = held + 1 WHERE sku = :skus", each = "skus", rows = [0, 1] }
cancel = "none"

[message.restock]
deliver = { sql = "UPDATE stock SET free = free + 1000", rows = [1, "any"] }

[message.log]
deliver.sql = "INSERT INTO log VALUES (:xid, :from, :note, :is_new, :day, :at, :id)"

[message.log.request]
from = "integer"
note = "string?"
is_new = "boolean"
day = "date"
at = "datetime"
id = "uuid"
"""


@pytest.mark.parametrize("url", DATABASES, indirect=True)
async def test_file_declares_each_form_of_a_statement(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    columns = "xid TEXT, origin INT, note TEXT, is_new BOOLEAN, day DATE, at TIMESTAMP, id TEXT"
    sql.execute(url, f"CREATE TABLE log ({columns})")
    (tmp_path / "stock.toml").write_text(ALL_FORMS)
    monkeypatch.setenv("TRYPACT_DATABASE", url)
    entry = {"from": 7, "is_new": True, "day": "2030-01-02", "at": "2030-01-02T03:04:05Z"}
    log = trypact.message("stock.log", entry | {"id": "0" * 32})
    hold = trypact.saga("stock.hold", {"skus": ["tea", "unknown"]})

    def take(**pieces: object) -> trypact.Branch:
        lines = [{"sku": sku, "n": n} for sku, n in pieces.items()]
        return trypact.saga("stock.take", {"lines": lines}, id="-".join(pieces))

    async with Environment([load(tmp_path / "stock.toml", creates_fence=True)]) as env:
        await env.execute("a", [take(tea=1, cup=2), log, trypact.message("stock.restock")], xid="x")
        with pytest.raises(trypact.TransactionCancelled, match="sold_out: come back later"):
            await env.execute("b", [hold, take(tea=5), take(cup=9999)])
        with pytest.raises(trypact.TransactionFailed, match=r"lines\[0\].n is a number, not an"):
            await env.execute("c", [take(tea=0.5)])
        await env.run_until_idle()

    SCHEMA.validate(tomllib.loads(ALL_FORMS))
    rows = sql.execute(url, "SELECT * FROM stock ORDER BY sku")
    assert rows == [("cup", 1098, 0), ("tea", 1099, 1)]
    assert sql.execute(url, "SELECT xid, origin, note, is_new FROM log") == [("x", 7, None, True)]


GIFTS = """
name = "stock"
database = "sqlite:///stock.db"

[saga.take]
request.lines = [{ sku = "string", n = "integer", gift = "integer = 1" }]
try = { sql = "UPDATE stock SET free = free - (:n + :gift) WHERE sku = :sku", each = "lines" }
cancel = { sql = "UPDATE stock SET free = free + :n + :gift WHERE sku = :sku", each = "lines" }
"""


@pytest.mark.parametrize(
    ("strict", "taken"),
    [
        ("", [3, 3, 7, 3, 7, 3]),
        ("strict = true", [3, 3, 7, 0, 0, 0]),
        ("strict = false", [3, 3, 7, 3, 7, 3]),
    ],
)
def test_default_replaces_a_missing_field_with_one_warning_if_it_may_be_misspelt(
    url: str, tmp_path: Path, strict: str, taken: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "stock.toml").write_text(GIFTS + strict)
    stock = load(tmp_path / "stock.toml", creates_fence=True)
    further: list[dict[str, object]] = [
        {},
        {"gift": None},
        {"gift": 5},
        {"Gift": 5},
        {"gift": 5, "note": ""},
        {"note": ""},
    ]

    def missing_after(operation: Operation, xid: int, fields: dict[str, object]) -> int:
        payload = json.dumps({"lines": [{"sku": "tea", "n": 2, **fields}]}).encode()
        answer_one(
            stock, IncomingCall(str(xid), "b", "stock.take", Kind.SAGA, operation, payload=payload)
        )
        return 100 - int(sql.execute(url, "SELECT free FROM stock WHERE sku = 'tea'")[0][0])

    for xid, fields in enumerate(further):
        assert missing_after(Operation.TRY, xid, fields) == taken[xid]
        assert missing_after(Operation.CANCEL, xid, fields) == 0
    for operation in (Operation.TRY, Operation.CANCEL):
        missing_after(operation, 8, {"lift": True})
    assert caplog.text.count("lacks the optional field 'gift'") == (0 if strict else 1)
    # An earlier file may have accepted an unknown field in the Try.
    assert missing_after(Operation.TRY, 9, {}) == 3
    assert missing_after(Operation.CANCEL, 9, {"note": ""}) == (3 if "true" in strict else 0)
    SCHEMA.validate(tomllib.loads(GIFTS + strict))


class Deployment:
    """A coordinator with TLS and tokens, and instances of the guide's file on PostgreSQL."""

    def __init__(self, folder: Path, url: str, stack: ExitStack) -> None:
        self._folder, self._url, self._stack = folder, url, stack
        write_certificates(folder, ("127.0.0.1",))
        (folder / "shop.toml").write_text(GUIDE["File format"][0].text)
        (folder / "token").write_text(token := "a1b2" * 10)
        http = free_address()
        options = {
            "tls-cert": folder / "server.pem",
            "tls-key": folder / "server.key",
            "participants-ca": folder / "ca.pem",
            "admin-token-file": folder / "token",
            "http-listen": http,
            "call-timeout": "30s",
        }
        arguments = [f"--{name}={value}" for name, value in options.items()]
        coordinator, self._address = start_coordinator("memory:", arguments=arguments)
        stack.callback(coordinator.kill)
        self.client = httpx.AsyncClient(
            base_url=f"https://{http}/v1/transactions",
            headers={"authorization": f"Bearer {token}", "content-type": "application/json"},
            verify=ssl.create_default_context(cafile=folder / "ca.pem"),
            timeout=SECONDS_MAX,
            trust_env=False,
        )

    def start_instance(self, **variables: str) -> ServerProcess:
        variables |= {
            "TRYPACT_DATABASE": self._url,
            "TRYPACT_SERVER": self._address,
            "TRYPACT_CA": "ca.pem",
            "TRYPACT_PARTICIPANT_CERT": "server.pem",
            "TRYPACT_PARTICIPANT_KEY": "server.key",
        }
        command = [BIN / "trypact", "participant", "serve", "shop.toml"]
        process = ServerProcess(command, variables, self._folder)
        self._stack.callback(process.kill)
        return process

    async def has_state(self, xid: str, state: str) -> bool:
        return bool((await self.client.get(f"/{xid}")).json()["state"] == state)

    async def execute(self, xid: str, *branches: tuple[str, str, str]) -> httpx.Response:
        """Run branches of a kind, an action and a payload, whose numbers keep their text."""
        listed = ",".join('{"kind": "%s", "action": "%s", "payload": %s}' % b for b in branches)  # noqa: UP031
        body = f'{{"name": "test", "branches": [{listed}]}}'
        return await self.client.put(f"/{xid}?until=settled", content=body)


@pytest.mark.soak
@pytest.mark.processes
async def test_instances_serve_with_tls_and_a_token_and_finish_calls_at_sigterm(
    postgres_url: str, tmp_path: Path
) -> None:
    price = "123456789012345678.91"
    sql.execute(
        postgres_url,
        f"CREATE TABLE item AS SELECT 'tea' AS sku, {price} AS price, 10 AS free, 0 AS held;"
        "CREATE TABLE account AS SELECT 1 AS id, 10.00 AS free, 3.33 AS fee",
    )
    charge = ("saga", "shop.charge", '{"account": 1, "rate": 0.5}')

    def sell(n: int, price: str) -> tuple[str, str, str]:
        return "tcc", "shop.sell", f'{{"lines": [{{"sku": "tea", "n": {n}, "price": {price}}}]}}'

    with ExitStack() as stack:
        shop, listen = Deployment(tmp_path, postgres_url, stack), free_address()
        first = shop.start_instance(TRYPACT_TOKEN_FILE="token", TRYPACT_PARTICIPANT_LISTEN=listen)
        second = shop.start_instance(TRYPACT_TOKEN_FILE="second-token")
        first.wait_for(f"{listen} is registered")
        assert ssl.get_server_certificate(("127.0.0.1", urlsplit(f"//{listen}").port or 0))

        assert "1.67" in (await shop.execute("a", charge, sell(1, price))).text
        assert "not_available" in (await shop.execute("b", charge, sell(99, price))).text
        assert "would be rounded" in (await shop.execute("c", sell(1, f"{price}1"))).text
        assert sql.execute(postgres_url, "SELECT free FROM account") == [(Decimal("8.33"),)]

        # The Try waits for a lock that has no timeout, so that it runs until after the signal.
        sql.execute(
            postgres_url,
            "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS"
            " 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';"
            "CREATE TRIGGER pause BEFORE UPDATE ON item FOR EACH ROW EXECUTE FUNCTION pause()",
        )
        with closing(sql.connect(postgres_url)) as holder:
            sql.run(holder, "SELECT pg_advisory_lock(1)")
            running = asyncio.create_task(shop.execute("d", sell(2, price)))
            waiting = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
            await asyncio.to_thread(wait_until, lambda: sql.run(holder, waiting))
            second.wait_for("registering shop .* failed")
            (tmp_path / "second-token").write_text((tmp_path / "token").read_text())
            second.wait_for("is registered")
            second.signal(signal.SIGSTOP)
            first.signal(signal.SIGTERM)
            wait_until(lambda: not is_listening(listen))
        assert first.wait() == 0
        assert sql.execute(postgres_url, "SELECT free, held FROM item") == [(7, 2)]
        # The other instance is frozen, so only the first can have answered the Try.
        await until(lambda: shop.has_state("d", "confirming"))
        second.signal(signal.SIGCONT)

        assert (await running).json()["state"] == "confirmed"
        assert sql.execute(postgres_url, "SELECT free, held FROM item") == [(7, 0)]
        await shop.client.aclose()


def is_listening(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(address.rpartition(":")[2]))) == 0


def test_declaration_of_a_file_has_no_place_in_the_code(tmp_path: Path, url: str) -> None:
    """An error of its statement would otherwise name a line of the command-line library."""
    (tmp_path / "stock.toml").write_text(EXAMPLE)

    stock = load(tmp_path / "stock.toml", creates_fence=False)

    handlers = stock._declared.handlers["reserve", Kind.TCC].values()
    assert {each.place_of(ValueError()) for each in handlers} == {UNKNOWN_PLACE}
    assert calling_place().module == __name__
