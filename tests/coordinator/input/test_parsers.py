"""Seeded property tests of the parsers that trypact has written itself.

PARSER_ROUNDS sets the number of random inputs for a longer run.
"""

import asyncio
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any

from google.protobuf.message import DecodeError
from starlette.requests import Request
from starlette.responses import Response
from trypact.v1 import initiator_pb2
from trypact_coordinator.console.model.search import parse_search
from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.duration_syntax import parse_ms, write_ms
from trypact_coordinator.ports import Query
from trypact_coordinator.server import field_count
from trypact_coordinator.server.admin.filter import parse_filter
from trypact_coordinator.server.http_api.connection import Connection, Connections
from trypact_coordinator.text import quoted

from tests.support.http_api import RawConnection
from tests.support.waiting import SECONDS_MAX

ROUNDS = int(os.environ.get("PARSER_ROUNDS", "1000"))
NOW = 1_800_000_000_000_000
SIGNS = [*"\"'\\=:.,()<>!#%_- \t\r\n\0“é茶٣", "AND", " AND ", "9" * 400]
FILTER_PIECES = [*SIGNS, "label.", "name=", "state=", "older_than=", "text=", "open=true", "1", "d"]


def texts(pieces: Sequence[str], most: int = 8) -> Iterator[str]:
    rng = random.Random(1)
    for _ in range(ROUNDS):
        yield "".join(rng.choices(pieces, k=rng.randint(1, most)))


def test_duration_survives_being_written_and_parsed() -> None:
    rng = random.Random(1)
    for _ in range(ROUNDS):
        duration_ms = rng.randrange(10 ** rng.randint(1, 13))
        assert parse_ms(write_ms(duration_ms)) == duration_ms


def test_duration_is_a_number_or_a_value_error() -> None:
    for text in texts([*SIGNS, "1", "0", "5", "ms", "s", "m", "h", "d", "e"], 4):
        with suppress(ValueError):
            assert parse_ms(text) >= 0


def test_filter_returns_each_quoted_text_unchanged() -> None:
    for text in texts(SIGNS[:-1]):
        single = "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"
        for value in (quoted(text), single):
            expected = Query(labels=((text, text),), name=text)
            assert parse_filter(f"label.{value}={value} AND name={value}", NOW) == expected


def test_filter_is_a_query_for_a_database_or_an_invalid_argument() -> None:
    for text in texts(FILTER_PIECES):
        with suppress(InvalidArgument):
            assert 0 <= (parse_filter(text, NOW).created_before or 0) <= NOW


def test_search_becomes_filters_without_a_syntax_error() -> None:
    for text in texts(FILTER_PIECES):
        for reading in parse_search(text).readings():
            problem = ""
            try:
                parse_filter(reading.filter, NOW)
            except InvalidArgument as error:
                problem = str(error)
            assert "write key=value" not in problem, text


def test_field_count_reads_every_request_that_protobuf_reads() -> None:
    request = initiator_pb2.ExecuteRequest(
        begin={"xid": "x", "timeout_ms": 2**40, "labels": {"a": "b"}},
        branches=[{"id": "a", "after": ["b", "c"], "payload": b"\xff" * 200}],
    )
    assert (
        len([*field_count._names(memoryview(request.SerializeToString()), request.DESCRIPTOR)])
        == 11
    )
    rng = random.Random(1)
    for _ in range(ROUNDS):
        data = bytearray(request.SerializeToString())
        data[rng.randrange(40)] = rng.randrange(256)
        with suppress(DecodeError):
            request.FromString(bytes(data))
            assert [*field_count._names(memoryview(data), request.DESCRIPTOR)]


def random_request(rng: random.Random, body: bytes) -> bytes:
    if rng.random() < 0.5:
        return b"PUT / HTTP/1.1\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body)
    chunks = (b"%x\r\n%s\r\n" % (len(each), each) for each in [*cut(rng, body), b""])
    return b"PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n" + b"".join(chunks)


def cut(rng: random.Random, data: bytes) -> list[bytes]:
    ends = sorted({len(data), *rng.choices(range(1, len(data) + 1), k=3)})
    return [data[start:end] for start, end in zip([0, *ends], ends, strict=False)]


async def test_connection_serves_pipelined_requests_in_any_pieces_and_survives_damage() -> None:
    bodies: list[bytes] = []

    async def record(scope: Any, receive: Any, send: Any) -> None:
        with suppress(Exception):  # the client has gone
            bodies.append(await Request(scope, receive).body())
        await Response()(scope, receive, send)

    rng, loop, connections = random.Random(1), asyncio.get_running_loop(), Connections()
    server = await loop.create_server(partial(Connection, record, connections), "127.0.0.1", 0)
    with closing(server):
        for _ in range(ROUNDS // 10):
            bodies.clear()
            sent = [rng.randbytes(rng.randint(1, 50)) for _ in range(rng.randint(1, 4))]
            data = bytearray(b"".join(random_request(rng, body) for body in sent))
            if is_damaged := rng.random() < 0.5:
                data[rng.randrange(len(data))] = rng.randrange(256)
            _, client = await loop.create_connection(
                RawConnection, *server.sockets[0].getsockname()
            )
            for piece in cut(rng, bytes(data) + b"GET / HTTP/1.0\r\n\r\n"):
                await client.send_and_wait(piece)
            if is_damaged:
                # The server may still wait for the rest of a body.
                client.transport.close()
            await client.closed.wait()
            await asyncio.gather(*connections.tasks, return_exceptions=True)

            assert 500 not in client.statuses()
            if not is_damaged:
                assert (bodies[-len(sent) - 1 :], len(client.statuses())) == (
                    [*sent, b""],
                    len(sent) + 1,
                )
    await connections.stop(SECONDS_MAX)
