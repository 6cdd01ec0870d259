"""The HTTP client of the shop, which calls payment gateways, the carrier and the SMS provider."""

import asyncio
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from trypact.outbox import Delivered, Relay
from trypact_shop.runtime.messaging.topic_publisher import TopicPublisher
from trypact_shop.runtime.web.providers import SentMessage, TextMessage, open_provider

from tests.system.connections.failover import HOST, Installation, failover
from tests.system.connections.rows.brokers import POOL_SIZE, TOPIC, Published
from tests.system.connections.table import Connection, Fault, Row


class _Handler(BaseHTTPRequestHandler):
    # Keeps connections open.
    protocol_version = "HTTP/1.1"
    status = 200

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.send_response(self.status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Log nothing."""


class _ForeignHandler(_Handler):
    status = 401


class Api(Installation):
    def __init__(self, certificates: Path | None, *, is_foreign: bool) -> None:
        http = ThreadingHTTPServer(("127.0.0.1", 0), _ForeignHandler if is_foreign else _Handler)
        if certificates:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(certificates / "server.pem", certificates / "server.key")
            http.socket = tls.wrap_socket(http.socket, server_side=True)
        Thread(target=http.serve_forever, daemon=True).start()
        self.server, self.port, self.remove = self, http.server_port, http.shutdown


@asynccontextmanager
async def provider_row(fault: Fault, folder: Path) -> AsyncIterator[Connection]:
    async def send(**_: object) -> Delivered:
        assert provider is not None
        await provider.call(TextMessage("1", "13800000000", "paid"), SentMessage)
        return Delivered()

    async with failover(Api, fault, folder) as servers:
        scheme = "https" if servers.trusted else "http"
        os.environ.update(API=f"{scheme}://{servers.endpoint.address}/", no_proxy=HOST)
        if servers.trusted:
            os.environ["SSL_CERT_FILE"] = str(servers.trusted)
        work = Published(servers, folder)
        work.publisher = TopicPublisher()
        work.publisher.topics = {TOPIC: send}
        with work.engine.begin() as connection:
            work.outbox.create_tables(connection)
        async with (
            open_provider("the provider", "API") as provider,
            Relay(work.engine, work.outbox, work),
        ):
            await asyncio.gather(*(send() for _ in range(POOL_SIZE)))
            yield work


_LOST = "connection attempts failed|disconnected|ReadError"
CAUSES = {
    Fault.HANG: "did not respond",
    Fault.NEW_ADDRESS: _LOST,
    Fault.LONG_OUTAGE: _LOST,
    Fault.CERTIFICATES: "certificate verify failed",
    Fault.OTHER_INSTALLATION: "status 401",
}
REASONS = {Fault.READ_ONLY: "The server is no database, so it has no read-only replica."}
# A lost connection and the refused attempts after it are different causes.
ROWS = [Row("HTTP client of the shop", provider_row, CAUSES, REASONS, lines_max=4)]
