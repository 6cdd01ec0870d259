"""Connections of aiohttp on which a server can send only one response of limited size.

aiohttp reads any number of interim responses (1xx), and also reads from an idle connection. A flood
of either would keep the event loop busy, and a surplus response would answer the next call.
"""

import asyncio
from collections.abc import Mapping
from contextlib import closing
from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError, StreamWriter
from yarl import URL

from trypact_coordinator.transport.http_wire import Response

_NO_TIMEOUT = aiohttp.ClientTimeout()


class LimitedConnector(aiohttp.TCPConnector):
    """The connections to one URL, with a limit on the bytes of each response."""

    def __init__(self, url: URL, body_bytes_max: int, **options: Any) -> None:
        super().__init__(**options)
        self._request = aiohttp.ClientRequest("POST", url, loop=asyncio.get_running_loop())
        self._request_line = f"POST {url.raw_path_qs} HTTP/1.1"
        self._body_bytes_max = body_bytes_max
        # With room for headers and for the sizes of chunks.
        self._response_bytes_max = 3 * body_bytes_max

    async def post(self, body: bytes, headers: Mapping[str, str]) -> Response:
        """Send a request, and read its response until the body exceeds its limit.

        A ClientSession would add cookies, proxies, redirects and timeouts, which calls must not
        have. Its request and response objects took a sixth of the coordinator's CPU.
        """
        fields = self._request.headers.copy()
        fields.update({**headers, "content-length": str(len(body))})
        connection = await self.connect(self._request, [], _NO_TIMEOUT)
        handler: Any = connection.protocol
        # Closing has no effect after the release.
        with closing(connection):
            writer = StreamWriter(handler, self._request.loop)
            await writer.write_headers(self._request_line, fields)
            await writer.write(body, drain=False)
            head, stream = await handler.read()
            while 100 <= head.code < 200 and head.code != HTTPStatus.SWITCHING_PROTOCOLS:
                head, stream = await handler.read()
            content = bytearray()
            while len(content) <= self._body_bytes_max and not stream.at_eof():
                content += await stream.readany()
            # A server may answer without reading the whole request.
            if connection.transport and not connection.transport.get_write_buffer_size():
                connection.release()
        return Response.of(head.code, head.headers, bytes(content))

    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        """Return a connection without unread data, for one request."""
        while True:
            connection = await super().connect(*arguments, **options)
            handler, transport = connection.protocol, connection.transport
            if handler is None or transport is None:
                raise aiohttp.ServerDisconnectedError
            limit = transport.get_protocol()
            if not isinstance(limit, _Limit):
                transport.set_protocol(_Limit(handler, transport, self._response_bytes_max))
            elif handler.should_close:
                connection.close()
                continue
            else:
                limit.bytes_left = self._response_bytes_max
            handler.set_response_params(read_until_eof=True, auto_decompress=False)
            return connection


class _Limit(asyncio.Protocol):
    """Passes the events of a connection on to aiohttp, until too many bytes have arrived."""

    def __init__(
        self, handler: ResponseHandler, transport: asyncio.Transport, bytes_left: int
    ) -> None:
        self.bytes_left = bytes_left
        self._handler = handler
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self.bytes_left > 0:
            self._handler.data_received(data[: self.bytes_left])
        self.bytes_left -= len(data)
        if self.bytes_left < 0 and not self._transport.is_closing():
            # Closing would replace the error of an oversized answer with that of a lost connection.
            self._transport.pause_reading()
            self._handler.set_exception(HttpProcessingError())

    def eof_received(self) -> None:
        self._handler.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._handler.connection_lost(exc)

    def pause_writing(self) -> None:
        self._handler.pause_writing()

    def resume_writing(self) -> None:
        self._handler.resume_writing()
