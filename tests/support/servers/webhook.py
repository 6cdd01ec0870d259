"""An HTTP server that records the notifications of a webhook."""

import base64
import hashlib
import hmac
import json
import queue
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any, NamedTuple


class Notification(NamedTuple):
    """A received request."""

    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> dict[str, Any]:
        content: dict[str, Any] = json.loads(self.body)
        return content

    @property
    def id(self) -> str:
        return self.headers["webhook-id"]

    def signature(self, key: bytes) -> str:
        """Return the signature that the Standard Webhooks specification requires."""
        signed = f"{self.id}.{self.headers['webhook-timestamp']}.".encode() + self.body
        return f"v1,{base64.b64encode(hmac.digest(key, signed, hashlib.sha256)).decode()}"


class WebhookReceiver:
    """The received notifications, oldest first.

    Attributes:
        status, body: of the next responses.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self.status = 200
        self.body = b""
        self._received: queue.Queue[Notification] = queue.Queue()

    def add(self, notification: Notification) -> int:
        """Record a notification; return the status of its response."""
        self._received.put(notification)
        return self.status

    def take_all(self) -> list[Notification]:
        """Return the notifications that have arrived since the last call."""
        return [self._received.get_nowait() for _ in range(self._received.qsize())]


@contextmanager
def webhook_receiver(tls: ssl.SSLContext | None = None) -> Iterator[WebhookReceiver]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            headers = {name.lower(): value for name, value in self.headers.items()}
            self.send_response(receiver.add(Notification(headers, body)))
            self.send_header("location", receiver.url)
            self.end_headers()
            self.wfile.write(receiver.body)

        def log_message(self, *_: object) -> None:
            """Log nothing."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        receiver = WebhookReceiver(f"http://127.0.0.1:{server.server_port}/hook/secret")
        thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield receiver
        finally:
            server.shutdown()
            thread.join()
