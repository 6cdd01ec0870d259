"""Requests to a fence from the coordinator's transports: real participants, and invalid answers."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace
from sqlalchemy import Engine
from trypact import _enums as enums
from trypact._call import IncomingCall
from trypact._concurrency.clock import now_us
from trypact._shared.protocol import limits
from trypact.fence import AsyncSqlAlchemyFence, SqlAlchemyFence, async_sqlite_engine, sqlite_engine
from trypact.testing import Environment
from trypact.v1.participant_pb2 import InspectResponse
from trypact_coordinator.core.events import SkippedRow, Unknown
from trypact_coordinator.core.transaction import Failure, FenceStatus, Kind, Operation
from trypact_coordinator.ports import (
    Endpoint,
    FencePage,
    FenceQuery,
    FenceRequest,
    FenceRow,
    Skip,
    SkipAnswer,
)
from trypact_coordinator.transport import wire
from trypact_coordinator.transport.by_scheme import TransportByScheme

from tests.support.calls import run_call
from tests.support.waiting import SECONDS_MAX

Inspect = Callable[[FenceRequest[Any], str], Awaitable[object]]
NAMED = FenceQuery("bank", (("x", "b"), ("missing", "b")))
CHANGED = FenceQuery("bank", changed_since=5, cursor="here")
# The participant has no handler for this action.
SKIP = Skip("bank", "x", "b", "bank.pay", Kind.TCC, Operation.CONFIRM)
ROW = {"xid": "x", "branch_id": "b", "action": "bank.pay", "kind": "tcc", "status": "TRIED"}


@pytest.fixture
async def inspect() -> AsyncIterator[Inspect]:
    transport = TransportByScheme(now_us)
    yield lambda query, address: transport.call_fence(query, Endpoint(address), 30_000)
    await transport.close()


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = sqlite_engine(tmp_path / "bank.db")
    fence = SqlAlchemyFence(engine, now=lambda: 7)
    fence.create_tables()
    run_call(
        fence,
        IncomingCall("x", "b", "bank.pay", enums.Kind.TCC, enums.Operation.TRY),
        lambda *_: b"",
    )
    yield engine
    engine.dispose()


def bank(fence: Any, handler: Any = lambda call, connection: None) -> trypact.Participant:
    participant = trypact.Participant("bank", fence=fence, workers=1)
    participant.message("note")(handler)
    return participant


def failure_of(answer: object) -> Failure | None:
    return answer.failure if isinstance(answer, Unknown) else None


@pytest.mark.parametrize("is_async", [False, True])
async def test_participant_answers_inspect_over_grpc(
    inspect: Inspect, engine: Engine, tmp_path: Path, is_async: bool
) -> None:
    async def note(call: Any, connection: Any) -> None: ...

    async_engine = async_sqlite_engine(tmp_path / "bank.db")
    participant = (
        bank(AsyncSqlAlchemyFence(async_engine, now=lambda: 9), note)
        if is_async
        else bank(SqlAlchemyFence(engine, now=lambda: 9))
    )
    page = FencePage((FenceRow("x", "b", "bank.pay", Kind.TCC, FenceStatus.TRIED, 7),), 9)
    most = (("x", "b"), *((f"x{n}", "b") for n in range(limits.INSPECTED_BRANCHES_MAX - 1)))

    async with participant.serve() as server:
        for query in (NAMED, FenceQuery("bank", most), FenceQuery("bank", changed_since=7)):
            assert await inspect(query, server.endpoint) == page
        later = FenceQuery("bank", changed_since=8)
        assert await inspect(later, server.endpoint) == FencePage((), 9)
        for query in (FenceQuery("ban"), FenceQuery("bank", (*most, ("y", "b")))):
            assert failure_of(await inspect(query, server.endpoint)) is Failure.PARTICIPANT_ERROR
        with engine.begin() as connection:
            connection.exec_driver_sql("DROP TABLE trypact_fence")
        assert failure_of(await inspect(NAMED, server.endpoint)) not in (None, Failure.NO_HANDLER)
    await async_engine.dispose()


async def test_participant_closes_only_the_row_of_a_valid_skip_in_its_database(
    inspect: Inspect, engine: Engine, tmp_path: Path
) -> None:
    other_engine = sqlite_engine(tmp_path / "other.db")
    fences = {"other": SqlAlchemyFence(other_engine), "own": SqlAlchemyFence(engine)}
    fences["other"].create_tables()
    participant = trypact.Participant("bank", fence=fences, database=lambda call: None)
    participant.message("note")(lambda call, connection: None)
    valid = replace(SKIP, database="own", fence_id=fences["own"].identity())
    invalid = [
        replace(valid, database="other"),
        replace(valid, fence_id="0" * 32),
        replace(valid, xid="", branch_id=""),
        replace(valid, action="bank_2.pay"),
        replace(valid, participant="bank_2", action="bank_2.pay"),
        replace(valid, operation=Operation.DELIVER),
    ]

    async with participant.serve() as server:
        for query in invalid:
            assert failure_of(await inspect(query, server.endpoint)) not in (
                None,
                Failure.NO_HANDLER,
            )
        assert await inspect(SKIP, server.endpoint) == SkipAnswer(None)
        before: Any = await inspect(replace(NAMED, database="own"), server.endpoint)
        skipped: Any = await inspect(valid, server.endpoint)
        after: Any = await inspect(replace(NAMED, database="own"), server.endpoint)
    other_engine.dispose()

    assert [row.status.name for row in (*before.rows, *after.rows)] == ["TRIED", "CONFIRMED"]
    assert skipped.row == SkippedRow(True, FenceStatus.TRIED)


async def test_participant_answers_inspect_while_a_skip_waits(
    inspect: Inspect, engine: Engine
) -> None:
    waits, may_continue = threading.Event(), threading.Event()

    def now() -> int:
        if not waits.is_set():
            waits.set()
            assert may_continue.wait(SECONDS_MAX)
        return 9

    async with bank(SqlAlchemyFence(engine, now=now)).serve() as server:
        skipping = asyncio.ensure_future(inspect(SKIP, server.endpoint))
        assert await asyncio.to_thread(waits.wait, SECONDS_MAX)
        read = await inspect(NAMED, server.endpoint)
        may_continue.set()

        assert (failure_of(read), failure_of(await skipping)) == (None, None)


async def test_environment_answers_inspect(engine: Engine) -> None:
    async with Environment([bank(SqlAlchemyFence(engine))]) as env:
        reading = env._coordinator._query_fence(NAMED)
        page = await env._bridge.run_in_virtual_time(reading)

    assert isinstance(page, FencePage)
    assert [row.xid for row in page.rows] == ["x"]


def page_with(*rows: dict[str, Any], **fields: Any) -> dict[str, Any]:
    complete = [{**ROW, "changed_at_us": 5, **row} for row in rows]
    return {"rows": complete, "now_us": 9, "cleaned_until_us": 0, "next_cursor": "", **fields}


def message_of(page: dict[str, Any]) -> bytes:
    def converted(row: dict[str, Any]) -> dict[str, Any]:
        kind = {"tcc": 1, "message": 3}.get(row["kind"], 9)
        return {**row, "kind": kind, "status": FenceStatus.__members__.get(row["status"], 0)}

    fields: Any = {**page, "rows": list(map(converted, page["rows"]))}
    return InspectResponse(**fields).SerializeToString()


def many(count: int) -> dict[str, Any]:
    longest = {"branch_id": '"' * 64, "action": "bank." + "a" * 64}
    return page_with(*({"xid": f'{n:">128}', **longest} for n in range(count)))


VALID = [
    (NAMED, page_with({"changed_at_us": 1}, cleaned_until_us=3)),
    (CHANGED, page_with(next_cursor="c" * limits.INSPECT_CURSOR_BYTES_MAX)),
    (CHANGED, many(limits.INSPECTED_ROWS_MAX)),
]
INVALID = [
    (NAMED, page_with({"xid": "not-requested"})),
    (NAMED, page_with({"branch_id": "not-requested"})),
    (NAMED, page_with({}, {"status": "CANCELLED"})),
    (NAMED, page_with(next_cursor="more")),
    (NAMED, page_with(now_us=0)),
    (NAMED, page_with(cleaned_until_us=-1)),
    (NAMED, page_with(now_us=2**62)),
    *((NAMED, page_with({"action": name})) for name in ("banks.pay", "bank", "bank.", "bank.\n")),
    *((NAMED, page_with({"status": name})) for name in ("MISSING", "LOST", "DELIVERED")),
    *((NAMED, page_with({"kind": name})) for name in ("message", "other")),
    *((CHANGED, page_with({"xid": xid})) for xid in ("", "a b", "é", "x" * 129)),
    (CHANGED, page_with({"branch_id": "b" * 65})),
    (CHANGED, page_with({"changed_at_us": 4})),
    (CHANGED, page_with(next_cursor=CHANGED.cursor)),
    (CHANGED, page_with(next_cursor="c" * (limits.INSPECT_CURSOR_BYTES_MAX + 1))),
    (CHANGED, many(limits.INSPECTED_ROWS_MAX + 1)),
]


async def check_pages(answer: Callable[[FenceQuery, Any], Awaitable[object]]) -> None:
    for query, page in VALID:
        found = await answer(query, page)
        assert isinstance(found, FencePage), found
        assert (len(found.rows), found.cleaned_until) == (
            len(page["rows"]),
            page["cleaned_until_us"],
        )
    for query, page in INVALID:
        assert failure_of(await answer(query, page)) is Failure.INVALID_ANSWER, str(page)[:200]


async def test_grpc_transport_accepts_only_valid_pages(inspect: Inspect) -> None:
    replies: list[bytes] = []

    async def reply(request: bytes, context: Any) -> bytes:
        if not replies:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
        return replies.pop()

    async def answer(query: FenceQuery, page: Any) -> object:
        replies.append(page if isinstance(page, bytes) else message_of(page))
        return await inspect(query, address)

    methods: Any = {"Inspect": grpc.unary_unary_rpc_method_handler(reply)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(wire.SERVICE, methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()

    await check_pages(answer)
    for data in (b"", b"<html>"):
        assert failure_of(await answer(NAMED, data)) is Failure.INVALID_ANSWER
    assert failure_of(await inspect(NAMED, address)) is Failure.NO_HANDLER
    await server.stop(None)


async def test_http_transport_accepts_only_valid_pages(inspect: Inspect) -> None:
    replies: list[web.Response] = []

    async def reply(request: web.BaseRequest) -> web.Response:
        return replies.pop()

    async def answer(
        query: FenceQuery, page: Any, status: int = 200, content_type: str = "application/json"
    ) -> object:
        body = page if isinstance(page, bytes) else json.dumps(page).encode()
        replies.append(web.Response(status=status, body=body, content_type=content_type))
        return await inspect(query, str(server.make_url("/")))

    too_large = json.dumps(page_with()).encode().ljust(limits.INSPECT_ANSWER_BYTES_MAX + 1)
    incomplete = [{k: v for k, v in page_with().items() if k != name} for name in page_with()]
    bodies = [b"", b"<html>", b"[" * 5000, too_large, {"ok": None}, page_with(error="x")]
    async with RawTestServer(reply) as server:
        await check_pages(answer)
        for body in (*bodies, *incomplete):
            assert failure_of(await answer(NAMED, body)) is Failure.INVALID_ANSWER
        for other in ((202,), (404,), (500,), (503,), (200, "text/html")):
            assert failure_of(await answer(NAMED, page_with(), *other)) not in (
                None,
                Failure.NO_HANDLER,
            )
        assert failure_of(await answer(NAMED, {"refused": "no"}, 409)) is Failure.INVALID_ANSWER
        assert failure_of(await answer(NAMED, {"error": "no_handler"}, 500)) is Failure.NO_HANDLER
