"""The address and the administrator's socket that the coordinators of one machine share.

The kernel gives each connection to any process that listens at the address. A coordinator with
another journal would thus receive a part of the requests, so each one first asks the present
listeners for their installation. It does so after it has opened its journal, and under a lock,
because two applications may start at the same moment.
"""

import asyncio
import fcntl
import hashlib
import os
from pathlib import Path
from typing import NamedTuple

import grpc
from trypact._shared.protocol import health
from trypact._shared.protocol.admin_socket import socket_path
from trypact._shared.protocol.channels import Connector
from trypact._shared.protocol.metadata import INSTALLATION
from trypact._shared.security.urls import hide_secrets

from trypact_coordinator.core.errors import CannotListen
from trypact_coordinator.journal.url import sqlite_path
from trypact_coordinator.logs import Logger
from trypact_coordinator.server.admin_socket import create_private_folder, lock_files
from trypact_coordinator.server.grpc_server import JOURNAL, Server
from trypact_coordinator.server.listen_address import is_shareable, split_address

# The interval between checks whether the address or the socket has become available.
INTERVAL_S = 0.5
_RESPONSE_TIMEOUT_S = 2.0
# How long a start waits for the lock, and for listeners that are starting or busy.
_START_WAIT_S = 10.0
_START_INTERVAL_S = 0.05

log = Logger(__name__)


def journal_digest(url: str) -> str:
    """Identify a journal for a process that cannot open it. The result has no secret."""
    place = str(sqlite_path(url).resolve()) if url.startswith("sqlite:") else hide_secrets(url)
    return hashlib.sha256(os.fsencode(place)).hexdigest()[:32]


async def has_journal(address: str, url: str) -> bool:
    """Return whether a coordinator with this journal answers at an address."""
    listener = await _ask(address)
    return listener is not None and listener.journal == journal_digest(url)


class _Listener(NamedTuple):
    """The answer of a coordinator. Both texts are "" for a journal in memory."""

    installation: str
    journal: str
    # False while the coordinator is starting, and does not know its installation yet.
    is_open: bool


async def _ask(address: str) -> _Listener | None:
    """Send a health check; return None without a response."""
    connector = Connector(None)
    async with connector.open(address, grpc.aio, None).channel as channel:
        check = channel.unary_unary(health.CHECK, None, health.Response.FromString)
        call = check(b"", timeout=_RESPONSE_TIMEOUT_S, metadata=connector.metadata([(JOURNAL, "")]))
        try:
            is_serving = (await call).value == health.Status.SERVING
        except grpc.aio.AioRpcError:
            return None
        headers = await call.initial_metadata()
    installation = headers.get(INSTALLATION, "")
    return _Listener(installation, headers.get(JOURNAL, ""), is_serving or bool(installation))


async def _has_listener(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
    except TimeoutError, ConnectionResetError:
        return True
    except OSError:
        return False
    writer.close()
    return True


class _FileLock:
    """A lock between processes, which ends with its process."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None

    def try_acquire(self) -> bool:
        """Return whether the lock was free. Raises CannotListen."""
        create_private_folder(self._path.parent)
        try:
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise CannotListen(f"cannot create {self._path}: {error.strerror}.") from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return False
        self._descriptor = descriptor
        return True

    def release(self) -> None:
        """Release the lock if it is held, even if a forked child has its descriptor."""
        if self._descriptor is not None:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
            os.close(self._descriptor)
            self._descriptor = None


class SharedAddress:
    """Lets an open server listen at a shared address, and at its socket if no other one does.

    Args:
        server: its own address differs from the shared one.
        address: HOST:PORT.
        admin_socket: the setting with this name.
    """

    def __init__(self, server: Server, address: str, admin_socket: str) -> None:
        self._server = server
        self._address = address
        self._host, self._port = split_address(address)
        self._turn, self._socket_lock = map(_FileLock, lock_files(address, admin_socket))
        # The administrator's socket that this server still has to take; None once it listens there,
        # or if the socket is disabled.
        self._awaited_socket = socket_path(admin_socket, self._port)
        self._is_listening = False

    async def start(self, *, is_embedded: bool) -> None:
        """Listen, unless a server of this journal has the address to itself.

        Raises CannotListen if the address belongs to another installation or program. Only an
        embedded coordinator starts although no coordinator answers there.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _START_WAIT_S
        while not await self._join():
            if loop.time() > deadline:
                if not is_embedded:
                    raise self._taken("another process uses this address")
                # An error would stop the web server, although its other workers may only be busy.
                log.warning("the shared address does not answer; will retry", address=self._address)
                return
            await asyncio.sleep(_START_INTERVAL_S)
        await self._take_socket()

    async def advance(self) -> None:
        """Take the address or the socket if it has become available. Raises CannotListen."""
        if self._is_listening or await self._join():
            await self._take_socket()

    def close(self) -> None:
        """Pass the socket on. Call it after the server has stopped, which deletes the socket."""
        self._socket_lock.release()

    async def _join(self) -> bool:
        """Listen if possible; return whether the address now leads to this installation."""
        if not self._turn.try_acquire():
            return False
        try:
            if await _has_listener(self._host, self._port):
                listener = await _ask(self._address)
                can_share = is_shareable(self._host, self._port)
                if listener is None and not can_share:
                    raise self._taken("another process uses this address")
                if listener is None or not listener.is_open:
                    return False
                if listener.installation != self._server.installation:
                    raise self._taken("a coordinator with another journal uses this address")
                if not can_share:
                    return True
            await self._server.listen_also(self._address)
            self._is_listening = True
            return True
        finally:
            self._turn.release()

    def _taken(self, why: str) -> CannotListen:
        return CannotListen(
            f"cannot listen on {self._address}: {why}. Give each installation an address of its "
            "own, in TRYPACT_SERVER for an application, or with --listen for a server."
        )

    async def _take_socket(self) -> None:
        if self._is_listening and self._awaited_socket and self._socket_lock.try_acquire():
            path, self._awaited_socket = self._awaited_socket, None
            await self._server.listen_also(path)
