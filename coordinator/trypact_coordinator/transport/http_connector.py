"""Connections of aiohttp on which a server can send only one response of limited size.

aiohttp reads any number of interim responses (1xx), and also reads from an idle connection. A flood
of either would keep the event loop busy, and a surplus response would answer the next call.
"""

import asyncio
from collections.abc import Mapping
from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError
from yarl import URL

_NO_TIMEOUT = aiohttp.ClientTimeout()


class LimitedConnector(aiohttp.TCPConnector):
    """Limits the bytes that a connection receives for each request."""

    def __init__(self, body_bytes_max: int, **options: Any) -> None:
        super().__init__(**options)
        # With room for headers and for the sizes of chunks.
        self._response_bytes_max = 3 * body_bytes_max

    async def post(
        self, url: URL, body: bytes, headers: Mapping[str, str]
    ) -> aiohttp.ClientResponse:
        """Send a request, and return its response with an unread body. The caller releases it.

        A ClientSession would add cookies, proxies, redirects and timeouts, which calls must not
        have. Even without them, it took 8 % of the coordinator's CPU in the transfer benchmark.
        """
        loop = asyncio.get_running_loop()
        request = aiohttp.ClientRequest("POST", url, headers=headers, data=body, loop=loop)
        connection = await self.connect(request, [], _NO_TIMEOUT)
        # Closing the response closes its connection, and also stops the sending of the body.
        opened: Connection | aiohttp.ClientResponse = connection
        try:
            opened = response = await request.send(connection)
            return await response.start(connection)
        except BaseException:
            opened.close()
            raise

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
