"""The routes under `/testing/`, which only `trypact dev --for-test` serves."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial

import click
import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from trypact._shared.optional_imports import requires_extra
from trypact.errors import TrypactError

from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.runtime.coordinator import Coordinator

_ADVANCE_MS_MAX = 3 * 366 * 24 * 3_600_000


class _RelayRequest(msgspec.Struct, forbid_unknown_fields=True):
    database: str


class TestingRoutes:
    """Serves the libraries' test packages."""

    def __init__(self) -> None:
        self.routes = [
            Route(f"/testing/{name}", partial(self._guarded, handle), methods=["POST"])
            for name, handle in (("advance", self._advance), ("relay", self._relay))
        ]
        self._coordinator: Coordinator | None = None
        self._address = ""
        # Concurrent advances would each take the same step, and so pass a timer.
        self._turn = asyncio.Lock()
        # By the URL of each relay's database.
        self._flushes: dict[str, Callable[[], Awaitable[bool]]] = {}
        self._relays = AsyncExitStack()

    def open(self, coordinator: Coordinator, address: str) -> None:
        """Serve a coordinator, whose gRPC server has this address."""
        self._coordinator, self._address = coordinator, address

    async def close(self) -> None:
        """Stop the relays."""
        await self._relays.aclose()

    async def _guarded(
        self, handle: Callable[[Request, Coordinator], Awaitable[Response]], request: Request
    ) -> Response:
        if "origin" in request.headers:
            return PlainTextResponse("a web page must not use this route\n", 403)
        if self._coordinator is None:
            return PlainTextResponse("the coordinator is starting\n", 503)
        try:
            async with self._turn:
                return await handle(request, self._coordinator)
        except TrypactError as error:
            # Of a relay.
            return PlainTextResponse(f"{error}\n", 409)

    async def _advance(self, request: Request, coordinator: Coordinator) -> Response:
        ms = request.query_params.get("ms", "")
        if not re.fullmatch("[0-9]{1,12}", ms) or int(ms) > _ADVANCE_MS_MAX:
            why = f"ms must be a number of milliseconds from 0 to 3 years, got {ms!r:.40}\n"
            return PlainTextResponse(why, 400)
        await coordinator.aging.advance(int(ms) * MILLISECOND, self._flush)
        return Response(status_code=204)

    async def _flush(self) -> bool:
        results = [await flush() for flush in self._flushes.values()]
        return any(results)

    async def _relay(self, request: Request, _: Coordinator) -> Response:
        try:
            url = msgspec.json.decode(await request.body(), type=_RelayRequest).database
            with requires_extra("a relay", "mysql,psycopg"):
                from trypact.outbox._message_cli import engine_of
                from trypact.outbox._test_relay import ExclusiveRelay
            engine = engine_of(url, "database")
        except msgspec.DecodeError as error:
            return PlainTextResponse(f'the body must be {{"database": URL}}: {error}\n', 400)
        except (click.UsageError, ModuleNotFoundError) as error:
            return PlainTextResponse(f"{error}\n", 400)
        if url not in self._flushes:
            relay = await self._relays.enter_async_context(ExclusiveRelay(engine, self._address))
            self._flushes[url] = relay.flush
        return Response(status_code=204)
