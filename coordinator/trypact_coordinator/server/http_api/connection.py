"""The connections of the HTTP server: uvicorn's protocol with the limits that it lacks."""

import asyncio
import contextlib
import resource
import time
from collections.abc import Iterator
from typing import Any

import httptools
import structlog
from trypact.protocol import limits
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol

from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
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

log = structlog.get_logger(__name__)


class ConnectionLimit:
    """Closes the connection that was idle for longest when there are too many.

    Connections must block neither `/healthz` nor the descriptors that gRPC and the journal need. A
    connection counts as idle until its request is complete, so slow senders are closed too.
    """

    def __init__(self) -> None:
        open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self.connections_max = limits.HTTP_CONNECTIONS_MAX
        if open_files != resource.RLIM_INFINITY:
            self.connections_max = min(self.connections_max, open_files * 2 // 5)
        # In the order in which they became idle.
        self.idle: dict[asyncio.Transport, None] = {}
        self._next_warning_at = 0.0

    def admit(self, transport: asyncio.Transport, connections: int) -> None:
        """Add a new connection, which is included in the number of `connections`."""
        self.idle[transport] = None
        if connections <= self.connections_max:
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


class _Output:
    """The transport of one response. It sends the head with the body, to save a system call."""

    __slots__ = ("_head", "close", "is_closing", "transport")

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport, self.close, self.is_closing = (
            transport,
            transport.close,
            transport.is_closing,
        )
        # None until uvicorn has written the head.
        self._head: bytes | None = None

    def write(self, data: bytes) -> None:
        if self._head is None and not data.startswith(STATUS_LINE[100]):
            self._head = data
        elif self._head:
            self.transport.write(self._head + data)
            self._head = b""
        else:
            self.transport.write(data)


class Connection(HttpToolsProtocol):
    """An HTTP connection that limits the size and the duration of the requests it receives."""

    def __init__(self, limit: ConnectionLimit, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._limit = limit
        self._task: asyncio.Task[Any] | None = None
        self._is_receiving = False
        # Whether the client wants to use the connection after the current request.
        self._keeps_alive = True
        self._deadline: asyncio.TimerHandle | None = None
        # Received since the last piece of a body, or since the end of the last headers.
        self._head_bytes = 0
        self._body_bytes = 0

    @contextlib.contextmanager
    def cancelling(self) -> Iterator[None]:
        """Cancel the current task if the connection is lost within the block."""
        self._task = asyncio.current_task()
        try:
            yield
        finally:
            self._task = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Make room for this connection."""
        super().connection_made(transport)
        self._limit.admit(transport, len(self.connections))

    def connection_lost(self, exc: Exception | None) -> None:
        """End the request in progress."""
        super().connection_lost(exc)
        self._limit.idle.pop(self.transport, None)
        self._end_deadline()
        if self._task is not None:
            self._task.cancel()

    def data_received(self, data: bytes) -> None:
        """Parse a part of a request."""
        self._unset_keepalive_if_required()
        self._head_bytes += len(data)
        try:
            while data:
                data = self._feed(data)
        except httptools.HttpParserError as error:
            # The parser wraps the errors of its callbacks.
            cause = error.__context__
            malformed = Problem(400, InvalidArgument.reason, "The request is not valid HTTP/1.1.")
            self._reject(cause if isinstance(cause, Problem) else malformed)
            return
        if self._head_bytes > limits.HTTP_HEAD_BYTES_MAX:
            self._reject(_head_too_large())
        elif self._is_receiving and self._deadline is None:
            self._deadline = self.loop.call_later(limits.HTTP_SEND_MS_MAX / 1000, self._on_deadline)

    def _feed(self, data: bytes) -> bytes:
        """Parse data, and return what must be parsed next."""
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            # Java's client offers HTTP/2 in this way. httptools then skips the body, so the request
            # is parsed again without the offer.
            method, version = self.parser.get_method(), self.parser.get_http_version()
            if method == b"CONNECT":
                raise httptools.HttpParserError from None
            lines = [b"%s %s HTTP/%s" % (method, self.url, version.encode())]
            lines += [b"%s: %s" % header for header in self.headers if header[0] != b"upgrade"]
            self.parser = httptools.HttpRequestParser(self)
            return b"\r\n".join([*lines, b"", data[upgrade.args[0] :]])
        return b""

    def on_message_begin(self) -> None:
        """Begin a request."""
        super().on_message_begin()
        self.scope[CONNECTION] = self  # type: ignore[literal-required]
        self._is_receiving, self._body_bytes = True, 0

    def on_headers_complete(self) -> None:
        """Start the application for the request."""
        if self._head_bytes > limits.HTTP_HEAD_BYTES_MAX:
            size = len(self.url) + sum(len(name) + len(value) + 4 for name, value in self.headers)
            if size > limits.HTTP_HEAD_BYTES_MAX:
                raise _head_too_large()
        if len(self.pipeline) >= _PIPELINED_MAX:
            raise httptools.HttpParserError
        self._head_bytes = 0
        if not self.parser.should_upgrade():
            super().on_headers_complete()
            if self.scope["method"] != "HEAD":
                self.cycle.transport = _Output(self.transport)  # type: ignore[assignment]
            # Trailers must not become headers.
            self.headers = []
            # Closing before the end of the request would reset the connection, and a proxy would
            # return 502 instead of an early response such as 401 or 413.
            self._keeps_alive, self.cycle.keep_alive = self.cycle.keep_alive, True

    def on_body(self, body: bytes) -> None:
        """Pass on a piece of the body."""
        self._head_bytes = 0
        self._body_bytes += len(body)
        if self._body_bytes > _DISCARDED_BYTES_MAX:
            raise httptools.HttpParserError
        super().on_body(body)

    def on_message_complete(self) -> None:
        """End a request."""
        if self.parser.should_upgrade():
            return
        super().on_message_complete()
        self._is_receiving = False
        self._end_deadline()
        self.cycle.keep_alive &= self._keeps_alive
        if not self.cycle.response_complete:
            self._limit.idle.pop(self.transport, None)
        elif not self._keeps_alive:
            self.transport.close()

    def on_response_complete(self) -> None:
        """Become idle."""
        self._limit.idle.pop(self.transport, None)
        if self in self.connections:
            self._limit.idle[self.transport] = None
        super().on_response_complete()

    def _end_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _on_deadline(self) -> None:
        seconds = limits.HTTP_SEND_MS_MAX / 1000
        why = f"The request was not complete after {seconds:g} s. Repeat it."
        self._reject(Problem(408, LimitExceeded.reason, why))

    def _reject(self, problem: Problem) -> None:
        """Close the connection, with a response unless the client could take it for another one."""
        cycle = self.cycle
        if cycle is not None and cycle.scope is self.scope and self._is_receiving:
            is_due = not cycle.response_started and not self.pipeline
        else:
            is_due = cycle is None or cycle.response_complete
        if is_due and not self.transport.is_closing():
            status, body, headers = problem.response()
            lines = [b"%s: %s\r\n" % header for header in headers]
            end = b"content-length: %d\r\nconnection: close\r\n\r\n" % len(body)
            self.transport.write(b"".join([STATUS_LINE[status], *lines, end, body]))
        if cycle is not None:
            cycle.disconnected = True
        self.transport.close()


def _head_too_large() -> Problem:
    allowed = f"at most {limits.HTTP_HEAD_BYTES_MAX} bytes with the path"
    return Problem(431, LimitExceeded.reason, f"headers: are too large; allowed: {allowed}")
