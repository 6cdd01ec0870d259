"""Connects to the primary of a journal's URL, and gives every statement a deadline in the client.

A fixed deadline cannot distinguish a hung server from a statement that waits for a lock or takes
long. So while a statement has no reply, a further connection checks whether the server is executing
it. The statement is abandoned when the server shows no activity for `_SILENCE_S_MAX`, or as soon as
another server has become the primary. See docs/decisions/0028.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, NamedTuple, TypeVar
from weakref import WeakSet

import psycopg
import structlog
from psycopg import AsyncConnection
from psycopg.abc import PQGen
from psycopg.conninfo import conninfo_attempts_async, conninfo_to_dict, make_conninfo
from psycopg.waiting import wait_async
from trypact.protocol.urls import hide_secrets, url_problem

from trypact_coordinator.core.errors import JournalUnavailable
from trypact_coordinator.journal.schema import load_queries
from trypact_coordinator.journal.url import invalid_url
from trypact_coordinator.text import one_line

SQL = {name: query.encode() for name, query in load_queries("postgres").items()}

_CONNECT_TIMEOUT_S = 5
# The pause before an address is tried again.
_RETRY_S = 0.5
# Waiting is counted in ticks of the event loop, so a pause of this process abandons no statement.
_TICK_S = 0.25
_CHECK_AFTER_S = 1.0
_SILENCE_S_MAX = _CHECK_AFTER_S + _CONNECT_TIMEOUT_S
# Above `statement_timeout`, which does not apply while a commit waits for a disk or a standby.
_STATEMENT_S_MAX = 70.0
_CANCEL_TIMEOUT_S = 1.0
_CONNECT: dict[str, Any] = {
    "connect_timeout": _CONNECT_TIMEOUT_S,
    # An idle connection to a dead server is detected within seconds; the default is hours.
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
# The defaults of the role and the database must not change the meaning of data, nor end the session
# that holds the journal's lock. PostgreSQL 13 has no `idle_session_timeout`.
# Plans must not depend on statistics: see queries/postgres.sql. JIT compilation costs more than
# these queries take.
# The server ends an abandoned statement, if its version and its operating system support that.
_SETTINGS = b"""
SET datestyle = 'ISO'; SET timezone = 'UTC'; SET client_encoding = 'UTF8'; SET array_nulls = on;
SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'idle_session_timeout';
SET enable_seqscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off;
SET enable_sort = off; SET plan_cache_mode = force_generic_plan;
SET jit = off; SET max_parallel_workers_per_gather = 0;
SET statement_timeout = '60s'; SET idle_in_transaction_session_timeout = '60s';
SET default_transaction_isolation = 'read committed'; SET bytea_output = 'hex';
DO $$ BEGIN SET client_connection_check_interval = '1s'; EXCEPTION WHEN others THEN END $$;
"""
# SQLSTATE classes of invalid records: data exception, constraint violation, program limit.
_INVALID_RECORD_STATES = ("22", "23", "54")

# libpq distinguishes these errors only by their text.
_NO_DATABASE = re.compile(r'database "(.+)" does not exist')
_REFUSED = re.compile(r'server at "([^"]+)"(?: \([^)]*\))?, port (\d+) failed: Connection refused')

log = structlog.get_logger(__name__)

Row = tuple[Any, ...]
_ResultT = TypeVar("_ResultT")


class InvalidRecord(Exception):
    """The database rejected a statement's data. A retry would fail too."""


class Server(NamedTuple):
    """One run of a PostgreSQL server, and the database of a connection."""

    # The same for a primary and its standbys.
    system: int
    # A promoted standby begins a higher timeline; "" for a standby.
    timeline: str
    started_at: str
    database: int

    def is_replaced_by(self, other: "Server") -> bool:
        """Return whether the other server was promoted after this one."""
        return self.system == other.system and self.timeline < other.timeline


_UNKNOWN = Server(0, "", "", 0)


class Connection(AsyncConnection[Row]):
    """A connection that closes itself when a statement is abandoned or cancelled."""

    database: "Database"
    # The parameters with which it was opened, for a single host.
    address: str
    # Both are known when the first statement has returned.
    server = _UNKNOWN
    pid = 0
    # For how long the current statement has waited since the server was last seen active.
    silent_s = 0.0
    # Why the connection must not be used any more.
    lost = ""

    @property
    def is_usable(self) -> bool:
        """Whether a statement may be sent."""
        return not self.closed and not self.lost

    @asynccontextmanager
    async def closed_on_error(self) -> AsyncIterator[None]:
        """Close the connection if the block raises an exception or is cancelled."""
        try:
            yield
        except BaseException:
            await self.close()
            raise

    async def wait(self, gen: PQGen[_ResultT], *_: Any, **__: Any) -> _ResultT:
        """Run an operation of psycopg, which calls this for all I/O. Raises psycopg.Error."""
        try:
            return await wait_async(self._with_deadline(gen), self.pgconn.socket, _TICK_S)
        except asyncio.CancelledError:
            # psycopg would wait for the end of the statement, which a hung server never reports.
            try:
                with suppress(psycopg.Error):
                    await self.cancel_safe(timeout=_CANCEL_TIMEOUT_S)
            finally:
                await self.close()
            raise

    def _with_deadline(self, operation: PQGen[_ResultT]) -> PQGen[_ResultT]:
        waited_s = self.silent_s = 0.0
        try:
            state = next(operation)
            while True:
                if ready := (yield state):
                    self.silent_s = 0.0
                else:
                    waited_s += _TICK_S
                    self._on_tick(waited_s)
                state = operation.send(ready)
        except StopIteration as end:
            result: _ResultT = end.value
            return result

    def _on_tick(self, waited_s: float) -> None:
        """Raise OperationalError if the current statement must be abandoned."""
        self.silent_s += _TICK_S
        if self.silent_s >= _SILENCE_S_MAX:
            self.database.on_silence(self)
        elif waited_s >= _STATEMENT_S_MAX:
            self.lost = (
                f"a statement has not ended in {_STATEMENT_S_MAX:g} s; check the server's disk and "
                "its synchronous standbys"
            )
        if self.lost:
            self.pgconn.finish()
            raise psycopg.OperationalError(self.lost)
        if self.silent_s >= _CHECK_AFTER_S:
            self.database.check_activity()


class Database:
    """Opens the connections to one journal, all to the same server.

    All addresses of the URL are tried concurrently, so that a hung host does not delay the others.

    Args:
        url: may have several hosts.
        writable: reject standbys, whose data can be stale.

    Attributes:
        journal_id: set it once it is known. Later connections then accept another server with this
            journal, and close the connections to the previous server.
    """

    def __init__(self, url: str, *, writable: bool = True) -> None:
        if problem := url_problem(url):
            raise invalid_url(url, problem)
        self.url = url
        self.journal_id = ""
        self._writable = writable
        self._server = _UNKNOWN
        self._connections: WeakSet[Connection] = WeakSet()
        self._checking: asyncio.Task[None] | None = None
        # The causes that were logged since the last successful connection.
        self._logged: set[str] = set()

    async def connect(self, application_name: str, settings: bytes = b"") -> Connection:
        """Connect in autocommit mode, and run further SET statements. Raises JournalUnavailable."""
        is_first = self._server is _UNKNOWN
        try:
            connection = await (self._connect_first if is_first else self._find)(application_name)
        except JournalUnavailable as error:
            if not is_first:
                self._log_once(str(error))
            raise JournalUnavailable(
                f"the journal {hide_secrets(self.url)} cannot be reached: {error}"
            ) from error
        self._logged.clear()
        connection.prepare_threshold = 1
        async with connection.closed_on_error():
            await run(connection, _SETTINGS + settings)
        return connection

    async def close(self) -> None:
        """Stop checking. The connections stay open, and further ones can be opened."""
        if self._checking is not None:
            self._checking.cancel()
            await asyncio.gather(self._checking, return_exceptions=True)

    def check_activity(self) -> None:
        """Find out in the background which statements are executed, and by which server."""
        if self._checking is None or self._checking.done():
            self._checking = asyncio.create_task(self._check_activity(), name="journal-check")

    def on_silence(self, connection: Connection) -> None:
        """Give up a connection, and the idle ones, each of which would cost the same wait."""
        connection.lost = f"{_name_of(connection.address)} does not respond"
        if connection.server is not _UNKNOWN:
            self._log_once(connection.lost)
            for other in self._connections:
                if other.address == connection.address and not other.lock.locked():
                    other.lost = connection.lost

    def _log_once(self, why: str) -> None:
        if why not in self._logged:
            self._logged.add(why)
            log.warning("journal connection failed", why=why)

    async def _check_activity(self) -> None:
        with suppress(JournalUnavailable):
            async with aclosing(self._try_all("trypact check")) as connections:
                async for connection in connections:
                    await connection.close()
        await asyncio.sleep(_RETRY_S)

    # ------------------------------------------------------------ selecting the server

    async def _connect_first(self, application_name: str) -> Connection:
        """Connect to the first server of the URL that no other one has replaced as the primary."""
        addresses = await self._addresses()
        attempts = [asyncio.create_task(self._open(each, application_name)) for each in addresses]
        try:
            await asyncio.wait(attempts)
            servers = {each: each.result().server for each in attempts if not each.exception()}
            for attempt, server in servers.items():
                if not any(map(server.is_replaced_by, servers.values())):
                    self._server = server
                    attempts.remove(attempt)
                    return attempt.result()
            raise _joined([attempt.exception() for attempt in attempts])
        finally:
            await _discard(attempts)

    async def _find(self, application_name: str) -> Connection:
        async with aclosing(self._try_all(application_name)) as connections:
            return await anext(connections)

    async def _try_all(self, application_name: str) -> AsyncGenerator[Connection]:
        """Yield connections until each address was tried; then raise their errors.

        While one address does not respond, the others are resolved and tried again, so that a
        promotion is noticed at once.
        """
        loop = asyncio.get_running_loop()
        attempts: dict[asyncio.Task[Connection], str] = {}
        errors: dict[str, BaseException | None] = {}
        try:
            while True:
                addresses, repeat_at = await self._addresses(), loop.time() + _RETRY_S
                for address in set(addresses).difference(attempts.values()):
                    attempts[asyncio.create_task(self._open(address, application_name))] = address
                while (timeout := repeat_at - loop.time()) > 0:
                    done, _ = await asyncio.wait(
                        attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
                    )
                    for attempt in done:
                        errors[attempts.pop(attempt)] = error = attempt.exception()
                        if error is None:
                            yield attempt.result()
                    if errors.keys() >= set(addresses):
                        raise _joined([errors[address] for address in addresses])
        finally:
            await _discard(list(attempts))

    async def _addresses(self) -> list[str]:
        """Return the connection parameters for each address of each host."""
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                attempts = await conninfo_attempts_async(conninfo_to_dict(self.url, **_CONNECT))
        except TimeoutError:
            raise JournalUnavailable("the name server does not respond") from None
        except psycopg.Error as error:
            raise JournalUnavailable(_message_of(error)) from error
        return [make_conninfo("", **attempt) for attempt in attempts]

    async def _move_to(self, connection: Connection) -> None:
        """Follow the journal to another server. Raises JournalUnavailable."""
        name, server = _name_of(connection.address), connection.server
        try:
            found = await run(connection, SQL["read_journal_id"])
        except JournalUnavailable as error:
            if not isinstance(error.__cause__, psycopg.errors.UndefinedTable):
                raise
            found = ()
        if list(found) != [(self.journal_id,)]:
            raise JournalUnavailable(
                f"{name} has {'another' if found else 'no'} journal now. Correct the address, or "
                "restart the coordinator to use that database"
            )
        if server.is_replaced_by(self._server):
            raise JournalUnavailable(
                f"{name} was the primary before the last failover. Stop that server, or restart "
                "the coordinator if the database was restored"
            )
        self._server = server
        for other in self._connections:
            if other.server not in (_UNKNOWN, server) and other.is_usable:
                other.lost = f"the primary was restarted or replaced, and is at {name}"
                self._log_once(other.lost)

    async def _open(self, address: str, application_name: str) -> Connection:
        """Connect to one address, and note which statements its server is executing."""
        try:
            connection = await Connection.connect(
                address, autocommit=True, application_name=application_name
            )
        except psycopg.errors.ConnectionTimeout as error:
            raise JournalUnavailable(f"{_name_of(address)} does not respond") from error
        except (psycopg.Error, OSError) as error:
            # A server that has no free connection still executes statements.
            for other in self._connections:
                if other.address == address and other.server is not _UNKNOWN:
                    other.silent_s = 0.0
            raise JournalUnavailable(_connection_error(error)) from error
        connection.database, connection.address = self, address
        self._connections.add(connection)
        try:
            ((*server, pid, is_read_only, active),) = await run(connection, SQL["describe_server"])
            connection.server, connection.pid = Server(*server), pid
            for other in self._connections:
                if other.server == connection.server and other.pid in active:
                    other.silent_s = 0.0
            if self._writable and is_read_only:
                raise JournalUnavailable(f"{_name_of(address)} is read-only, not the primary")
            if self._server not in (_UNKNOWN, connection.server):
                await self._move_to(connection)
        except BaseException as error:
            await connection.close()
            if connection.lost and isinstance(error, JournalUnavailable):
                # A proxy accepts connections to a hung server. The cause is logged only once.
                raise JournalUnavailable(connection.lost) from error
            raise
        return connection


@asynccontextmanager
async def connected(
    url: str, application_name: str, *, writable: bool = True
) -> AsyncIterator[Connection]:
    """Open a single connection for the block. Raises JournalUnavailable."""
    database = Database(url, writable=writable)
    try:
        async with await database.connect(application_name) as connection:
            yield connection
    finally:
        await database.close()


async def _discard(attempts: Sequence[asyncio.Task[Connection]]) -> None:
    for attempt in attempts:
        attempt.cancel()
    for result in await asyncio.gather(*attempts, return_exceptions=True):
        if isinstance(result, Connection):
            await result.close()


def _joined(errors: Sequence[BaseException | None]) -> JournalUnavailable:
    return JournalUnavailable("; ".join(dict.fromkeys(str(each) for each in errors if each)))


def _name_of(address: str) -> str:
    parameters = conninfo_to_dict(address)
    return f"{parameters.get('host', 'localhost')}:{parameters.get('port') or 5432}"


def _connection_error(error: Exception) -> str:
    """Return why a connection failed, with the remedy for common causes."""
    message = str(error)
    if missing := _NO_DATABASE.search(message):
        name = missing[1]
        return f'database "{name}" does not exist. Create it: an empty one is enough.'
    if refused := _REFUSED.search(message):
        return f"nothing listens on {refused[1]}:{refused[2]}. Is PostgreSQL running there?"
    return _message_of(error)


# ---------------------------------------------------------------- statements


async def run(
    connection: Connection, query: bytes, parameters: Mapping[str, Any] | None = None
) -> Sequence[Row]:
    """Run one statement; return its rows.

    Raises InvalidRecord if its data was rejected, and JournalUnavailable for all other errors. If
    the connection was lost, it is closed, and the statement may or may not have been executed.
    """
    try:
        cursor = await connection.execute(query, parameters)
        return await cursor.fetchall() if cursor.description else ()
    except psycopg.Error as error:
        raise journal_error(error) from error


async def run_many(connection: Connection, query: bytes, rows: Sequence[Mapping[str, Any]]) -> None:
    """Run one statement for each mapping of parameters. Raises the errors of `run`."""
    try:
        async with connection.cursor() as cursor:
            await cursor.executemany(query, rows)
    except psycopg.Error as error:
        raise journal_error(error) from error


@asynccontextmanager
async def transaction(connection: Connection) -> AsyncIterator[None]:
    """Run the statements of the block in one commit. Raises the errors of `run`."""
    try:
        async with connection.transaction():
            yield
    except psycopg.Error as error:
        await connection.close()
        raise journal_error(error) from error


def journal_error(error: psycopg.Error) -> InvalidRecord | JournalUnavailable:
    """Convert an error of a statement."""
    state = error.sqlstate or ""
    if state.startswith(_INVALID_RECORD_STATES) or (
        not state and isinstance(error, psycopg.DataError)
    ):
        return InvalidRecord(_message_of(error))
    return JournalUnavailable(f"PostgreSQL: {_message_of(error)}")


def _message_of(error: Exception) -> str:
    return one_line(str(error)) or type(error).__name__
