"""Serves the console over HTTP."""

import asyncio
import signal
import socket
import sys

from uvicorn import Config, Server

from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.app import console

_GRACE_SECONDS = 1


async def serve(
    listening: socket.socket, server: str, user: str, public_url: str, *, until_eof: bool
) -> None:
    """Serve until SIGTERM or SIGINT.

    Args:
        listening: the socket that accepts connections.
        server: the address of the coordinator.
        user: the name in the timeline for commands from this console.
        public_url: see `console`.
        until_eof: also stop at the end of stdin, which shows that the parent process has ended.
    """
    config = Config(
        console(AdminApi(server), user, public_url),
        ws="none",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=_GRACE_SECONDS,
    )
    if until_eof:
        await asyncio.get_running_loop().connect_read_pipe(_TerminateAtEof, sys.stdin)
    await Server(config).serve(sockets=[listening])


class _TerminateAtEof(asyncio.Protocol):
    def connection_lost(self, exc: Exception | None) -> None:
        # A signal is the only documented way to stop uvicorn gracefully.
        signal.raise_signal(signal.SIGTERM)
