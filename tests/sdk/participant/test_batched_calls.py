"""Hundreds of calls on one stream, with batches, bugs and duplicates."""

import asyncio
import random
import threading
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from sqlalchemy import Connection, Engine, create_engine, make_url, text
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1 import participant_pb2, participant_pb2_grpc, transaction_pb2

from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

BRANCHES = 300
PIECES = 120
OPERATIONS = {
    "try": transaction_pb2.OPERATION_TRY,
    "confirm": transaction_pb2.OPERATION_CONFIRM,
    "cancel": transaction_pb2.OPERATION_CANCEL,
}


@pytest.fixture(params=["sqlite", "postgresql"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Engine:
    if request.param == "sqlite":
        return sqlite_engine(tmp_path / "stock.db")
    url = make_url(request.getfixturevalue("postgres_url"))
    return create_engine(url.set(drivername="postgresql+psycopg"))


class Stock:
    """Moves a piece for each call; some handlers fail at the first attempt."""

    def __init__(self) -> None:
        self.batch_sizes: list[int] = []
        self._attempts: Counter[str] = Counter()

    def try_(self, call: trypact.Call[Any], connection: Connection) -> Any:
        move = "UPDATE stock SET free = free - 1, held = held + 1 WHERE free > 0"
        if connection.execute(text(move)).rowcount == 0:
            raise trypact.Refuse("sold_out: none left")
        return self._result(call, connection)

    @trypact.batch_handler
    def confirm(self, calls: Sequence[trypact.Call[Any]], connection: Connection) -> None:
        move = "UPDATE stock SET held = held - :n, sold = sold + :n"
        connection.execute(text(move), {"n": len(calls)})
        self.batch_sizes.append(len(calls))
        for call in calls:
            self._result(call, connection)

    def cancel(self, call: trypact.Call[Any], connection: Connection) -> None:
        connection.execute(text("UPDATE stock SET held = held - 1, free = free + 1"))
        self._result(call, connection)

    def _result(self, call: trypact.Call[Any], connection: Connection) -> Any:
        key = f"{call.operation} {call.xid}"
        self._attempts[key] += 1
        if call.request.get("bug") == str(call.operation) and self._attempts[key] == 1:
            raise LookupError("a bug that goes away")
        if call.request.get("ends") == str(call.operation) and self._attempts[key] == 1:
            connection.rollback()
        return {"xid": call.xid}


async def _call(stub: Any, calls: Sequence[tuple[Any, ...]]) -> list[tuple[str, Any]]:
    """Send calls in messages of different sizes; return (xid, reply) for each."""
    rng = random.Random(7)

    async def requests() -> AsyncIterator[participant_pb2.CallStreamRequest]:
        rest = list(calls)
        while rest:
            size = rng.choice((1, 5, 40))
            some, rest = rest[:size], rest[size:]
            yield participant_pb2.CallStreamRequest(items=[_item(*each) for each in some])

    return [
        (item.xid, item)
        async for response in stub.CallStream(requests())
        for item in response.items
    ]


def _item(
    xid: str, payload: bytes, operation: str, timeout_ms: int = 0
) -> participant_pb2.CallStreamRequest.Item:
    call = participant_pb2.BranchCall(
        xid=xid,
        branch_id="b",
        kind=transaction_pb2.BRANCH_KIND_TCC,
        action="inventory.reserve",
        payload=payload,
        attempt=1,
    )
    return participant_pb2.CallStreamRequest.Item(
        operation=OPERATIONS[operation], call=call, timeout_ms=timeout_ms
    )


async def test_call_stream_answers_each_call_and_runs_it_once(
    engine: Engine,
) -> None:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE stock (free INTEGER, held INTEGER, sold INTEGER)"))
        connection.execute(text("INSERT INTO stock VALUES (:pieces, 0, 0)"), {"pieces": PIECES})
    stock = Stock()
    participant = trypact.Participant("inventory", fence=fence)
    participant.tcc("reserve")(stock)
    rng = random.Random(17)
    kinds = [b"{}"] * 20 + [b'{"bug":"%s"}' % each for each in (b"try", b"confirm", b"cancel")]
    kinds += [b'{"ends":"%s"}' % each for each in (b"try", b"confirm", b"cancel")]
    payloads = {f"x{number}": rng.choice(kinds) for number in range(BRANCHES)}

    async def call_until_answered(stub: Any, operation: str, xids: list[str]) -> dict[str, Any]:
        """Send each call twice in one stream, and retry until all have an answer."""
        answers: dict[str, Any] = {}
        for _ in range(5):
            open_ = [xid for xid in xids if xid not in answers] * 2
            rng.shuffle(open_)
            replies = await _call(stub, [(xid, payloads[xid], operation) for xid in open_])
            assert Counter(xid for xid, _ in replies) == Counter(open_)
            answers |= {
                xid: item.answer for xid, item in replies if not item.answer.HasField("error")
            }
        assert set(answers) == set(xids)
        return answers

    async with (
        participant.serve(grace=0.1) as server,
        grpc.aio.insecure_channel(server.endpoint) as channel,
    ):
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        tried = await call_until_answered(stub, "try", list(payloads))
        held = [xid for xid in payloads if tried[xid].WhichOneof("kind") == "ok"]
        confirmed, cancelled = held[::2], [xid for xid in payloads if xid not in held[::2]]
        await call_until_answered(stub, "confirm", confirmed)
        await call_until_answered(stub, "cancel", cancelled)

    assert len(held) == PIECES
    assert all(tried[xid].ok.result == b'{"xid":"%s"}' % xid.encode() for xid in held)
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT free, held, sold FROM stock")).one()
    assert tuple(rows) == (PIECES - len(confirmed), 0, len(confirmed))
    assert max(stock.batch_sizes) > 1
    engine.dispose()


async def test_participant_runs_handlers_of_unknown_duration_concurrently(
    postgres_url: str,
) -> None:
    engine = create_engine(make_url(postgres_url).set(drivername="postgresql+psycopg"))
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    participant = trypact.Participant("inventory", fence=fence, workers=8)
    together = threading.Barrier(8)

    @participant.tcc("reserve")
    class Reserve:
        def try_(self, call: trypact.Call[Any], connection: Connection) -> None:
            # In one local transaction, the first handler would wait for the others until it fails.
            together.wait(SECONDS_MAX)

        def confirm(self, call: trypact.Call[Any], connection: Connection) -> None: ...
        def cancel(self, call: trypact.Call[Any], connection: Connection) -> None: ...

    async with (
        participant.serve(grace=0.1) as server,
        grpc.aio.insecure_channel(server.endpoint) as channel,
    ):
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        replies = await _call(stub, [(f"x{number}", b"{}", "try") for number in range(8)])

    assert {item.answer.WhichOneof("kind") for _, item in replies} == {"ok"}
    engine.dispose()


async def test_hanging_handler_occupies_one_worker_however_often_it_is_called(
    postgres_url: str,
) -> None:
    engine = create_engine(make_url(postgres_url).set(drivername="postgresql+psycopg"))
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    participant = trypact.Participant("inventory", fence=fence, workers=2)
    inside, release = threading.Event(), threading.Event()

    @participant.tcc("reserve")
    class Reserve:
        def try_(self, call: trypact.Call[Any], connection: Connection) -> None:
            if call.xid == "hangs":
                inside.set()
                release.wait()

        def confirm(self, call: trypact.Call[Any], connection: Connection) -> None: ...
        def cancel(self, call: trypact.Call[Any], connection: Connection) -> None: ...

    async with (
        participant.serve(grace=0.1) as server,
        grpc.aio.insecure_channel(server.endpoint) as channel,
    ):
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        hanging = asyncio.create_task(_call(stub, [("hangs", b"{}", "try")]))
        await asyncio.to_thread(inside.wait)
        repeated = await _call(stub, [("hangs", b"{}", each, 1) for each in ("try", "cancel") * 3])
        healthy = await _call(stub, [("healthy", b"{}", "try")])
        release.set()
        first = await hanging
        cancelled = await _call(stub, [("hangs", b"{}", "cancel")])

    assert {item.answer.WhichOneof("kind") for _, item in repeated} == {"retry"}
    assert [item.answer.WhichOneof("kind") for _, item in healthy + first + cancelled] == ["ok"] * 3
    engine.dispose()


@pytest.mark.real_time
async def test_participant_does_not_start_queued_calls_after_their_timeout(tmp_path: Path) -> None:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "stock.db"))
    fence.create_tables()
    participant = trypact.Participant("inventory", fence=fence, workers=1)
    inside, release = threading.Event(), threading.Event()
    started = []

    @participant.tcc("reserve")
    class Reserve:
        def try_(self, call: trypact.Call[Any], connection: Connection) -> None:
            started.append(call.xid)
            inside.set()
            release.wait()

        def confirm(self, call: trypact.Call[Any], connection: Connection) -> None: ...
        def cancel(self, call: trypact.Call[Any], connection: Connection) -> None: ...

    async with (
        participant.serve(grace=0.1) as server,
        grpc.aio.insecure_channel(server.endpoint) as channel,
    ):
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        slow = asyncio.create_task(_call(stub, [("slow", b"{}", "try")]))
        await asyncio.to_thread(inside.wait)
        [(_, streamed)] = await _call(stub, [("streamed", b"{}", "try", 100)])
        request = participant_pb2.TryRequest(call=_item("unary", b"{}", "try").call)
        # Half of the time is for the answer.
        unary = await stub.Try(request, timeout=4)
        release.set()
        await slow

    assert streamed.answer.retry.overloaded
    assert unary.answer.retry.overloaded
    assert started == ["slow"]
