"""Runs the terms of an embedded coordinator on a thread of its own.

On the application's event loop, a view that blocks for three seconds would cost the lease.
"""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from importlib import import_module
from typing import NamedTuple

import grpc.aio
from google.protobuf.message import Message
from trypact._shared.protocol.admin_socket import socket_path
from trypact._shared.protocol.channels import OpenStream
from trypact._shared.protocol.metadata import Metadata

from trypact_coordinator import bootstrap
from trypact_coordinator.core.errors import CoordinatorError, JournalLocked, JournalUnavailable
from trypact_coordinator.embedded.configuration import embedded_settings
from trypact_coordinator.embedded.forks import Held, kept_from_children
from trypact_coordinator.embedded.local_requests import LocalCall, LocalRequests, Reply
from trypact_coordinator.journal import open_journal
from trypact_coordinator.journal.sqlite.connection import lock_path, take_lock
from trypact_coordinator.journal.url import is_clustered, sqlite_path
from trypact_coordinator.logs import Logger, through_logging
from trypact_coordinator.runtime.settings import Application
from trypact_coordinator.server.admin_socket import lock_files
from trypact_coordinator.server.shared_address import has_journal
from trypact_coordinator.settings import Settings

# The delays between two attempts to begin a term. A locked file is checked more often, because the
# workers have no coordinator from the end of the lock's holder until the next attempt.
_RETRY_S = 1.0
_LOCK_RETRY_S = 0.1
# How long a worker delays its start for the worker that has just locked the file.
_HOLDER_WAIT_S = 5.0

log = Logger(__name__)


def import_all(journal: str) -> None:
    """Import the modules that a start would import. Raises ImportError."""
    with suppress(CoordinatorError):
        open_journal(journal)
    import_module("uvloop")


class _Term(NamedTuple):
    running: bootstrap.RunningServer
    requests: LocalRequests


class EmbeddedCoordinator:
    """The coordinator of one web worker. Its attributes and methods work on any thread.

    Args:
        journal: the journal's URL.
        address: the loopback address that all workers of the application share.
        participants: the names of the application's participants.

    Attributes:
        endpoints: the participants of this process add their addresses; see `Application`.
        problem: why this process must not use the shared address; "" if it may. Without this
            check, a worker whose journal is down could send its orders to another application.
    """

    def __init__(self, journal: str, address: str, participants: Iterable[str]) -> None:
        self.endpoints: dict[str, OpenStream] = {}
        self.problem = "the embedded coordinator has not started"
        self._journal = journal
        self._address = address
        self._application = Application(frozenset(participants), self.endpoints, address)
        self._term: _Term | None = None
        self._last_error = ""
        self._started: Future[None] = Future()
        self._stopping: Future[None] = Future()
        self._stopped: Future[None] = Future()
        self._loop: Future[asyncio.AbstractEventLoop] = Future()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of its thread, which runs during the whole block of `running`."""
        return self._loop.result()

    @property
    def own_address(self) -> str:
        """The address that reaches only this coordinator; "" unless it is ready."""
        term = self._ready_term()
        return term.running.address if term else ""

    def submit(
        self,
        path: str,
        request: Message,
        metadata: Metadata,
        timeout_s: float,
        on_headers: Callable[[Metadata], None],
    ) -> Future[Reply] | None:
        """Start a `LocalCall`; return None if this coordinator is not ready."""
        if (term := self._ready_term()) is None:
            return None
        return term.requests.submit(LocalCall(path, request, metadata, timeout_s, on_headers))

    def _ready_term(self) -> _Term | None:
        term = self._term
        return term if term and not term.running.coordinator.readiness.problem else None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Serve during the block. Call it once.

        The block also begins if the journal is locked or unavailable, because gunicorn stops all
        workers when one of them fails to start. Raises CoordinatorError for any other problem.
        """
        closing: Future[None] = Future()
        closed: Future[None] = Future()

        async def serve_and_stay(settings: Settings) -> None:
            self._loop.set_result(asyncio.get_running_loop())
            try:
                await self._serve(settings)
            finally:
                self._stopped.set_result(None)
                # The loop must outlive the coordinator, because it serves participants even after
                # `give_up`.
                if self._started.done():
                    await asyncio.wrap_future(closing)

        def run(settings: Settings) -> None:
            try:
                bootstrap.run(serve_and_stay(settings))
            except BaseException as error:
                if self._started.done():
                    raise
                self._started.set_exception(error)
            finally:
                closed.set_result(None)

        with through_logging():
            settings = embedded_settings(self._journal, self._application)
            with kept_from_children(partial(self._held, settings)):
                threading.Thread(
                    target=run, args=(settings,), name="trypact-coordinator", daemon=True
                ).start()
                try:
                    await asyncio.shield(asyncio.wrap_future(self._started))
                    yield
                finally:
                    self._request_stop()
                    closing.set_result(None)
                    await asyncio.shield(asyncio.wrap_future(closed))

    async def give_up(self, problem: str) -> None:
        """Stop before the end of `running`, and fail each further request with a problem."""
        self._request_stop()
        await asyncio.shield(asyncio.wrap_future(self._stopped))
        self.problem = problem

    def _request_stop(self) -> None:
        if not self._stopping.done():
            self._stopping.set_result(None)

    def _held(self, settings: Settings) -> Held:
        """Return the files and ports that a forked child must release.

        The participants' ports are among them, because calls from other workers would hang there.
        """
        addresses = [self._address, *self.endpoints]
        if term := self._term:
            addresses.append(term.running.address)
        ports = [int(port) for each in addresses if (port := each.rpartition(":")[2]).isdecimal()]
        paths = list(lock_files(self._address, settings.admin_socket))
        if admin_socket := socket_path(settings.admin_socket, ports[0]):
            paths.append(admin_socket)
        if not is_clustered(self._journal):
            paths.append(lock_path(sqlite_path(self._journal)))
        return Held(paths, ports)

    async def _serve(self, settings: Settings) -> None:
        """Begin a new term after each failure, because no supervisor restarts a thread."""
        # gRPC would otherwise join its poller thread whenever the last channel of the process is
        # freed, which sometimes never returns: https://github.com/grpc/grpc/pull/40989.
        grpc.aio.init_grpc_aio()  # type: ignore[attr-defined]
        loop, stop = asyncio.get_running_loop(), asyncio.wrap_future(self._stopping)
        start_by = loop.time() + _HOLDER_WAIT_S
        unreachable: Sequence[str] = ()
        async with bootstrap.open_process(settings) as process:
            while not stop.done():
                try:
                    unreachable = await self._run_term(process, unreachable, stop)
                    pause_s = settings.runtime.lease_ms / 1000 + bootstrap.HANDOVER_S
                    pause_s = pause_s if is_clustered(self._journal) else _LOCK_RETRY_S
                except Exception as error:
                    is_locked = isinstance(error, JournalLocked)
                    is_temporary = is_locked or isinstance(error, JournalUnavailable)
                    if not (is_temporary or self._started.done()):
                        raise
                    await self._continue_without_term(error)
                    if not (is_locked and self.problem and loop.time() < start_by):
                        self._report(error)
                    pause_s = _LOCK_RETRY_S if is_locked else _RETRY_S
                await asyncio.wait([stop], timeout=pause_s)

    async def _run_term(
        self, process: bootstrap.Process, unreachable: Sequence[str], stop: asyncio.Future[None]
    ) -> Sequence[str]:
        """Serve until `stop` or a fatal error; return the participants that were unreachable."""
        if not is_clustered(self._journal):
            # Testing the file's lock first costs far less than starting a term that fails on it.
            os.close(take_lock(sqlite_path(self._journal), "a web worker"))
        async with AsyncExitStack() as after_term:
            async with bootstrap.run_term(process, unreachable) as running:
                coordinator, requests = running.coordinator, LocalRequests(running.server)
                after_term.push_async_callback(requests.close)
                self._term, self.problem, self._last_error = _Term(running, requests), "", ""
                self._let_worker_start()
                try:
                    await asyncio.wait(
                        (stop, coordinator.fatal), return_when=asyncio.FIRST_COMPLETED
                    )
                finally:
                    self._term = None
            return coordinator.readiness.health().unreachable

    async def _continue_without_term(self, error: Exception) -> None:
        """Permit the shared address if a coordinator of this journal answers there."""
        # The holder of the lock passes the address on to the next holder, so a check that has
        # succeeded need not be repeated while the journal is locked.
        if self.problem or not isinstance(error, JournalLocked):
            is_safe = await has_journal(self._address, self._journal)
            self.problem = "" if is_safe else f"the embedded coordinator cannot start: {error}"

    def _report(self, error: Exception) -> None:
        """Log each cause once, and let the worker start without a coordinator of its own."""
        if self._last_error != type(error).__name__:
            self._last_error = type(error).__name__
            if isinstance(error, JournalLocked) and not self.problem:
                log.info("this worker uses the coordinator of another process", why=str(error))
            else:
                log.error(
                    "the coordinator of this worker cannot start; will retry",
                    error=str(error),
                    exc_info=None if isinstance(error, CoordinatorError) else error,
                )
        self._let_worker_start()

    def _let_worker_start(self) -> None:
        if not self._started.done():
            self._started.set_result(None)
