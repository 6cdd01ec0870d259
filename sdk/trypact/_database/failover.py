"""Ends local transactions that pass their deadline, or whose server is no longer the primary.

A server that hangs causes no error. So while a local transaction is slow, a probe opens a new
connection, to find out whether another server has replaced it. Only a socket that trypact is using
is ever shut down. docs/decisions/0030-detect-a-replaced-database.md has the reasons.

The probe also ends waits for a lock on a whole table of trypact. A timeout would cost each call a
round trip, and would apply to the user's statements too.
"""

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from trypact._database.errors import driver_message, is_lock_wait
from trypact._database.outage_log import OutageLog
from trypact._database.time_limits import TimeLimits, note_failure
from trypact._private_names import frame_of, private_attribute
from trypact.errors import FenceUnavailable

logger = logging.getLogger("trypact.database")

# A probe starts when a local transaction has lasted this long, and again at this interval.
SLOW_S = 2.0
# For the connections that trypact opens, unless the user has set a timeout.
CONNECT_TIMEOUT_S = 3
# With psycopg's default timeout of 130 s, this many probes can wait for a connection.
_PROBES_MAX = 65
_CHECK_INTERVAL_S = 0.5
# The functions in which SQLAlchemy, psycopg_pool and Django test a connection before they provide
# it, each with the way from its arguments to the connection.
_PINGS: dict[str, Callable[[Any], Any]] = {
    "do_ping": lambda arguments: arguments.get("dbapi_connection"),
    "_check_connection": lambda arguments: arguments.get("conn"),
    "is_usable": lambda arguments: getattr(arguments.get("self"), "connection", None),
}
PING_UNWATCHED = "the test of a silent connection has no deadline"
_OVERDUE = (
    "a local transaction has passed its deadline of {:g} s, because a connection is silent or the "
    "handler is slow; a larger call_timeout gives a handler more time"
)

_POSTGRESQL = """SELECT pg_backend_pid(), current_setting('transaction_read_only'),
    CAST(extract(epoch FROM pg_postmaster_start_time()) AS text) AS started_at"""
# MySQL and MariaDB skip each other's comments.
_SCHEMA = "/*M! information_schema */ /*!80000 performance_schema */"
_MYSQL = f"""SELECT CONNECTION_ID(), UNIX_TIMESTAMP(), LOWER(variable_name), variable_value
    FROM {_SCHEMA}.global_status
    WHERE variable_name IN ('uptime', 'wsrep_incoming_addresses', 'wsrep_local_index',
        'wsrep_ready')
    UNION ALL SELECT 0, 0, LOWER(variable_name), variable_value FROM {_SCHEMA}.global_variables
    WHERE variable_name IN ('hostname', 'port', 'server_id', 'read_only', 'wsrep_on',
        'group_replication_single_primary_mode')
    UNION ALL SELECT 0, 0, LOWER(variable_name), variable_value FROM {_SCHEMA}.session_variables
    WHERE variable_name = 'wsrep_sync_wait'"""  # noqa: S608
_POSTGRESQL_CANCEL = """SELECT pg_blocking_pids(pid), pg_cancel_backend(pid)
    FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE NOT granted AND locktype = 'relation' AND mode <> 'AccessExclusiveLock'
    AND relation = to_regclass($table${table}$table$) AND pid IN ({ids})
    AND query_start < clock_timestamp() - interval '{seconds} s'"""
_MYSQL_WAITS = """SELECT /*M! CONCAT('ID ', query_id) */ /*!80000 id */, info
    FROM information_schema.processlist
    WHERE id IN ({ids}) AND state LIKE 'Waiting for % lock' AND time >= {seconds}"""


class Identity(NamedTuple):
    """The server behind a connection."""

    session_id: int = 0
    # Differs between servers, and after a restart.
    server: str = "unknown"
    # The server's name in `writers`.
    node: str = ""
    # All servers that can commit, if this server is one of them and can list them.
    writers: Sequence[str] = ()
    # Whether a read can miss the commits of other writers.
    may_lag: bool = False

    def replaces(self, other: "Identity") -> bool:
        """Return whether another server could commit, and no longer can."""
        return bool(self.writers and other.writers) and other.node not in self.writers


def _identify_postgresql(connection: Any) -> Identity:
    ((pid, read_only, server),) = _query(connection, _POSTGRESQL)
    return Identity(pid, server, server, [server] if read_only == "off" else [])


def _identify_mysql(connection: Any) -> Identity:
    rows = _query(connection, _MYSQL)
    session_id, now = map(int, max(row[:2] for row in rows))
    facts = {name: value for _, _, name, value in rows}
    started_at = now - int(facts["uptime"])
    server = f"{facts['hostname']} {facts['port']} {facts['server_id']} {started_at}"
    if facts["read_only"] != "OFF" or facts.get("group_replication_single_primary_mode") == "OFF":
        return Identity(session_id, server)
    if facts.get("wsrep_on") != "ON":
        return Identity(session_id, server, server, [server])
    # All nodes of a Galera cluster accept writes, until the cluster evicts them.
    nodes, index = facts["wsrep_incoming_addresses"].split(","), int(facts["wsrep_local_index"])
    if facts["wsrep_ready"] != "ON":
        return Identity(session_id, server)
    waits_for_reads = int(facts["wsrep_sync_wait"]) & 1
    return Identity(session_id, server, nodes[index], nodes, may_lag=not waits_for_reads)


@dataclass(slots=True, eq=False)
class Session:
    """A connection's socket, and the server behind it."""

    descriptor: int
    # Distinguishes the socket from a later one with the same descriptor.
    fingerprint: object = None
    # None until the server has answered.
    identity: Identity | None = None
    is_obsolete: bool = False

    @property
    def id(self) -> int:
        """The server's id of the session; 0 if it is unknown."""
        return self.identity.session_id if self.identity else 0


# Opens a new DB-API connection, passes it to a function, and closes it. Blocks.
Probe = Callable[[Callable[[Any], None]], None]


@dataclass(slots=True, eq=False)
class Watch:
    """A running local transaction, including its wait for a connection."""

    probe: Probe
    # The quoted name of trypact's own table.
    table: str
    started_at: float
    deadline: float
    thread: int
    # Runs the transaction if the driver is async.
    greenlet: Any
    # None while the connection belongs to its pool.
    session: Session | None = None
    # When the transaction got its connection.
    taken_at: float = math.inf

    def pinged_connection(self) -> Any:
        """Return the connection that a pool is testing for this transaction, or None.

        No pool has a timeout or an event for its test, so the stack is the only way to find the
        connection without replacing a method of the pool.
        """
        frame = frame_of(self.thread) if self.greenlet is None else self.greenlet.gr_frame
        while frame and frame.f_code.co_name not in _PINGS:
            frame = frame.f_back
        return frame and _PINGS[frame.f_code.co_name](frame.f_locals)


class FailoverMonitor:
    """The sessions of one database, and the local transactions that use them.

    Args:
        dialect: "postgresql", "mysql" or "mariadb".
    """

    def __init__(self, dialect: str) -> None:
        self._is_postgresql = dialect == "postgresql"
        self._log = OutageLog(logger)
        self._lock = threading.RLock()
        # By the driver's connection.
        self._sessions: WeakKeyDictionary[Any, Session] = WeakKeyDictionary()
        self._running: set[Watch] = set()
        # The server of the latest local transaction.
        self._latest = Identity()
        self._watcher: threading.Thread | None = None
        self._has_warned_of_lag = False
        # The `psycopg_pool.ConnectionPool` of the connections, if they have one.
        self.pool: Any = None

    def identify(self, connection: Any) -> Session:
        """Return the session of an idle DB-API connection; the first call queries the server.

        Raises the driver's errors.
        """
        session = self._session_of(connection)
        if session.identity is None and not session.is_obsolete:
            identify = _identify_postgresql if self._is_postgresql else _identify_mysql
            try:
                session.identity = identify(connection)
            except Exception:
                # A server or a proxy that rejects the statement is usable. This fails if it is not.
                connection.rollback()
                session.identity = Identity()
            if session.identity.may_lag and not self._has_warned_of_lag:
                self._has_warned_of_lag = True
                logger.warning(
                    "this node of Galera can return outdated rows; set wsrep_sync_wait = 1 unless "
                    "all instances use the same node"
                )
        return session

    def knows(self, connection: Any) -> bool:
        """Return whether a connection of a blocking driver was used before."""
        return connection in self._sessions

    def _session_of(self, connection: Any) -> Session:
        # SQLAlchemy wraps the connections of async drivers.
        driver = getattr(connection, "driver_connection", connection)
        if (session := self._sessions.get(driver)) is None:
            if self.pool is not None:
                private_attribute(self.pool, "_check_connection", PING_UNWATCHED)
            descriptor = _descriptor_of(driver)
            session = Session(descriptor)
            with suppress(OSError, ValueError), _duplicate(descriptor) as duplicate:
                session.fingerprint = _fingerprint(duplicate)
            if descriptor < 0:
                _warn_of_hidden_socket(type(driver).__module__)
            with self._lock:
                self._sessions[driver] = session
        return session

    def take(self, watch: Watch, connection: Any) -> Session:
        """Assign an idle DB-API connection to a local transaction. Raises the driver's errors."""
        watch.session = self._session_of(connection)
        session, watch.taken_at = self.identify(connection), time.monotonic()
        if session.identity and not session.is_obsolete:
            self._latest = session.identity
        return session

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
        # A pool may also have connections that trypact has never used.
        if hasattr(self.pool, "drain"):
            self.pool.drain()

    @contextmanager
    def watching(
        self, probe: Probe, table: str, limits: TimeLimits, greenlet: Any = None
    ) -> Iterator[Watch]:
        """Watch a local transaction. Raises FenceUnavailable if it fails after its deadline."""
        now, seconds = time.monotonic(), limits.deadline_ms / 1_000
        watch = Watch(probe, table, now, now + seconds, threading.get_ident(), greenlet)
        with self._lock:
            # A thread does not survive a fork, and the inherited transactions are the parent's.
            if self._watcher is None or not self._watcher.is_alive():
                self._running.clear()
                self._watcher = _start_thread(self._watch)
            self._running.add(watch)
        try:
            yield watch
        except Exception as error:
            if time.monotonic() >= watch.deadline:
                raise FenceUnavailable(_OVERDUE.format(seconds)) from error
            if not is_lock_wait(error):
                note_failure(limits, (time.monotonic() - watch.taken_at) * 1_000)
            raise
        finally:
            with self._lock:
                self._running.discard(watch)

    def _watch(self) -> None:
        """Enforce deadlines and start probes until no local transaction runs."""
        probes: list[tuple[float, threading.Thread]] = []
        probed_at = 0.0
        # `Event.wait` sleeps, since the event is never set.
        while not threading.Event().wait(_CHECK_INTERVAL_S):
            with self._lock:
                if not self._running:
                    self._watcher = None
                    return
                oldest = min(self._running, key=lambda each: each.started_at)
            now = time.monotonic()
            self._abandon(self._sessions_in_use(lambda each: each.deadline <= time.monotonic()))
            probes = [(at, thread) for at, thread in probes if thread.is_alive()]
            if now - max(oldest.started_at, probed_at) < SLOW_S:
                continue
            if probes and probes[-1][0] == probed_at:
                self._log.warn(
                    "the database is slow or does not answer", "a new connection waits too"
                )
            if len(probes) < _PROBES_MAX:
                probed_at = now
                probes.append((now, _start_thread(self._probe, oldest.probe, now)))

    def _session_in_use(self, watch: Watch) -> Session | None:
        if watch.session is None and (connection := watch.pinged_connection()):
            # The pool may have closed it meanwhile.
            with suppress(Exception):
                return self._session_of(connection)
        return watch.session

    def _sessions_in_use(self, condition: Callable[[Watch], bool]) -> dict[Watch, Session]:
        with self._lock:
            watches = filter(condition, self._running)
            return {each: session for each in watches if (session := self._session_in_use(each))}

    def _abandon(self, sessions: dict[Watch, Session]) -> bool:
        """Shut down the sessions that their transactions still use; return whether there is one."""
        if not any(each.fingerprint for each in sessions.values()):
            return False
        # The idle connections would each cost the same wait.
        self.replace_connections()
        with self._lock:
            for _, session in (
                self._sessions_in_use(sessions.__contains__).items() & sessions.items()
            ):
                _shut_down(session)
        return True

    def _probe(self, probe: Probe, started_at: float) -> None:
        # Read first, because a later session may reach a newer primary than the probe does.
        in_use, latest = self._sessions_in_use(lambda each: True), self._latest

        def examine(connection: Any) -> None:
            current = self.identify(connection).identity or Identity()
            self._leave_former_primary(in_use, current, latest)
            self._end_silent_tests(in_use, started_at - SLOW_S)
            self._end_table_waits(connection, current)

        try:
            probe(examine)
        except Exception as error:
            subject = "a local transaction is slow, and a new connection fails"
            self._log.warn(subject, driver_message(error))

    def _leave_former_primary(
        self, in_use: dict[Watch, Session], current: Identity, latest: Identity
    ) -> None:
        former = {
            w: each for w, each in in_use.items() if current.replaces(each.identity or latest)
        }
        if self._abandon(former):
            self._log.warn(
                "the database does not answer",
                "new connections reach another primary, so those to the former one are closed",
            )
        elif current.replaces(latest):
            # The pool of psycopg would test one after the other, with growing pauses.
            self.replace_connections()
        self._latest = current

    def _end_silent_tests(self, in_use: dict[Watch, Session], since: float) -> None:
        """End the pings and identifications that a later probe has overtaken."""
        tested = self._sessions_in_use(
            lambda each: each.started_at <= since and not (each.session and each.session.identity)
        )
        if self._abandon(dict(tested.items() & in_use.items())):
            self._log.warn(
                "the database does not answer",
                "a connection is silent while new ones work, so the pool's are replaced; check "
                "the idle timeouts of firewalls, NAT and proxies",
            )

    def _end_table_waits(self, connection: Any, current: Identity) -> None:
        ids: dict[str, list[str]] = {}
        for watch, each in self._sessions_in_use(lambda each: bool(each.table)).items():
            if each.id and each.identity and each.identity.server == current.server:
                ids.setdefault(watch.table, []).append(str(each.id))
        for table, waiting in ids.items():
            if holder := self._cancel_waits(connection, table, ",".join(waiting)):
                self._log.warn("statements are cancelled", f"{table} is locked by {holder}")

    def _cancel_waits(self, connection: Any, table: str, ids: str) -> str:
        """Cancel the statements that wait for a lock on a whole table; return the lock's holder."""
        if self._is_postgresql:
            statement = _POSTGRESQL_CANCEL.format(table=table, ids=ids, seconds=SLOW_S)
            cancelled = _query(connection, statement)
            return f"the PostgreSQL processes {cancelled[0][0]}" if cancelled else ""
        waits = _query(connection, _MYSQL_WAITS.format(ids=ids, seconds=SLOW_S))
        queries = [query for query, text in waits if table in (text or "")]
        for query in queries:
            # It may have ended meanwhile.
            with suppress(Exception):
                _query(connection, f"KILL QUERY {query}")
        return "another session; see SHOW PROCESSLIST" if queries else ""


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


def _shut_down(session: Session) -> None:
    """Wake the thread or task that waits for a session's socket."""
    session.is_obsolete = True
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
    logger.warning("%s hides its socket, so only its own read timeout ends a silent wait", driver)


def _descriptor_of(driver: Any) -> int:
    """Return the descriptor of a connection's socket, or -1 if its driver hides it."""
    if transport := getattr(driver, "_transport", None):  # asyncpg, asyncmy
        owner = transport.get_extra_info("socket")
    else:
        owner = getattr(driver, "_sock", driver)  # PyMySQL, psycopg
    return int(owner.fileno()) if hasattr(owner, "fileno") else -1
