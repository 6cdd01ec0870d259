"""Serves an HTTP application on the event loop of its process, and maps errors to HTTP."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import click
import uvicorn
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.middleware.body_limit import RequestBodyLimitMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from trypact.contrib.services import HostCheck

from trypact_shop.contracts.errors import (
    Conflict,
    Forbidden,
    Invalid,
    NotAnswering,
    NotFound,
    PreconditionFailed,
)
from trypact_shop.runtime.process.endpoints import HOSTS_VARIABLE

# Larger requests are rejected with the status 413. Forms and callbacks have a few kilobytes.
BODY_BYTES_MAX = 262_144
# The time in seconds that requests get to end when the server stops.
_GRACE_S = 2
_MULTIPART_ERROR = (
    "multipart is not supported; set Content-Type to application/x-www-form-urlencoded\n"
)
_STATUSES = {
    Invalid: 400,
    Forbidden: 403,
    NotFound: 404,
    Conflict: 409,
    PreconditionFailed: 409,
    NotAnswering: 503,
}
_CONTENT_SECURITY_POLICY = {
    "default-src": "'none'",
    "connect-src": "'self'",
    "img-src": "'self'",
    "script-src": "'self'",
    "style-src": "'self'",
    "form-action": "'self'",
    "frame-ancestors": "'none'",
    "base-uri": "'none'",
}


def status_of(error: Exception) -> int:
    """Return the HTTP status of a ShopError."""
    return _STATUSES.get(type(error), 500)


def show_error(request: Request, error: Exception) -> Response:
    """Answer with the text of a ShopError; for `exception_handlers` of an application."""
    return PlainTextResponse(f"{error}\n", status_of(error))


def bind(listen: str) -> socket.socket:
    """Return a socket that listens on HOST:PORT. Raises Invalid."""
    host, _, port = listen.rpartition(":")
    try:
        return socket.create_server((host, int(port)))
    except (OSError, ValueError, OverflowError) as error:
        raise Invalid(
            "listen", f"must be a free HOST:PORT; cannot listen on {listen}: {error}"
        ) from None


def address_of(bound: socket.socket) -> str:
    """Return the address of a socket, HOST:PORT."""
    host, port = bound.getsockname()
    return f"{host}:{port}"


async def serve_until_signal(app: Starlette, bound: socket.socket, *hosts: str) -> None:
    """Serve an application until SIGTERM or SIGINT, and print its address to stderr."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    async with serve_http(app, bound, *hosts):
        click.echo(f"listening on {address_of(bound)}", err=True)
        await stop.wait()


@asynccontextmanager
async def serve_http(app: Starlette, bound: socket.socket, *hosts: str) -> AsyncIterator[None]:
    """Serve an application on a socket, which is closed at the end.

    Requests may name the `hosts` and those of HOSTS_VARIABLE; see `HostCheck`.
    """
    names = [*hosts, *os.environ.get(HOSTS_VARIABLE, "").split(",")]
    limited = RequestBodyLimitMiddleware(_without_multipart(app), max_body_size=BODY_BYTES_MAX)
    config = uvicorn.Config(
        HostCheck(limited, bound.getsockname()[0], names, HOSTS_VARIABLE),
        loop="none",
        ws="none",
        lifespan="off",
        log_config=None,
        access_log=False,
        timeout_graceful_shutdown=_GRACE_S,
    )
    # On SIGTERM or SIGINT the server stops, and the process's own handler runs too.
    server = uvicorn.Server(config)
    running = asyncio.create_task(server.serve([bound]))
    try:
        yield
    finally:
        server.should_exit = True
        await running


def _without_multipart(app: ASGIApp) -> ASGIApp:
    """Reject multipart requests. No form sends them, and their parser raises for some charsets."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        is_multipart = "multipart/" in Request(scope).headers.get("content-type", "").lower()
        rejection = PlainTextResponse(_MULTIPART_ERROR, 415)
        await (rejection if is_multipart else app)(scope, receive, send)

    return serve


class SecurityHeaders:
    """Adds headers that protect users from scripts and frames of other sites to every response.

    Browsers may store only static files.

    Args:
        app: serves the requests.
        policy: replaces directives of the Content Security Policy.
    """

    def __init__(self, app: ASGIApp, policy: dict[str, str] | None = None) -> None:
        self._app = app
        directives = _CONTENT_SECURITY_POLICY | (policy or {})
        self._headers = {
            "Content-Security-Policy": "; ".join(map(" ".join, directives.items())),
            "X-Content-Type-Options": "nosniff",
            "Referrer-Policy": "same-origin",
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request."""
        is_static = scope.get("path", "").startswith("/static/")

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(self._headers)
                headers["Cache-Control"] = "no-cache" if is_static else "no-store"
            await send(message)

        await self._app(scope, receive, send_with_headers)
