"""A web service that takes part over HTTP, and a coordinator that is operated from outside."""

import asyncio
import base64
import contextlib
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple, Self

import trypact
import uvicorn
from aiohttp import web
from standardwebhooks import Webhook, WebhookVerificationError
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.core.errors import UnknownTransaction
from trypact_coordinator.settings import load_settings

from tests.support.cli import Result, run
from tests.support.servers.process import free_address, free_port
from tests.support.waiting import NEVER_STUCK_ATTEMPTS, SECONDS_MAX, last_for, until

USE = [trypact.tcc("limits.use", {"cents": 500})]
Respond = Callable[[web.Request], Awaitable[web.StreamResponse]]


def secret_of(text: str) -> str:
    return "whsec_" + base64.b64encode(text.encode().ljust(32, b"!")).decode()


SECRET = secret_of("first")


def response(status: int, body: object, **headers: str) -> Respond:
    async def respond(_: web.Request) -> web.StreamResponse:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        if isinstance(body, bytes):
            named = {"content-type": "application/json", **named}
            return web.Response(status=status, body=body, headers=named)
        return web.json_response(body, status=status, headers=named)

    return respond


def raw(data: bytes, *, repeated: bytes = b"", pause_s: float = 0) -> Respond:
    """Return a response that ignores HTTP, and that repeats some bytes for ever."""

    async def respond(request: web.Request) -> web.StreamResponse:
        transport = request.transport
        assert transport is not None
        transport.write(data)
        while repeated and not transport.is_closing():
            transport.write(repeated)
            await last_for(pause_s)
        transport.close()
        return web.Response()

    return respond


class Received(NamedTuple):
    body: dict[str, Any]
    headers: dict[str, str]
    # The coordinator's port, which identifies the connection.
    port: int


class Service:
    """Verifies signatures with the library of Standard Webhooks. An async context manager.

    Attributes:
        calls: those with a valid signature, except the requests to a fence.
        script: the next responses for an xid and an operation. Other calls get OK.
        gateway: if set, responds to all requests instead of the service.
    """

    def __init__(self, secret: str = SECRET, certificates: Path | None = None) -> None:
        self.secret = secret
        self.port = free_port()
        self.url = f"{'https' if certificates else 'http'}://localhost:{self.port}/trypact"
        self.calls: list[Received] = []
        self.script: dict[tuple[str, str], list[Respond]] = {}
        self.gateway: Respond | None = None
        self._certificates = certificates
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if certificates else None
        self.load_certificates()

    def load_certificates(self) -> None:
        if self._tls and (folder := self._certificates):
            self._tls.load_cert_chain(folder / "server.pem", folder / "server.key")

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        application = web.Application()
        application.router.add_post("/trypact", self._handle)
        self._runner = web.AppRunner(
            application, access_log=None, handler_cancellation=True, shutdown_timeout=0.1
        )
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", self.port, ssl_context=self._tls, backlog=512)
        await site.start()

    async def stop(self) -> None:
        await self._runner.cleanup()

    def operations(self, xid: str) -> list[str]:
        return [call.body["operation"] for call in self.calls if call.body["xid"] == xid]

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        if self.gateway:
            return await self.gateway(request)
        headers = {name.lower(): value for name, value in request.headers.items()}
        try:
            body = Webhook(self.secret).verify(await request.read(), headers)
        except WebhookVerificationError:
            return web.Response(status=401)
        if "xid" not in body:
            return web.json_response({"error": "no_handler"}, status=500)
        assert request.transport is not None
        self.calls.append(Received(body, headers, request.transport.get_extra_info("peername")[1]))
        if scripted := self.script.get((body["xid"], body["operation"])):
            return await scripted.pop(0)(request)
        return web.json_response({"ok": body["payload"]})


class Deployment:
    """A coordinator, with the command line and a client."""

    def __init__(self, server: RunningServer, client: trypact.Client, folder: Path) -> None:
        self.server = server
        self.client = client
        self._folder = folder

    async def command(self, line: str, token: str = "", code: int = 0) -> Result:
        result = await run(*line.split(), server=self.server.address, token=token)
        assert result.code == code, result.err
        return result

    async def json(self, line: str, token: str = "") -> Any:
        return json.loads((await self.command(f"{line} -o json", token)).out)

    def secret_file(self, secret: str) -> Path:
        (self._folder / "secret").write_text(secret + "\n")
        return self._folder / "secret"

    async def add(
        self, url: str, options: str = "", token: str = "", name: str = "limits"
    ) -> Result:
        """Register the action `use` with SECRET."""
        options += f" --secret-file {self.secret_file(SECRET)}"
        return await self.command(
            f"participant add {name} --url {url} --action use:tcc {options}", token
        )

    async def first_failure(self, xid: str, name: str = "limits") -> Any:
        """Run a transaction; return the timeline's entry for its first call without a result."""
        branches = [trypact.tcc(f"{name}.use", {"cents": 500})]
        executing = asyncio.create_task(self.client.execute("pay", branches, xid=xid, timeout=300))
        try:
            async with asyncio.timeout(SECONDS_MAX):
                while True:
                    with contextlib.suppress(UnknownTransaction):
                        tx = await self.server.coordinator.initiators.get(xid)
                        if failed := [entry for entry in tx.timeline if entry.failure]:
                            return failed[0]
                    await last_for(0.01)
        finally:
            executing.cancel()
            await asyncio.gather(executing, return_exceptions=True)


@contextlib.asynccontextmanager
async def deployed(
    folder: Path, config: Path | None = None, **flags: object
) -> AsyncIterator[Deployment]:
    """Run a coordinator with the settings of a user. Without a socket, commands need tokens."""
    defaults = {
        "listen": free_address(),
        "journal": "memory:",
        "admin_socket": "off",
        "shutdown_grace_ms": "1ms",
        "backoff_base_ms": "10ms",
        "attempts_until_stuck": NEVER_STUCK_ATTEMPTS,
        "pending_poll_interval_ms": "10ms",
        "heartbeat_interval_ms": "100ms",
        "heartbeat_timeout_ms": "200ms",
    }
    settings = load_settings(flags, {"LIMITS_SECRET": SECRET}, config, defaults)
    async with running(settings) as server, trypact.Client(server.address) as client:
        yield Deployment(server, client, folder)


@contextlib.asynccontextmanager
async def served(
    participant: trypact.Participant, secret: str = SECRET, port: int = 0
) -> AsyncIterator[str]:
    """Serve a participant's route; yield its URL."""
    port = port or free_port()
    config = uvicorn.Config(participant.asgi(secret=secret), port=port, ws="none", log_config=None)
    server = uvicorn.Server(config)
    serving = asyncio.create_task(server.serve())
    try:
        await until(lambda: server.started)
        yield f"http://127.0.0.1:{port}/"
    finally:
        server.should_exit = True
        await serving


@contextlib.asynccontextmanager
async def serving(
    site: Deployment, participant: trypact.Participant, front: str
) -> AsyncIterator[None]:
    """Serve and register a participant; `front` is "grpc" or "http"."""
    if front == "grpc":
        async with participant.serve(coordinator=site.server.address, grace=0.1) as server:
            await server.wait_registered()
            yield
        return
    async with served(participant) as url:
        add = participant.add_command(url).removeprefix("trypact ")
        await site.command(f"{add} --secret-file {site.secret_file(SECRET)}")
        yield
