"""Delays the replies of a server by 1 ms: `python -m tests.bench.transfer.delaying_proxy PORT`.

It uses `select` directly, because it shares the cores with the measured processes. A round trip
takes 1.2 ms longer through this proxy, and 1.4 ms or more through one on asyncio.
"""

import contextlib
import select
import socket
import sys
import time
from collections import deque

DELAY_S = 0.001


def main(port: str) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    sys.stderr.write(f"listening on 127.0.0.1:{listener.getsockname()[1]}\n")
    peers: dict[socket.socket, socket.socket] = {}
    clients: set[socket.socket] = set()
    # The time at which each reply is due, its client, and its data.
    replies: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(0.0, replies[0][0] - time.monotonic()) if replies else None
        for source in select.select([listener, *peers], [], [], timeout)[0]:
            if source is listener:
                client, _ = listener.accept()
                server = socket.create_connection(("127.0.0.1", int(port)))
                for each in (client, server):
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                peers |= {client: server, server: client}
                clients.add(client)
                continue
            target, data = peers[source], receive(source)
            if not data:
                del peers[source]
            if target in clients:
                replies.append((time.monotonic() + DELAY_S, target, data))
            else:
                send(target, data)
        while replies and replies[0][0] <= time.monotonic():
            send(*replies.popleft()[1:])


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
