"""Each value of values.toml arrives exactly in a result and in a column, or is refused.

A Try returns its decoded payload, and the Confirm inserts the Try's result. The Try of a library in
another language first sends the payload through its client to a participant in Python, and back.
"""

import asyncio
import json
import tomllib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import aiohttp
import msgspec
import pydantic
import pytest
import sqlalchemy as sa
import trypact
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, timestamp_pb2
from trypact import Call
from trypact.fence import SqlAlchemyFence, postgresql_engine, sqlite_engine
from trypact.payload import decode, encode

from tests.integration.languages import builds, wallet
from tests.servers.process import BIN, free_address, start_coordinator
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    install_fence,
    run_tool,
)
from tests.support.waiting import SECONDS_MAX

pytestmark = [pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

VALUES = tomllib.loads(Path(__file__).with_name("values.toml").read_text())
READERS: dict[str, Callable[[str], Any]] = {
    "amount": Decimal,
    "id": int,
    "rate": float,
    "instant": datetime.fromisoformat,
    "due": date.fromisoformat,
    "uuid": UUID,
    "tip": int,
}
INSERT = "INSERT INTO seen VALUES (:xid, :amount, :id, :rate, :instant, :due, :uuid, :tip)"


class Case(NamedTuple):
    field: str
    text: str
    is_exact: bool

    @property
    def payload(self) -> str:
        texts = {name: VALUES[name]["exact"][0] for name in VALUES} | {self.field: self.text}
        return "{" + ",".join(f'"{name}":{text}' for name, text in texts.items() if text) + "}"


CASES = [
    Case(field, text, verdict == "exact")
    for field, lists in VALUES.items()
    for verdict, texts in lists.items()
    for text in texts
]


def cases_with_strings(*fields: str) -> list[Case]:
    """Return the cases for a receiver that has no type for these fields, and accepts any string."""
    return [case for case in CASES if case.is_exact or case.field not in fields]


@dataclass
class Values:
    amount: Decimal
    id: int
    rate: float
    instant: datetime
    due: date
    uuid: UUID
    tip: int | None = None


def protobuf_message() -> Any:
    """Return a message with the same fields. It has strings for the types that protobuf lacks."""
    file = descriptor_pb2.FileDescriptorProto(name="values.proto", package="values")
    file.dependency.append(timestamp_pb2.DESCRIPTOR.name)
    fields = file.message_type.add(name="Values").field
    types = {"id": "INT64", "tip": "INT64", "rate": "DOUBLE", "instant": "MESSAGE"}
    for number, name in enumerate(VALUES, 1):
        field = fields.add(name=name, number=number, type=f"TYPE_{types.get(name, 'STRING')}")
        if name == "instant":
            field.type_name = ".google.protobuf.Timestamp"
    added = descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(added.message_types_by_name["Values"])


FIELDS: dict[str, Any] = {name: (kind, ...) for name, kind in Values.__annotations__.items()}
FIELDS["tip"] = (int | None, None)
REQUIRED = [(name, kind) for name, (kind, default) in FIELDS.items() if default is ...]
CODECS: dict[str, tuple[Any, list[Case]]] = {
    "dataclass": (Values, CASES),
    "msgspec": (msgspec.defstruct("Struct", [*REQUIRED, ("tip", *FIELDS["tip"])]), CASES),
    "pydantic": (pydantic.create_model("Model", **FIELDS), CASES),
    # protobuf has no decimals, and all its fields are optional.
    "protobuf": (
        protobuf_message(),
        [
            c
            for c in cases_with_strings("due", "uuid")
            if c.field != "amount" and (c.is_exact or c.text not in ("", "null"))
        ],
    ),
    "untyped": (dict, [case for case in CASES if case.is_exact]),
}


class Fronts(NamedTuple):
    grpc: str
    http: str


@pytest.fixture
def fronts(processes: None) -> Iterator[Fronts]:
    http = free_address()
    coordinator, address = start_coordinator("memory:", arguments=("--http-listen", http))
    yield Fronts(address, f"http://{http}")
    coordinator.kill()


def engine_of(url: str) -> sa.Engine:
    if url.startswith("postgresql"):
        return postgresql_engine(url)
    if url.startswith("sqlite"):
        return sqlite_engine(url)
    return sa.create_engine(sa.make_url(url).set(drivername="mysql+pymysql"))


def run_sql(url: str, sql: str) -> list[Any]:
    engine = engine_of(url)
    with engine.begin() as connection:
        result = connection.exec_driver_sql(sql)
        rows = list(result) if result.returns_rows else []
    engine.dispose()
    return rows


def create_table(url: str, instant: str = "TEXT") -> None:
    """Create the table `seen`. `instant` is the type for the databases without TIMESTAMPTZ."""
    amount, uuid = "DECIMAL(40, 18)", "TEXT"
    if url.startswith("postgresql"):
        amount, instant, uuid = "NUMERIC", "TIMESTAMPTZ", "UUID"
    run_sql(
        url,
        f"CREATE TABLE seen (xid TEXT, amount {amount}, id BIGINT, rate DOUBLE PRECISION, "
        f"instant {instant}, due DATE, uuid {uuid}, tip BIGINT)",
    )


def typed(fields: dict[str, Any], with_scale: bool) -> dict[str, Any]:
    """Return the values of JSON or of a row, without the use of a codec under test."""
    values = {name: READERS[name](str(one)) for name, one in fields.items() if one is not None}
    # A DATETIME column has the instant in UTC.
    values["instant"] = values["instant"].replace(tzinfo=values["instant"].tzinfo or UTC)
    return values | ({"scale": values["amount"].as_tuple().exponent} if with_scale else {})


@asynccontextmanager
async def serving(
    fronts: Fronts, engine: sa.Engine, verb: str, request: Any, **handlers: Any
) -> AsyncIterator[None]:
    """Serve a tcc action of the participant `python`. A missing handler returns the request."""
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    participant = trypact.Participant("python", fence=fence)
    echo = dict.fromkeys(("try_", "confirm", "cancel"), lambda self, call, _: call.request)
    participant.tcc(verb, request=request)(type("Action", (), echo | handlers))
    try:
        async with participant.serve(coordinator=fronts.grpc) as server:
            await server.wait_registered()
            yield
    finally:
        engine.dispose()


async def check_values(
    fronts: Fronts, action: str, url: str, cases: list[Case], *, keeps_scale: bool = True
) -> None:
    """Send each case through both fronts, and compare its result and its row with the payload."""

    async def over_grpc(xid: str, payload: str) -> Any:
        branch = trypact.tcc(action, payload.encode())
        try:
            outcome = await client.execute("values", [branch], xid=xid)
        except trypact.TransactionFailed as error:
            return error.outcome.branch("store").reason
        return json.loads(outcome.result("store", bytes), parse_float=str)

    async def over_http(xid: str, payload: str) -> Any:
        body = f'{{"name": "values", "branches": [{{"action": "{action}", "payload": {payload}}}]}}'
        while True:
            async with http.put(f"/v1/transactions/{xid}", data=body) as response:
                answer = json.loads(await response.text(), parse_float=str)
            if response.status != 202:
                (branch,) = answer.get("transaction", answer)["branches"]
                return branch["result"] or branch["reason"]

    column_has_scale = keeps_scale and url.startswith("postgresql")
    async with (
        asyncio.timeout(4 * SECONDS_MAX),
        trypact.Client(fronts.grpc) as client,
        aiohttp.ClientSession(fronts.http, headers={"content-type": "application/json"}) as http,
    ):
        answers = [
            (case, xid := f"{send.__name__}-{number}", await send(xid, case.payload))
            for number, case in enumerate(cases)
            for send in (over_grpc, over_http)
        ]
    seen = run_sql(url, "SELECT * FROM seen")
    rows = {row[0]: dict(zip(VALUES, row[1:], strict=True)) for row in seen}
    for case, xid, answer in answers:
        if case.is_exact:
            sent = json.loads(case.payload, parse_float=str)
            assert isinstance(answer, dict), (case, xid)
            assert typed(answer, keeps_scale) == typed(sent, keeps_scale), (case, xid)
            assert typed(rows[xid], column_has_scale) == typed(sent, column_has_scale), (case, xid)
        else:
            assert str(answer).startswith("invalid payload"), (case, xid)
            assert xid not in rows


@pytest.mark.parametrize("codec", CODECS)
async def test_python_codec_keeps_or_refuses_each_value(
    codec: str, fronts: Fronts, postgres_url: str
) -> None:
    request, cases = CODECS[codec]

    def confirm(self: object, call: Call[Any], connection: sa.Connection) -> None:
        fields = decode(encode(call.try_result(request)), dict)
        connection.execute(sa.text(INSERT), {"xid": call.xid, "tip": None} | fields)

    create_table(postgres_url)
    async with serving(fronts, postgresql_engine(postgres_url), "store", request, confirm=confirm):
        # Without a type, 19.90 is a float.
        keeps_scale = codec != "untyped"
        await check_values(fronts, "python.store", postgres_url, cases, keeps_scale=keeps_scale)


@pytest.mark.parametrize("codec", ["dataclass", "msgspec", "pydantic", "protobuf"])
@pytest.mark.parametrize("server", ["postgres", "mysql", "mariadb", "sqlite"])
@pytest.mark.soak_with("msgspec", "pydantic", "protobuf")
async def test_statement_keeps_or_refuses_each_value(
    server: str, codec: str, fronts: Fronts, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    model, cases = CODECS[codec]
    if server == "sqlite":
        url = f"sqlite:///{tmp_path}/python.db"
        # SQLite stores a decimal as a float, so the long fractions must be refused.
        cases = [c._replace(is_exact=False) if "123456789" in c.text else c for c in cases]
    else:
        url = request.getfixturevalue(f"{server}_url")
    if server in ("mysql", "mariadb") and codec != "protobuf":
        # Their drivers would drop the offset, which a Timestamp of protobuf does not have.
        cases = [c._replace(is_exact=False) if "+08:00" in c.text else c for c in cases]
    create_table(url, "DATETIME(6)")
    insert = trypact.statement(INSERT)
    async with serving(fronts, engine_of(url), "store", model, confirm=insert):
        await check_values(fronts, "python.store", url, cases)


@pytest.mark.parametrize(
    ("command", "server"),
    [
        pytest.param(builds.go_values_command, "postgres", marks=pytest.mark.go),
        pytest.param(wallet.values_command, "mariadb", marks=pytest.mark.maven),
        pytest.param(builds.typescript_values_command, "postgres", marks=pytest.mark.node),
        pytest.param(builds.typescript_values_command, "mariadb", marks=pytest.mark.node),
    ],
)
async def test_library_keeps_or_refuses_each_value(
    command: Callable[[], list[str | Path]],
    server: str,
    fronts: Fronts,
    request: pytest.FixtureRequest,
    tmp_path: Path,
) -> None:
    url = request.getfixturevalue(f"{server}_url")
    strings: dict[object, list[str]] = {
        builds.go_values_command: ["due", "uuid"],
        builds.typescript_values_command: ["instant", "due", "uuid"],
    }
    cases = cases_with_strings(*strings.get(command, []))
    install_fence(url)
    create_table(url)
    (tmp_path / "secret").write_text(SECRET)
    add = ("participant", "add", "library", "--action", "store:tcc", "--secret-file", "secret")
    with Service([*command(), fronts.http], url) as service:
        run_tool([BIN / "trypact", *add, "--url", service.url, "--server", fronts.grpc], tmp_path)
        async with serving(fronts, sqlite_engine(str(tmp_path / "python.db")), "echo", Values):
            await check_values(fronts, "library.store", url, cases)
