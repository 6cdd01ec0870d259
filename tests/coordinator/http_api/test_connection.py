"""The rules of HTTP/1.1 that a connection keeps for any application."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextvars import ContextVar
from functools import partial

import pytest
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send
from structlog.testing import capture_logs
from trypact._shared.protocol import limits
from trypact_coordinator.server.http_api import connection
from trypact_coordinator.server.http_api.connection import Connection, Connections

from tests.support.http_api import RawConnection, head
from tests.support.waiting import SECONDS_MAX, until

GET = b"GET / HTTP/1.1\r\n\r\n"
LAST = b"GET / HTTP/1.0\r\n\r\n"
# More than the buffers of two sockets hold.
LARGE = b"x" * 15_000_000
has_served = ContextVar("has_served", default=False)


class Echo:
    """A server that returns the body of each request, and a client that is connected to it."""

    client: RawConnection
    transport: asyncio.Transport

    def __init__(self) -> None:
        self.connections = Connections()
        self.requests: list[Scope] = []
        self.may_read = asyncio.Event()
        self.may_read.set()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        assert scope["path"] != "/bug"
        assert not has_served.get()
        has_served.set(True)
        self.requests.append(scope)
        await self.may_read.wait()
        await Response(await Request(scope, receive).body())(scope, receive, send)

    async def statuses(self, data: bytes = b"") -> list[int]:
        """Send data, and return the statuses of all responses once the server has closed."""
        self.client.send(data)
        await until(self.client.closed.is_set)
        return self.client.statuses()

    async def admits_another_client(self) -> bool:
        """Return whether a new connection replaces the first at a limit of one connection."""
        self.connections.connections_max = 1
        address = self.transport.get_extra_info("sockname")
        _, other = await asyncio.get_running_loop().create_connection(RawConnection, *address)
        await until(lambda: other.closed.is_set() or self.transport.is_closing())
        other.transport.abort()
        return self.transport.is_closing()


@pytest.fixture
async def echo() -> AsyncIterator[Echo]:
    echo, loop = Echo(), asyncio.get_running_loop()
    server = await loop.create_server(partial(Connection, echo, echo.connections), "127.0.0.1", 0)
    with contextlib.closing(server):
        address = server.sockets[0].getsockname()
        _, echo.client = await loop.create_connection(RawConnection, *address)
        await until(lambda: echo.connections.idle)
        (echo.transport,) = echo.connections.idle
        yield echo
    echo.client.transport.abort()
    await echo.connections.stop(SECONDS_MAX)


async def test_connection_requests_the_body_when_the_client_expects_continue(echo: Echo) -> None:
    echo.client.send(head("content-length: 3", "Expect: 100-Continue", "connection: close"))
    await echo.client.responded.wait()

    assert await echo.statuses(b"tea") == [100, 200]
    assert echo.client.received.endswith(b"GMT\r\ncontent-length: 3\r\n\r\ntea")


async def test_connection_omits_the_body_of_a_response_to_head(echo: Echo) -> None:
    assert await echo.statuses(b"HEAD / HTTP/1.0\r\ncontent-length: 3\r\n\r\ntea") == [200]
    assert echo.client.received.endswith(b"content-length: 3\r\n\r\n")


async def test_connection_ignores_trailers(echo: Echo) -> None:
    request = head("transfer-encoding: chunked") + b"0\r\nauthorization: x\r\n\r\n"

    assert await echo.statuses(request + LAST) == [200, 200]
    assert b"authorization" not in dict(echo.requests[0]["headers"])


async def test_connection_returns_500_when_the_application_fails(echo: Echo) -> None:
    with capture_logs() as logs:
        assert await echo.statuses(b"GET /bug HTTP/1.1\r\n\r\n" + LAST) == [500, 200]
    assert [entry["path"] for entry in logs] == ["/bug"]


async def test_connection_sends_no_rejection_that_fits_an_earlier_request(echo: Echo) -> None:
    echo.may_read.clear()
    assert await echo.statuses(GET + b"\x16\x03") == []


async def test_connection_is_closed_after_the_keep_alive_time(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "_KEEP_ALIVE_SECONDS", 0)
    assert await echo.statuses(GET) == [200]


async def test_connection_applies_backpressure_in_both_directions(echo: Echo) -> None:
    echo.may_read.clear()
    echo.client.transport.pause_reading()
    echo.client.send(head(f"content-length: {len(LARGE)}") + LARGE + LAST)
    await until(lambda: not echo.transport.is_reading())
    assert echo.client.transport.get_write_buffer_size()

    echo.may_read.set()
    await until(lambda: echo.transport.get_write_buffer_size() and echo.connections.tasks)
    assert len(echo.requests) == 1

    echo.client.transport.resume_reading()
    assert await echo.statuses() == [200, 200]
    assert LARGE in echo.client.received


async def test_deadline_of_a_pipelined_request_starts_after_the_earlier_response(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HTTP_SEND_MS_MAX", 0)
    echo.may_read.clear()
    echo.client.send(GET + head("content-length: 3"))
    await until(lambda: echo.requests)

    echo.may_read.set()

    assert await echo.statuses() == [200, 408]


async def test_limit_closes_a_connection_whose_client_reads_no_responses(echo: Echo) -> None:
    echo.client.transport.pause_reading()
    echo.client.send(head(f"content-length: {len(LARGE)}") + LARGE)
    await until(lambda: echo.transport.get_write_buffer_size() and not echo.connections.tasks)
    echo.client.send(GET)
    await until(lambda: echo.connections.tasks)

    assert await echo.admits_another_client()


async def test_limit_keeps_a_connection_whose_pipelined_request_is_served(echo: Echo) -> None:
    echo.may_read.clear()
    echo.client.send(b"GET /bug HTTP/1.1\r\n\r\n" + GET)
    await until(lambda: echo.requests)

    assert not await echo.admits_another_client()


async def test_stop_waits_for_the_response(echo: Echo) -> None:
    echo.client.send(head("content-length: 3"))
    await until(lambda: echo.requests)

    _, statuses = await asyncio.gather(echo.connections.stop(SECONDS_MAX), echo.statuses(b"tea"))

    assert statuses == [200]
    assert b"connection: close" in echo.client.received


async def test_stop_cancels_a_request_after_the_grace_time(echo: Echo) -> None:
    echo.client.send(head("content-length: 3"))
    await until(lambda: echo.requests)

    await echo.connections.stop(0)

    assert await echo.statuses() == []
