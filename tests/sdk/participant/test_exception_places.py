"""The place that a participant reports for an exception, in each form of a handler."""

import linecache
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from trypact import counter
from trypact._diagnostics.code_places import Place, raising_place
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence, async_sqlite_engine, sqlite_engine
from trypact.v1 import participant_pb2, participant_pb2_grpc

from tests.support.waiting import SECONDS_MAX

UPDATE = "UPDATE stock SET free = 0"
SCHEMA = (
    "CREATE TABLE stock (sku TEXT PRIMARY KEY, free INTEGER NOT NULL)",
    "INSERT INTO stock VALUES ('tea', 5)",
    "CREATE TRIGGER broken BEFORE UPDATE ON stock BEGIN SELECT json('{'); END",
)


@dataclass
class Line:
    sku: str
    n: int


def update(connection: Any) -> None:
    connection.exec_driver_sql(UPDATE)  # place of: plain batch


def plain(call: trypact.Call[Line], connection: Any) -> None:
    update(connection)


@trypact.batch_handler
def batch(calls: list[trypact.Call[Line]], connection: Any) -> None:
    update(connection)


async def awaiting(call: trypact.Call[Line], connection: Any) -> None:
    await connection.exec_driver_sql(UPDATE)  # place of: async


HANDLERS: dict[str, Any] = {
    "plain": plain,
    "batch": batch,
    "async": awaiting,
    "statement": trypact.statement(f"{UPDATE} WHERE sku = :sku"),  # place of: statement
    "counter": counter.add("stock", key="sku", amount="n", column="free"),
}


@pytest.mark.parametrize("form", HANDLERS)
async def test_error_of_the_database_has_a_place_in_the_application(
    form: str, tmp_path: Path
) -> None:
    engine = sqlite_engine(tmp_path / "stock.db")
    async_engine = async_sqlite_engine(tmp_path / "stock.db")
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        for statement in SCHEMA:
            connection.exec_driver_sql(statement)
    fence: Any = AsyncSqlAlchemyFence(async_engine) if form == "async" else SqlAlchemyFence(engine)
    stock = trypact.Participant("stock", fence=fence)
    stock.message("add", request=Line)(HANDLERS[form])  # place of: counter
    call = participant_pb2.BranchCall(
        xid="x",
        branch_id="b",
        kind="BRANCH_KIND_MESSAGE",
        action="stock.add",
        payload=b'{"sku":"tea","n":1}',
    )

    async with (
        stock.serve(grace=0.1) as server,
        grpc.aio.insecure_channel(server.endpoint) as channel,
    ):
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        response = await stub.Deliver(
            participant_pb2.DeliverRequest(call=call), timeout=SECONDS_MAX
        )
    engine.dispose()
    await async_engine.dispose()

    exception = response.answer.error.exception
    assert exception.message == "malformed JSON", response
    assert Path(__file__).match(exception.file)
    assert form in linecache.getline(__file__, exception.line).partition("# place of:")[2]


def test_installed_package_is_a_library_unless_it_has_the_handler() -> None:
    path = "/venv/site-packages/shop/rows.py"
    with pytest.raises(KeyError) as raised:
        exec(compile("{}[1]", path, "exec"), {"__name__": "shop.rows", "__file__": path})

    own = raising_place(raised.value, ["shop.wallet"])
    other = raising_place(raised.value, ["bank"])

    assert own == Place("shop.rows", "shop/rows.py", 1, "<module>")
    assert other is not None
    assert other.module == __name__
