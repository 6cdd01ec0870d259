"""The HTTP server in front of the coordinator of a harness."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator
from typing import Any

import httpx
from trypact_coordinator.server.http_server import HttpServer

from tests.support.harness import Harness

RESERVE = {"action": "inventory.reserve"}
ORDER = {"name": "order", "branches": [RESERVE]}
JSON = {"content-type": "application/json"}


@contextlib.asynccontextmanager
async def serve_http(
    harness: Harness, host: str = "127.0.0.1", **options: Any
) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client whose paths are relative to /v1/transactions/."""
    server = HttpServer(f"{host}:0", insecure=True, **options)
    await server.start()
    await server.open(harness.coordinator, harness.server)
    url = f"http://127.0.0.1:{httpx.URL(server.url).port}/v1/transactions/"
    try:
        # Without `verify`, each client would load all authorities.
        async with httpx.AsyncClient(
            base_url=url,
            trust_env=False,
            timeout=120,
            verify=False,
        ) as client:
            yield client
    finally:
        await server.stop()


def problem(response: httpx.Response) -> tuple[int, str]:
    """Return the status and the code of an error, after checking its format."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    body = response.json()
    assert (body["status"], bool(body["title"]), bool(body["detail"])) == (
        response.status_code,
        True,
        True,
    )
    return response.status_code, body["code"]


def head(*headers: str, xid: str = "t") -> bytes:
    """Return the request line and the headers of a PUT."""
    lines = (f"PUT /v1/transactions/{xid} HTTP/1.1", "content-type: application/json", *headers)
    return "\r\n".join((*lines, "", "")).encode()


class RawConnection(asyncio.Protocol):
    """Sends any bytes. Unlike a stream, it keeps what it has received when it is reset."""

    def __init__(self) -> None:
        self.received = b""
        self.responded = asyncio.Event()
        self.closed = asyncio.Event()
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.responded.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()

    def send(self, data: bytes) -> None:
        self.transport.write(data)

    async def send_and_wait(self, data: bytes) -> None:
        """Send, and let the server in this event loop read and respond before the next write."""
        self.send(data)
        for _ in range(5):
            await asyncio.sleep(0)

    def statuses(self) -> list[int]:
        return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+) ", self.received)]


@contextlib.asynccontextmanager
async def connect(client: httpx.AsyncClient) -> AsyncIterator[RawConnection]:
    """Open a connection to the server of a client."""
    loop, port = asyncio.get_running_loop(), client.base_url.port or 0
    transport, connection = await loop.create_connection(RawConnection, "127.0.0.1", port)
    try:
        yield connection
    finally:
        transport.abort()
