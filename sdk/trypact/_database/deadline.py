"""Ends local transactions that pass their deadline.

A server that hangs causes no error, and a driver that waits for it cannot be interrupted. So a
thread shuts down the socket of each overdue transaction, which all drivers report as a lost
connection. That includes the waits inside the pool, such as its test of an idle connection.

A hung server, a silent connection, a locked table and a slow handler all get the same deadline. A
short read timeout would also end a correct handler that is slow, and TCP keepalive is answered by a
proxy and by the kernel of a frozen server. A lost client cannot release its locks, so each writing
transaction also tells the server to limit the time between its statements.

No pool has a hook before its test, so the thread finds the connection among the arguments on the
stack of the overdue worker. It finds the socket through names that the drivers do not document; if
these change, `tests/system/connections` fails.

Rejected alternatives:

* A probe for a new primary leaves a hung one within seconds, but needs much code for a fault that
  is rare and loud, and writes no wrong row. The application's own queries wait for that server too.
* Wrapping the drivers' methods changes every connection of the application, and misses silence
  behind PgBouncer and during a large result.
* Replacing each pool's test changes the application's pool, and misses the statements that set up a
  new connection.
"""

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from trypact._database.connection import Driver
from trypact._database.dialects import Backend
from trypact._database.dialects.backend import Send
from trypact._database.errors import driver_message, is_lock_wait, is_transient
from trypact._database.queries import Result
from trypact._database.time_limits import TimeLimits, note_failure
from trypact._database.waiting_connection import Worker, current_worker, waiting_connection
from trypact._diagnostics.outage_log import OutageLog
from trypact.errors import FenceUnavailable

logger = logging.getLogger("trypact.database")

_CHECK_INTERVAL_S = 0.5
_CAUSES = "a connection is unresponsive, a table is locked or a handler is slow"
_OVERDUE = (
    "a local transaction has passed its deadline of {:g} s, because {}; a larger call_timeout "
    "gives a handler more time"
)
_POOL_TIMEOUT = (
    "{}; if the database is up and requests hold all connections, give the participant a pool of "
    "its own; see docs/how-to/fences.md#connection-pools"
)


@dataclass(slots=True, eq=False)
class ServerSession:
    """The socket of one connection to the database server."""

    descriptor: int
    # Distinguishes the socket from a later one with the same descriptor. None once it is shut down.
    fingerprint: object = None
    # PostgreSQL's process id, which reveals a pooler; 0 if it is unknown.
    backend_pid: int = 0
    is_examined: bool = False
    is_obsolete: bool = False


@dataclass(slots=True, eq=False)
class Watch:
    """A running local transaction, including its wait for a connection."""

    deadline: float
    worker: Worker
    # None while the connection belongs to its pool.
    session: ServerSession | None = None
    # When the transaction got its connection.
    taken_at: float = math.inf


class DeadlineMonitor:
    """The sessions of one database, and the local transactions that use them.

    Args:
        backend: the kind of database.
        driver: the driver of the connections.
        wrappers: the library's classes that hold such a connection in `driver_connection`.
    """

    def __init__(
        self, backend: Backend, driver: Driver, wrappers: tuple[type[Any], ...] = ()
    ) -> None:
        self._backend = backend
        self._driver = driver
        self._wrappers = wrappers
        self._log = OutageLog(logger)
        self._lock = threading.RLock()
        # By the driver's connection.
        self._sessions: WeakKeyDictionary[object, ServerSession] = WeakKeyDictionary()
        self._running: set[Watch] = set()
        self._watcher: threading.Thread | None = None
        self._warn_once = cache(logger.warning)
        # Replaces the connections of the driver's pool, even those that trypact has never used.
        self._drain_pool: Callable[[], object] | None = None

    @contextmanager
    def watching(self, limits: TimeLimits) -> Iterator[Watch]:
        """Watch a local transaction.

        Raises FenceUnavailable if it fails after its deadline, or gets no connection from a pool of
        the driver.
        """
        seconds = limits.deadline_ms / 1_000
        watch = Watch(time.monotonic() + seconds, current_worker())
        with self._lock:
            # A thread does not survive a fork, and the inherited transactions are the parent's.
            if self._watcher is None or not self._watcher.is_alive():
                self._running.clear()
                self._watcher = threading.Thread(
                    target=self._watch, name="trypact-deadline", daemon=True
                )
                self._watcher.start()
            self._running.add(watch)
        try:
            yield watch
        except Exception as error:
            if watch.taken_at == math.inf and self._is_pool_timeout(error):
                raise FenceUnavailable(_POOL_TIMEOUT.format(driver_message(error))) from error
            if time.monotonic() >= watch.deadline:
                raise FenceUnavailable(_OVERDUE.format(seconds, _CAUSES)) from error
            if not is_lock_wait(error):
                note_failure(limits, (time.monotonic() - watch.taken_at) * 1_000)
            raise
        finally:
            self.stop(watch)

    def stop(self, watch: Watch) -> None:
        """Stop watching a local transaction, so that the application's later waits continue."""
        with self._lock:
            self._running.discard(watch)

    def take(self, watch: Watch, connection: Any) -> ServerSession:
        """Assign an idle DB-API connection to a local transaction.

        Raises the driver's errors, FenceUnavailable if an outage has kept a new connection from its
        settings, and TimeoutError if the deadline has passed.
        """
        if time.monotonic() >= watch.deadline:
            raise TimeoutError("the pool has returned a connection after the deadline")
        # The driver's own connection is needed, and a library may wrap that of an async driver.
        driver = getattr(connection, "driver_connection", connection)
        watch.session = session = self._sessions.get(driver)
        if session is None:
            watch.session = session = self._add_session(driver)
            if session.descriptor < 0:
                _warn_of_hidden_socket(type(driver).__module__)
        if not (session.is_examined or session.is_obsolete):
            self._examine(session, connection)
            session.is_examined = True
        watch.taken_at = time.monotonic()
        return session

    def _examine(self, session: ServerSession, connection: Any) -> None:
        """Check and set up a new connection, and make it obsolete if an outage prevents that.

        A proxy that always rejects the statements stays usable. Proxies have codes of their own
        for both cases, so an unknown error counts as a rejection only if the database answers
        another query, and the statements then fail again.
        """
        send = partial(_query, connection)
        for _ in range(2):
            try:
                session.backend_pid = self._backend.examine(send, self._warn_once)
                return
            except Exception as error:
                # This raises the driver's error for a lost connection, which the pool replaces.
                connection.rollback()
                if is_transient(error) or not _answers(send):
                    session.is_obsolete = True
                    raise FenceUnavailable(driver_message(error)) from error

    def release(self, watch: Watch) -> bool:
        """Stop watching a transaction's connection; return whether it is obsolete."""
        with self._lock:
            session, watch.session = watch.session, None
        return session is not None and session.is_obsolete

    def replace_connections(self) -> None:
        """Make all sessions obsolete, so that their connections are closed before the next use."""
        with self._lock:
            for session in self._sessions.values():
                session.is_obsolete = True
        if self._drain_pool:
            self._drain_pool()

    def _add_session(self, driver: object) -> ServerSession:
        with self._lock:
            session = self._sessions[driver] = _new_session(self._descriptor_of(driver))
        self._drain_pool = self._driver.pool_drainer(driver) or self._drain_pool
        return session

    def _descriptor_of(self, connection: object) -> int:
        """Return the descriptor of a connection's socket, or -1 if its driver hides it."""
        try:
            return int(self._driver.socket_of(connection).fileno())
        except Exception:
            # Any error means no socket: pg8000 has a buffer without a descriptor, and a closed
            # connection raises.
            return -1

    def _is_pool_timeout(self, error: Exception) -> bool:
        # The cause is checked too, because a library may wrap the pool's error.
        return any(map(self._driver.is_pool_timeout, (error, error.__cause__)))

    def _connection_in(self, argument: Any) -> object | None:
        """Return the driver's connection or the socket that the argument of a call stands for."""
        if isinstance(argument, self._wrappers):
            connection: object = argument.driver_connection
            return connection
        is_connection = self._driver.is_connection(argument) or isinstance(argument, socket.socket)
        return argument if is_connection else None

    def _watch(self) -> None:
        """Enforce deadlines until no local transaction runs."""
        while True:
            time.sleep(_CHECK_INTERVAL_S)  # noqa: TID251
            # The lock keeps a connection from returning to its pool before it is shut down.
            with self._lock:
                if not self._running:
                    self._watcher = None
                    return
                self._end_overdue_waits()
                self._end_tests_of_obsolete_connections()

    def _end_overdue_waits(self) -> None:
        now = time.monotonic()
        overdue = [self._session_of(each) for each in self._running if each.deadline <= now]
        if silent := [each for each in overdue if each and each.fingerprint]:
            self._log.warn("connections are replaced after a deadline", _CAUSES)
            # All connections are replaced, because the idle ones probably lead to the same
            # unresponsive server, and each would block a call until its deadline.
            self.replace_connections()
            for session in silent:
                _shut_down(session)

    def _session_of(self, watch: Watch) -> ServerSession | None:
        """Return the session of a transaction, or else the session on which its pool waits."""
        if watch.session is not None:
            return watch.session
        if (driver := waiting_connection(watch.worker, self._connection_in)) is None:
            return None
        if (session := self._sessions.get(driver)) is None:
            session = self._add_session(driver)
            # It has not been examined, so no transaction may take it.
            session.is_obsolete = True
        return session

    def _end_tests_of_obsolete_connections(self) -> None:
        """Interrupt a pool that is pinging an obsolete connection.

        The ping may hang until the deadline, and the connection would be closed even if it
        succeeded.
        """
        if not any(each.is_obsolete and each.fingerprint for each in self._sessions.values()):
            return
        for watch in self._running:
            driver = (
                None if watch.session else waiting_connection(watch.worker, self._connection_in)
            )
            if driver and (session := self._sessions.get(driver)) and session.is_obsolete:
                _shut_down(session)


def _query(connection: Any, statement: str) -> Result:
    cursor = connection.cursor()
    cursor.execute(statement)
    rows = cursor.fetchall()
    cursor.close()
    connection.rollback()
    # The user's connection may return dictionaries.
    return Result([tuple(row.values()) if isinstance(row, dict) else row for row in rows], 0)


def _answers(send: Send) -> bool:
    try:
        send("SELECT 1")
    except Exception:
        return False
    return True


def _new_session(descriptor: int) -> ServerSession:
    session = ServerSession(descriptor)
    with suppress(OSError, ValueError), _duplicate(session.descriptor) as duplicate:
        session.fingerprint = _fingerprint(duplicate)
    return session


def _shut_down(session: ServerSession) -> None:
    """Wake the thread or task that waits for a session's socket."""
    fingerprint, session.fingerprint = session.fingerprint, None
    with suppress(OSError, ValueError), _duplicate(session.descriptor) as duplicate:
        if _fingerprint(duplicate) == fingerprint:
            duplicate.shutdown(socket.SHUT_RDWR)


@contextmanager
def _duplicate(descriptor: int) -> Iterator[socket.socket]:
    """Provide a driver's socket under a descriptor that no other thread can close."""
    duplicate = os.dup(descriptor)
    try:
        # Both descriptors share the blocking mode, which a new socket object may change.
        is_blocking = os.get_blocking(duplicate)
        wrapper = socket.socket(fileno=duplicate)
        try:
            os.set_blocking(duplicate, is_blocking)
            yield wrapper
        finally:
            wrapper.detach()
    finally:
        os.close(duplicate)


def _fingerprint(of: socket.socket) -> object:
    return os.fstat(of.fileno()).st_ino, of.getsockname()


@cache
def _warn_of_hidden_socket(driver: str) -> None:
    logger.warning(
        "%s does not expose its socket, so only its own read timeout detects an unresponsive "
        "server",
        driver,
    )
