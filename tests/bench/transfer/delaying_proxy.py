"""Delays the replies of a database server by 1 ms, and counts round trips and commits.

    python -m tests.bench.transfer.delaying_proxy DATABASE_URL COUNTERS_FILE [--no-delay]

It uses `select` directly, because it shares the cores with the measured processes. A round trip
takes 1.2 ms longer through this proxy, and 1.4 ms or more through one on asyncio.
"""

import contextlib
import re
import select
import socket
import sys
import time
from collections import deque
from urllib.parse import urlsplit

from tests.bench.transfer.counters import COMMITS, ROUND_TRIPS, open_counters

DELAY_S = 0.001
# PostgreSQL's ReadyForQuery outside of a transaction also follows an implicit commit.
_COMMIT = {"postgresql": re.compile(rb"Z\0\0\0\x05I"), "mysql": re.compile(rb"\bCOMMIT\b")}


def main(url: str, file: str, *options: str) -> None:
    delay_s = 0.0 if "--no-delay" in options else DELAY_S
    database, counters = urlsplit(url), open_counters(file)
    listener = socket.create_server(("127.0.0.1", 0))
    sys.stderr.write(f"listening on 127.0.0.1:{listener.getsockname()[1]}\n")
    peers: dict[socket.socket, socket.socket] = {}
    clients: set[socket.socket] = set()
    # The clients that have sent data since their last reply.
    waiting: set[socket.socket] = set()
    # The time at which each reply is due, its client, and its data.
    replies: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(0.0, replies[0][0] - time.monotonic()) if replies else None
        for source in select.select([listener, *peers], [], [], timeout)[0]:
            if source is listener:
                client, _ = listener.accept()
                server = socket.create_connection(("127.0.0.1", database.port))
                for each in (client, server):
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                peers |= {client: server, server: client}
                clients.add(client)
                continue
            target, data = peers[source], receive(source)
            if not data:
                del peers[source]
            counters[COMMITS] += len(_COMMIT[database.scheme].findall(data))
            if target in clients:
                replies.append((time.monotonic() + delay_s, target, data))
            else:
                counters[ROUND_TRIPS] += source not in waiting
                waiting.add(source)
                send(target, data)
        while replies and replies[0][0] <= time.monotonic():
            _, client, data = replies.popleft()
            waiting.discard(client)
            send(client, data)


def receive(source: socket.socket) -> bytes:
    """Return the next data; none if the connection has ended."""
    with contextlib.suppress(ConnectionError):
        return source.recv(1 << 16)
    return b""


def send(target: socket.socket, data: bytes) -> None:
    """Send data, or without data the end of the connection."""
    with contextlib.suppress(OSError):
        if data:
            target.sendall(data)
        else:
            target.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    main(*sys.argv[1:])
