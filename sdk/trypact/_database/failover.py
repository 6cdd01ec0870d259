"""Replaces pooled connections to a PostgreSQL or MariaDB server that is no longer the primary.

A former primary that is read-only rejects a write, after which all connections are replaced. A
server that hangs causes no error, and a timeout could not tell it from a slow statement of the
user. So while a local transaction is slow, a probe opens a new connection. Only if the probe
reaches another server that accepts writes, the sockets to the former server are shut down, which
every driver reports as a lost connection. docs/decisions/0030-detect-a-replaced-database.md has the
alternatives.

The probe also ends waits for a lock on the whole fence table of PostgreSQL. A statement requests
that lock before it can set its own `lock_timeout`, and a separate SET would cost each call a round
trip.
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
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from trypact._database.errors import driver_message
from trypact._database.outage_log import OutageLog

logger = logging.getLogger("trypact.database")

ResultT = TypeVar("ResultT")

# A probe starts when a local transaction has lasted this long, and again at this interval.
SLOW_S = 2.0
# For the connections that trypact opens, unless the user has set a timeout.
CONNECT_TIMEOUT_S = 3
# With psycopg's default timeout of 130 s, this many probes can wait for a connection.
_PROBES_MAX = 65
_CHECK_INTERVAL_S = 0.5
_FIRST_ANSWER_MAX_S = 30.0

# Each statement returns a text that identifies the running server, whether it is the only server
# that accepts writes, and the id of the session. Any node of a Galera cluster accepts writes, so
# reaching another node proves nothing. MySQL skips the comments of MariaDB, and is never a primary.
_POSTGRESQL = """SELECT CAST(extract(epoch FROM pg_postmaster_start_time()) AS text) AS server,
    current_setting('transaction_read_only') = 'off' AS is_primary, pg_backend_pid()"""
_MYSQL = """SELECT CONCAT_WS(' ', @@hostname, @@port, @@server_id /*M! ,
        (SELECT UNIX_TIMESTAMP() - variable_value FROM information_schema.global_status
        WHERE variable_name = 'UPTIME') */),
    FALSE /*M! OR NOT EXISTS (SELECT 1 FROM information_schema.global_variables
        WHERE variable_name IN ('READ_ONLY', 'WSREP_ON') AND variable_value <> 'OFF') */,
    CONNECTION_ID()"""
_CANCEL_WAITS = """SELECT pg_blocking_pids(pid), pg_cancel_backend(pid)
    FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE NOT granted AND locktype = 'relation' AND mode <> 'AccessExclusiveLock'
    AND relation = to_regclass($table${table}$table$) AND pid = ANY('{{{pids}}}')
    AND query_start < clock_timestamp() - interval '{seconds} s'"""


@dataclass(slots=True)
class Session:
    """The server behind a connection, and the connection's socket."""

    opened_at: float
    descriptor: int
    # Distinguishes the socket from a later one with the same descriptor.
    fingerprint: object
    # Empty until the server has answered.
    server: str = ""
    is_primary: bool = False
    id: int = 0
    is_obsolete: bool = False
    # When the running ping or identification began; infinite while there is none.
    asked_at: float = math.inf
    # Whether trypact, and not the user, has taken the connection.
    is_taken: bool = False

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Note that the block waits for the answer to a quick statement."""
        self.asked_at = time.monotonic()
        try:
            yield
        finally:
            self.asked_at = math.inf

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Note that the block runs a local transaction of trypact."""
        self.is_taken = True
        try:
            yield
        finally:
            self.is_taken = False


# Opens a new DB-API connection, passes it to a function, and closes it. Blocks.
Probe = Callable[[Callable[[Any], None]], None]


class FailoverMonitor:
    """The sessions of one database, and the local transactions that use them.

    Args:
        dialect: "postgresql", "mysql" or "mariadb".
    """

    def __init__(self, dialect: str) -> None:
        self._statement = _POSTGRESQL if dialect == "postgresql" else _MYSQL
        self._log = OutageLog(logger)
        self._lock = threading.Lock()
        # By the driver's connection.
        self._sessions: WeakKeyDictionary[Any, Session] = WeakKeyDictionary()
        # The start and the probe of each running local transaction, the oldest first.
        self._running: dict[object, tuple[float, Probe]] = {}
        self._watcher: threading.Thread | None = None
        self._fence_tables: set[str] = set()
        self.pool: Any = None

    def limit_waits_for(self, table: str) -> None:
        """End the waits for a lock on a whole table of PostgreSQL, given by its quoted name."""
        with self._lock:
            self._fence_tables.add(table)

    def identify(self, connection: Any) -> Session:
        """Return the session of an idle DB-API connection; the first call queries the server.

        Raises the driver's errors.
        """
        session = self._session_of(connection)
        if not session.server and not session.is_obsolete:
            try:
                with session.asking():
                    ((server, is_primary, session.id),) = _query(connection, self._statement)
            except Exception:
                # A server or a proxy that rejects the statement is usable. This fails if it is not.
                connection.rollback()
                server, is_primary = "unknown", False
            session.server, session.is_primary = str(server), bool(is_primary)
        return session

    def knows(self, connection: Any) -> bool:
        """Return whether a connection of a blocking driver was used before."""
        return connection in self._sessions

    def _session_of(self, connection: Any) -> Session:
        # SQLAlchemy wraps the connections of async drivers.
        driver = getattr(connection, "driver_connection", connection)
        if (session := self._sessions.get(driver)) is None:
            descriptor = _descriptor_of(driver)
            session = Session(time.monotonic(), descriptor, None)
            with suppress(OSError, ValueError), _duplicate(descriptor) as duplicate:
                session.fingerprint = _fingerprint(duplicate)
            with self._lock:
                self._sessions[driver] = session
        return session

    def watched_ping(self, ping: Callable[[Any], ResultT]) -> Callable[[Any], ResultT]:
        """Return a pool's test of a connection, which a probe can end even before `identify`."""

        def watched(connection: Any) -> ResultT:
            try:
                with self._session_of(connection).asking():
                    return ping(connection)
            except Exception:
                # The pool of psycopg would test one after the other, with growing pauses.
                self.replace_connections()
                raise

        return watched

    def watch_pool(self, pool: Any) -> None:
        """Note the `psycopg_pool.ConnectionPool` of the connections; None if they have none."""
        if self.pool is not None:
            return
        self.pool = pool
        if getattr(pool, "_check", None):
            pool._check = self.watched_ping(pool._check)  # noqa: SLF001

    def replace_connections(self) -> None:
        """Make all sessions obsolete, so that their connections are closed before the next use."""
        with self._lock:
            for session in self._sessions.values():
                session.is_obsolete = True
        # A pool may also have connections that trypact has never used.
        if hasattr(self.pool, "drain"):
            self.pool.drain()

    @contextmanager
    def watching(self, probe: Probe) -> Iterator[None]:
        """Probe the database while the block is slow, including its wait for a connection."""
        key = object()
        with self._lock:
            self._running[key] = time.monotonic(), probe
            # A thread does not survive a fork.
            if self._watcher is None or not self._watcher.is_alive():
                self._watcher = _start_thread(self._watch)
        try:
            yield
        finally:
            with self._lock:
                del self._running[key]

    def _watch(self) -> None:
        """Start probes until no local transaction runs."""
        probes: list[tuple[float, threading.Thread]] = []
        probed_at = 0.0
        # `Event.wait` sleeps, since the event is never set.
        while not threading.Event().wait(_CHECK_INTERVAL_S):
            with self._lock:
                if not self._running:
                    self._watcher = None
                    return
                started_at, probe = next(iter(self._running.values()))
            now = time.monotonic()
            probes = [(at, thread) for at, thread in probes if thread.is_alive()]
            if now - max(started_at, probed_at) < SLOW_S:
                continue
            if probes and probes[-1][0] == probed_at:
                self._log.warn(
                    "the database is slow or does not answer", "a new connection waits too"
                )
            if len(probes) < _PROBES_MAX:
                probed_at = now
                probes.append((now, _start_thread(self._probe, probe, now)))

    def _probe(self, probe: Probe, started_at: float) -> None:
        try:
            probe(partial(self._examine, started_at))
        except Exception as error:
            subject = "a local transaction is slow, and a new connection fails"
            self._log.warn(subject, driver_message(error))

    def _examine(self, started_at: float, connection: Any) -> None:
        """Free the local transactions that wait for a former primary, or for a table lock."""
        current = self.identify(connection)
        if not current.is_primary:
            return
        with self._lock:
            sessions, tables = list(self._sessions.values()), list(self._fence_tables)
        # A younger session may have reached a newer primary than the probe did.
        older = [each for each in sessions if each.opened_at <= started_at - SLOW_S]
        former = [each for each in older if each.is_primary and each.server != current.server]
        # Without a sign of a failover, a session that awaits its first answer may only be slow.
        limit = started_at if former else started_at - _FIRST_ANSWER_MAX_S
        former += [each for each in older if not each.server and each.asked_at <= limit]
        if sum(map(_shut_down, former)):
            self._log.warn(
                "the database does not answer",
                "new connections reach another primary, so those to the former one are closed",
            )
        taken = [each for each in sessions if each.is_taken and each.server == current.server]
        pids = ",".join(str(each.id) for each in taken)
        for table in tables:
            statement = _CANCEL_WAITS.format(table=table, pids=pids, seconds=SLOW_S)
            if cancelled := _query(connection, statement):
                cause = f"{table} is locked by the PostgreSQL processes {cancelled[0][0]}"
                self._log.warn("statements of the fence are cancelled", cause)


def _query(connection: Any, statement: str) -> list[Any]:
    cursor = connection.cursor()
    cursor.execute(statement)
    rows = cursor.fetchall()
    cursor.close()
    connection.rollback()
    # The user's connection may return dictionaries.
    return [tuple(row.values()) if isinstance(row, dict) else row for row in rows]


def _start_thread(target: Callable[..., None], *arguments: Any) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, name="trypact-failover", daemon=True)
    thread.start()
    return thread


def _shut_down(session: Session) -> bool:
    """Wake the thread or task that waits for a session's socket; return whether it was open."""
    session.is_obsolete = True
    fingerprint, session.fingerprint = session.fingerprint, None
    if fingerprint is None:
        return False
    with suppress(OSError, ValueError), _duplicate(session.descriptor) as duplicate:
        if _fingerprint(duplicate) == fingerprint:
            duplicate.shutdown(socket.SHUT_RDWR)
            return True
    return False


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


def _descriptor_of(driver: Any) -> int:
    """Return the descriptor of a connection's socket, or -1 if its driver hides it."""
    if transport := getattr(driver, "_transport", None):  # asyncpg, asyncmy
        owner = transport.get_extra_info("socket")
    else:
        owner = getattr(driver, "_sock", driver)  # PyMySQL, psycopg
    return int(owner.fileno()) if hasattr(owner, "fileno") else -1
