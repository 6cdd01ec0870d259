"""The connections of the HTTP server, which pass the requests that httptools parses to ASGI.

uvicorn limits neither the headers nor the duration of a request, and cannot close idle connections
to admit new ones. Adding these limits needs its private names, and therefore a bound on its version
in each application that installs the coordinator.

This is no general ASGI server. It sends a response in one piece, always with a `Content-Length`,
and does not validate its headers. Extend it before a route streams, returns 204 or 304, or copies
decoded input into a header.
"""

import asyncio
import contextlib
import contextvars
import resource
import time
from collections import deque
from collections.abc import Iterable, Iterator
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import cast
from urllib.parse import unquote

import httptools
from starlette.types import ASGIApp, Message, Scope
from trypact._shared.protocol import limits

from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.logs import Logger
from trypact_coordinator.server.http_api.responses import Problem

# The key of the Connection in the ASGI scope.
CONNECTION = "trypact.connection"
# A limit that is reached is logged at this interval.
WARNING_SECONDS = 60
# The rest of a rejected body is discarded up to this size, because many clients read the response
# only after they have sent the request.
_DISCARDED_BYTES_MAX = 4 * limits.HTTP_BODY_BYTES_MAX
# Requests that a client has sent before the response to an earlier one.
_PIPELINED_MAX = 16
# A connection is not read while the application has left more than this of a body unread.
_UNREAD_BYTES_MAX = 64 * 1024
# Longer than the idle times of usual clients and load balancers, so that they close a connection
# first, and send no request on one that the server is closing.
_KEEP_ALIVE_SECONDS = 120

_STATUS_LINES = {each.value: f"HTTP/1.1 {each} {each.phrase}\r\n".encode() for each in HTTPStatus}
_CLOSE = (b"connection", b"close")

log = Logger(__name__)


class Connections:
    """The connections of a server. If there are too many, the longest idle one is closed.

    Connections must block neither `/healthz` nor the descriptors that gRPC and the journal need. A
    connection counts as idle unless the application serves a complete request, so that slow senders
    and clients that read no responses are closed too.
    """

    def __init__(self) -> None:
        open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self.connections_max = limits.HTTP_CONNECTIONS_MAX
        if open_files != resource.RLIM_INFINITY:
            self.connections_max = min(self.connections_max, open_files * 2 // 5)
        # In the order in which they became idle.
        self.idle: dict[asyncio.Transport, None] = {}
        self.tasks: set[asyncio.Task[None]] = set()
        self.is_stopping = False
        self._open: set[Connection] = set()
        self._next_warning_at = 0.0

    def admit(self, connection: Connection, transport: asyncio.Transport) -> None:
        """Add a new connection."""
        self._open.add(connection)
        self.idle[transport] = None
        if len(self._open) <= self.connections_max:
            return
        # If all others have a request, this is the new connection itself.
        oldest = next(iter(self.idle))
        del self.idle[oldest]
        oldest.abort()
        if (now := time.monotonic()) >= self._next_warning_at:
            self._next_warning_at = now + WARNING_SECONDS
            log.warning(
                "idle HTTP connections are closed, because there are too many",
                limit=self.connections_max,
                remedy="add coordinators, or reduce the connection pools of the clients",
            )

    def remove(self, connection: Connection, transport: asyncio.Transport) -> None:
        """Remove a connection that is closed."""
        self._open.discard(connection)
        self.idle.pop(transport, None)

    async def stop(self, grace_seconds: float) -> None:
        """Close each connection after its response, and cancel the requests that take longer."""
        self.is_stopping = True
        for connection in self._open:
            connection.close_if_unused()
        if closing := [connection.closed for connection in self._open]:
            await asyncio.wait(closing, timeout=grace_seconds)
        for task in self.tasks:
            task.cancel()
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=grace_seconds)


class _Request:
    """A request whose head has arrived, and the response that the application has built so far."""

    def __init__(self, scope: Scope, *, keeps_alive: bool, expects_continue: bool) -> None:
        self.scope = scope
        # Whether the client wants to use the connection after this request.
        self.keeps_alive = keeps_alive
        self.expects_continue = expects_continue
        self.body_bytes = 0
        self.unread = bytearray()
        self.has_input = asyncio.Event()
        self.is_answered = False
        self.status = 500
        self.response_headers: list[tuple[bytes, bytes]] = []
        self.response_body = b""

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            self.response_headers = list(message["headers"])
        else:
            self.response_body += message["body"]


class Connection(asyncio.Protocol):
    """An HTTP connection that limits the size and the duration of the requests it receives."""

    _transport: asyncio.Transport

    def __init__(self, app: ASGIApp, connections: Connections) -> None:
        self._app = app
        self._connections = connections
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = self._loop.create_future()
        self._parser = self._new_parser()
        # The requests without a response. The application serves the first.
        self._requests: deque[_Request] = deque()
        # The request whose body is arriving, even if it already has a response.
        self._incomplete: _Request | None = None
        # True from the first byte of a request to its last.
        self._is_receiving = False
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []
        # Received since the last piece of a body, or since the end of the last headers.
        self._head_bytes = 0
        self._is_paused = False
        self._is_writable = asyncio.Event()
        self._is_writable.set()
        # The deadline of the arriving request, or else the end of the keep-alive time.
        self._timer: asyncio.TimerHandle | None = None
        self._cancellable: asyncio.Task[object] | None = None

    @contextlib.contextmanager
    def cancelling(self) -> Iterator[None]:
        """Cancel the current task if the connection is lost within the block."""
        self._cancellable = asyncio.current_task()
        try:
            yield
        finally:
            self._cancellable = None

    def close_if_unused(self) -> None:
        """Close the connection unless a request waits for its response."""
        if not self._requests:
            self._close()

    # ------------------------------------------------------------ events of the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Make room for this connection."""
        self._transport = cast("asyncio.Transport", transport)
        self._common_scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "scheme": "https" if transport.get_extra_info("sslcontext") else "http",
            "server": _address(transport, "sockname"),
            "client": _address(transport, "peername"),
        }
        self._connections.admit(self, self._transport)
        if self._connections.is_stopping:
            self._close()
        self._apply_limits()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the request in progress."""
        self.closed.set_result(None)
        self._connections.remove(self, self._transport)
        self._cancel_timer()
        self._is_writable.set()
        if self._requests:
            self._requests[0].has_input.set()
        if self._cancellable is not None:
            self._cancellable.cancel()
        # Breaks the reference cycle, so that the memory is freed at once.
        del self._parser

    def pause_writing(self) -> None:
        """Delay further requests, because the client does not read its responses."""
        self._is_writable.clear()

    def resume_writing(self) -> None:
        """Serve requests again."""
        self._is_writable.set()

    def data_received(self, data: bytes) -> None:
        """Parse a part of a request."""
        self._head_bytes += len(data)
        try:
            while data and not self._is_closing():
                data = self._feed(data)
        except httptools.HttpParserError as error:
            # The parser wraps the errors of its callbacks.
            cause = error.__context__
            malformed = Problem(400, InvalidArgument.reason, "The request is not valid HTTP/1.1.")
            self._reject(cause if isinstance(cause, Problem) else malformed)
        if self._head_bytes > limits.HTTP_HEAD_BYTES_MAX:
            self._reject(_head_too_large())
        self._apply_limits()

    # ------------------------------------------------------------ the parser and its events

    def _new_parser(self) -> httptools.HttpRequestParser:
        parser = httptools.HttpRequestParser(self)
        # A request with `Connection: close` gets its response even if more data follows.
        parser.set_dangerous_leniencies(lenient_data_after_close=True)
        return parser

    def _feed(self, data: bytes) -> bytes:
        """Parse data, and return what must be parsed next."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            # Java's client offers HTTP/2 in this way. httptools then skips the body, so the request
            # is parsed again without the offer.
            method, version = self._parser.get_method(), self._parser.get_http_version()
            if method == b"CONNECT":
                raise httptools.HttpParserError from None
            lines = [b"%s %s HTTP/%s" % (method, self._url, version.encode())]
            lines += [b"%s: %s" % header for header in self._headers if header[0] != b"upgrade"]
            self._parser = self._new_parser()
            return b"\r\n".join([*lines, b"", data[upgrade.args[0] :]])
        return b""

    def on_message_begin(self) -> None:
        """Begin a request."""
        if not self._is_receiving:
            self._cancel_timer()
        self._is_receiving = True
        self._url = b""
        self._headers = []

    def on_url(self, url: bytes) -> None:
        """Collect a piece of the path."""
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header, but not a trailer."""
        if self._incomplete is None:
            self._headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        """Start the application for the request, unless an earlier request lacks its response."""
        if self._head_bytes > limits.HTTP_HEAD_BYTES_MAX:
            size = len(self._url) + sum(len(name) + len(value) + 4 for name, value in self._headers)
            if size > limits.HTTP_HEAD_BYTES_MAX:
                raise _head_too_large()
        if len(self._requests) > _PIPELINED_MAX:
            raise httptools.HttpParserError
        self._head_bytes = 0
        if self._parser.should_upgrade():
            return
        self._incomplete = self._parsed_request()
        self._requests.append(self._incomplete)
        if len(self._requests) == 1:
            self._start_next()

    def _parsed_request(self) -> _Request:
        url = httptools.parse_url(self._url)
        version = self._parser.get_http_version()
        scope = {
            **self._common_scope,
            "http_version": version,
            "method": self._parser.get_method().decode(),
            "path": unquote(url.path.decode("ascii")),
            "raw_path": url.path,
            "query_string": url.query or b"",
            "headers": self._headers,
            CONNECTION: self,
        }
        return _Request(
            scope,
            keeps_alive=version != "1.0" and self._parser.should_keep_alive(),
            expects_continue=dict(self._headers).get(b"expect", b"").lower() == b"100-continue",
        )

    def on_body(self, body: bytes) -> None:
        """Pass on a piece of the body, or discard it if the request has its response."""
        request = cast("_Request", self._incomplete)
        self._head_bytes = 0
        request.body_bytes += len(body)
        if request.body_bytes > _DISCARDED_BYTES_MAX:
            raise httptools.HttpParserError
        if not request.is_answered:
            request.unread += body
            request.has_input.set()

    def on_message_complete(self) -> None:
        """End a request, unless it has offered an upgrade and is parsed again."""
        request = self._incomplete
        if request is None:
            return
        self._incomplete = None
        self._is_receiving = False
        self._cancel_timer()
        request.has_input.set()
        self._mark_busy_if_served()
        if request.is_answered and not request.keeps_alive:
            self._close()

    # ------------------------------------------------------------ the application

    def _start_next(self) -> None:
        # A request must not inherit the caller of the previous one on its connection.
        task = self._loop.create_task(self._serve(self._requests[0]), context=contextvars.Context())
        self._connections.tasks.add(task)
        task.add_done_callback(self._connections.tasks.discard)

    async def _serve(self, request: _Request) -> None:
        try:
            await self._is_writable.wait()
            self._mark_busy_if_served()
            await self._app(request.scope, self._receive, request.send)
        except asyncio.CancelledError:
            self._close()
            raise
        except Exception:  # a bug; the response has the status 500
            log.exception("an HTTP request has failed", path=request.scope["path"])
        # A closing connection becomes idle too, because it stays open until its output is sent.
        if not self.closed.done():
            self._connections.idle.pop(self._transport, None)
            self._connections.idle[self._transport] = None
        if not self._is_closing():
            self._respond(request)
        if self._is_closing():
            self._requests.clear()
        elif self._requests:
            self._start_next()

    async def _receive(self) -> Message:
        request = self._requests[0]
        if not self._is_closing():
            if request.expects_continue:
                request.expects_continue = False
                self._transport.write(_STATUS_LINES[100] + b"\r\n")
            await request.has_input.wait()
            request.has_input.clear()
        if self._is_closing():
            return {"type": "http.disconnect"}
        body = bytes(request.unread)
        request.unread.clear()
        self._apply_limits()
        return {"type": "http.request", "body": body, "more_body": request is self._incomplete}

    def _respond(self, request: _Request) -> None:
        headers, body = request.response_headers, request.response_body
        # Closing before the end of the request would reset the connection, and a proxy would
        # return 502 instead of an early response such as 401 or 413.
        is_last = not request.keeps_alive and request is not self._incomplete
        if (is_last or self._connections.is_stopping) and _CLOSE not in headers:
            headers.append(_CLOSE)
        head = _head(request.status, headers, len(body))
        self._transport.write(head if request.scope["method"] == "HEAD" else head + body)
        request.is_answered = True
        self._requests.popleft()
        if _CLOSE in headers:
            self._close()
        self._apply_limits()

    # ------------------------------------------------------------ limits

    def _mark_busy_if_served(self) -> None:
        is_complete = self._requests and self._requests[0] is not self._incomplete
        if is_complete and self._is_writable.is_set():
            self._connections.idle.pop(self._transport, None)

    def _apply_limits(self) -> None:
        """Pause or resume reading, and start the timer that the connection's state needs."""
        if self._is_closing():
            return
        requests = self._requests
        unread_bytes = len(requests[0].unread) if requests else 0
        must_pause = len(requests) > 1 or unread_bytes > _UNREAD_BYTES_MAX
        if must_pause and not self._is_paused:
            self._transport.pause_reading()
        elif self._is_paused and not must_pause:
            self._transport.resume_reading()
        self._is_paused = must_pause
        if len(requests) > 1:
            # The client cannot complete a pipelined request while the connection is not read.
            self._cancel_timer()
        elif self._timer is None and self._is_receiving:
            self._timer = self._loop.call_later(limits.HTTP_SEND_MS_MAX / 1000, self._on_deadline)
        elif self._timer is None and not requests:
            self._timer = self._loop.call_later(_KEEP_ALIVE_SECONDS, self._close)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_deadline(self) -> None:
        seconds = limits.HTTP_SEND_MS_MAX / 1000
        why = f"The request was not complete after {seconds:g} s. Retry it."
        self._reject(Problem(408, LimitExceeded.reason, why))

    def _reject(self, problem: Problem) -> None:
        """Close the connection, with a response unless the client could take it for another one."""
        rejected = [self._incomplete] if self._incomplete else []
        if list(self._requests) == rejected and not self._is_closing():
            status, body, headers = problem.response()
            self._transport.write(_head(status, (*headers, _CLOSE), len(body)) + body)
        self._close()

    def _is_closing(self) -> bool:
        return self.closed.done() or self._transport.is_closing()

    def _close(self) -> None:
        # asyncio's TLS transport cannot be aborted after a second `close`.
        if not self._is_closing():
            self._transport.close()


def _address(transport: asyncio.BaseTransport, name: str) -> tuple[str, int] | None:
    """Return a host and a port, or None if the client has already reset the connection."""
    address = transport.get_extra_info(name)
    return (address[0], address[1]) if address else None


def _head(status: int, headers: Iterable[tuple[bytes, bytes]], body_bytes: int) -> bytes:
    lines = [b"%s: %s\r\n" % header for header in headers if header[0] != b"content-length"]
    end = b"date: %s\r\ncontent-length: %d\r\n\r\n" % (_date(int(time.monotonic())), body_bytes)
    return b"".join([_STATUS_LINES[status], *lines, end])


@lru_cache(maxsize=1)
def _date(second: int) -> bytes:
    """Return the current date, which is formatted only once for each `second`."""
    return formatdate(usegmt=True).encode()


def _head_too_large() -> Problem:
    why = f"headers and path must total at most {limits.HTTP_HEAD_BYTES_MAX} bytes"
    return Problem(431, LimitExceeded.reason, why)
