"""The routes under `/testing/`, which only `trypact dev --for-test` serves."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial

import click
import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.dev_relays import RelayError, RelaysOfTests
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
        # Advances run one at a time, because concurrent ones would each take the same step and so
        # pass a timer.
        self._turn = asyncio.Lock()
        self._relays = RelaysOfTests()

    def open(self, coordinator: Coordinator, address: str) -> None:
        """Serve a coordinator, whose gRPC server has this address."""
        self._coordinator, self._address = coordinator, address

    async def close(self) -> None:
        """Stop the relays."""
        await self._relays.close()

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
        except RelayError as error:
            return PlainTextResponse(f"{error}\n", 409)

    async def _advance(self, request: Request, coordinator: Coordinator) -> Response:
        ms = request.query_params.get("ms", "")
        if not re.fullmatch("[0-9]{1,12}", ms) or int(ms) > _ADVANCE_MS_MAX:
            why = f"ms must be a number of milliseconds from 0 to 3 years, got {ms!r:.40}\n"
            return PlainTextResponse(why, 400)
        await coordinator.aging.advance(int(ms) * MILLISECOND, self._relays.flush)
        return Response(status_code=204)

    async def _relay(self, request: Request, _: Coordinator) -> Response:
        try:
            url = msgspec.json.decode(await request.body(), type=_RelayRequest).database
            await self._relays.add(url, self._address)
        except msgspec.DecodeError as error:
            return PlainTextResponse(f'the body must be {{"database": URL}}: {error}\n', 400)
        except (click.UsageError, ModuleNotFoundError) as error:
            return PlainTextResponse(f"{error}\n", 400)
        return Response(status_code=204)
