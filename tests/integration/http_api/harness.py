"""The HTTP server in front of the coordinator of a harness."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import httpx
from trypact_coordinator.server.http_server import HttpServer
from trypact_shop.demo.cluster import wait_for

from tests.integration.server.harness import Harness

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


async def until(condition: Callable[[], object]) -> None:
    """Poll a state that has no event."""
    await asyncio.to_thread(wait_for, "the condition", condition, 60)
