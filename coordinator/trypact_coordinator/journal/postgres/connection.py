"""Connections to PostgreSQL: the writer, which has the coordinator's lease, and a pool of readers.

The lease is a row, which each write locks. When the connection is lost, a repeated write therefore
waits for the result of the first one. An advisory lock of the session, which coordinators share,
excludes commands such as `trypact journal migrate`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from importlib.metadata import version
from itertools import cycle
from typing import Any, NoReturn, TypeVar

import psycopg
import structlog
from msgspec.structs import asdict
from trypact.protocol.urls import hide_secrets

from trypact_coordinator.core.errors import JournalLocked, JournalUnavailable, OwnershipLost
from trypact_coordinator.journal.location import Location, require_location
from trypact_coordinator.journal.postgres.database import (
    SQL,
    Connection,
    Database,
    InvalidRecord,
    Row,
    journal_error,
    run,
    transaction,
)
from trypact_coordinator.journal.postgres.prepared_statement import PreparedStatement, Value
from trypact_coordinator.journal.schema import (
    Migration,
    SchemaSteps,
    create_or_require_schema,
)
from trypact_coordinator.ports import Member, Term

# Identifies the journal's lock among the advisory locks of a database ("trya").
_LOCK_KEY = 0x74727961
# Of the lock under which coordinators start one after the other.
_START_KEY = _LOCK_KEY + 1
_LOCK_WAIT_MS = 300
_CONFIRMATION_POLL_SECONDS = 0.1
_CONFIRMATION_POLLS_MAX = 30
_LOSS_REPORTED = "another coordinator has detected that the journal has lost history"
# For a new connection that only ends the lease. Other coordinators end it after about this time.
_LEAVE_CONNECT_TIMEOUT_S = 3
# The number of shards for the new transactions of each coordinator.
_NEW_SHARDS = 16
_BACKEND_PID = b"SELECT pg_backend_pid()"
# Other clients of the pooler may take the session between two statements.
_POOLER_CHECKS = 5
# A lost session in the middle of a commit keeps the lease locked: it can neither be used nor ended.
# Any lost session keeps the journal's lock until the server detects that the client is gone.
# A takeover must survive a crash of the server, even if the role's default is `off`.
_WRITER_SETTINGS = b"""
SET synchronous_commit = 'on';
SET idle_in_transaction_session_timeout = '2s'; SET tcp_user_timeout = '10s';
SET tcp_keepalives_idle = 5; SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 3;
"""
_READER_SETTINGS = b"SET default_transaction_read_only = on"

log = structlog.get_logger(__name__)

ResultT = TypeVar("ResultT")


# ---------------------------------------------------------------- the writer


class WriterConnection:
    """The connection that writes under a lease. It reconnects when it is lost.

    Args:
        database: opens the connection.
        moved: accept a database that was copied from another location.
        exclusive: fail while a coordinator uses the journal.
    """

    def __init__(self, database: Database, *, moved: bool, exclusive: bool) -> None:
        self._database = database
        self._url = database.url
        self._moved = moved
        self._exclusive = exclusive
        # The last session that may have written; None while the journal is closed.
        self._connection: Connection | None = None
        # The statements prepared on the current connection.
        self._prepared: set[PreparedStatement] = set()
        # The number of connections so far.
        self.sessions = 0
        self._owner = ""
        self._id = ""
        self._incarnation = ""
        self.epoch = 0
        # The numbers of the last heartbeat of this coordinator, and of any one.
        self.batch = 0
        self.latest_batch = 0
        # The database's timeline. A promoted standby begins a new one.
        self._timeline = ""
        # The shards for new transactions, and the one of the next batch.
        self.new_shards: list[int] = []
        self.next_shard = cycle(self.new_shards)

    async def open(
        self, owner: str, address: str, term_id: str, check_records: Callable[[], Awaitable[None]]
    ) -> Term:
        """Take the lock, create or check the schema and begin a lease.

        `check_records` calls `report_loss` if the journal lacks records of the previous term.
        """
        self._owner, self._id = owner, term_id
        try:
            self._connection = connection = await self._connect()
            await require_own_session(connection)
            if not await acquire_lock(connection, exclusive=self._exclusive):
                raise await lock_error(connection, self._url)
            await run(connection, SQL["acquire_lock"], {"key": _START_KEY})
            await require_schema(connection, self._url)
            location = hide_secrets(self._url)
            await run_steps(connection, create_or_require_schema("postgres", location))
            current = await location_of(connection)
            stored = await run(connection, SQL["read_location"])
            require_location(Location(*stored[0]) if stored else None, current, moved=self._moved)
            await run(connection, SQL["save_location"], asdict(current))
            ((self._database.journal_id,),) = await run(connection, SQL["read_journal_id"])
            # The new term has nothing in memory, so it can begin after a loss, and shows the loss.
            with suppress(OwnershipLost):
                await self._check_history()
                await check_records()
            self._timeline = connection.server.timeline
            # Before the lease begins, because no heartbeats are sent meanwhile.
            with suppress(OwnershipLost):
                await self._wait_for_confirmations(connection)
            async with transaction(connection):
                term = await self._join(connection, owner, address)
            await run(connection, SQL["release_lock"], {"key": _START_KEY})
        except BaseException:
            await self.close()
            raise
        return term

    async def _join(self, connection: Connection, owner: str, address: str) -> Term:
        """Begin a lease, and take over the shards of coordinators without one."""
        await run(connection, SQL["end_lease_of_name"], {"name": owner})
        rows = await run(connection, SQL["take_term"], {"owner": owner})
        self.epoch, self._incarnation, self.batch, *loss, time = rows[0]
        self.latest_batch = self.batch
        member = {
            "epoch": self.epoch,
            "id": self._id,
            "name": owner,
            "address": address,
            "release": version("trypact"),
            "timeline": self._timeline,
            "batch": self.batch,
            "count": _NEW_SHARDS,
        }
        self.new_shards = [shard for (shard,) in await run(connection, SQL["join"], member)]
        self.next_shard = cycle(self.new_shards)
        everything = {"lease_epoch": self.epoch, "limit": None}
        taken = [shard for (shard,) in await run(connection, SQL["take_over_shards"], everything)]
        shards = (*self.new_shards, *taken)
        return Term(owner, self.epoch, self._incarnation, time, self.batch, shards, *loss)

    def on_heartbeats(self, batch: int, members: Sequence[Member]) -> None:
        """Remember the numbers of a successful heartbeat and of those of all coordinators."""
        self.batch = batch
        self.latest_batch = max(batch, *(member.heartbeat for member in members))

    async def confirm_history(self) -> None:
        """Wait after a failover until all coordinators have compared their history with it.

        Call it after the checks that the journal contains this coordinator's last durable writes. A
        failover can lose a takeover of its shards by another coordinator.
        """
        connection = self._current()
        timeline = connection.server.timeline
        if timeline != self._timeline:
            parameters = {"timeline": timeline, "lease_epoch": self.epoch}
            await run(connection, SQL["confirm_timeline"], parameters)
            log.warning("the database has failed over", timeline=timeline)
            self._timeline = timeline
        await self._wait_for_confirmations(connection)

    async def _wait_for_confirmations(self, connection: Connection) -> None:
        """Wait for a limited time, because a coordinator may have failed with the database.

        Only that coordinator could show that the new primary has all its commits, so they count as
        lost unless they have waited for a standby. Raises OwnershipLost then.
        """
        for _ in range(_CONFIRMATION_POLLS_MAX):
            others = await run(connection, SQL["unconfirmed"], {"timeline": self._timeline})
            if not others:
                return
            await asyncio.sleep(_CONFIRMATION_POLL_SECONDS)
        for name, is_synchronous in others:
            if not is_synchronous:
                await self.report_loss(
                    f"coordinator {name!r} has stopped together with a primary whose commits did "
                    "not wait for a standby"
                )

    async def lease_error(self) -> OwnershipLost:
        """Return the error for a lease that has ended, with the probable cause."""
        lease = await self.run(SQL["read_lease"], {"lease_epoch": self.epoch, "id": self._id})
        if lease and lease[0][-1] >= self.epoch:
            return OwnershipLost(_LOSS_REPORTED, after_loss=True)
        others = await self.run(SQL["coordinator_named"], {"name": self._owner})
        if not others:
            return OwnershipLost()
        return OwnershipLost(
            f"the coordinator {others[0][0]} has started with the same name, {self._owner!r}, and "
            "has ended the lease of this one. Give each coordinator its own name (--owner)"
        )

    async def report_loss(self, found: str) -> NoReturn:
        """Record a loss of history, and end all leases. Raises OwnershipLost.

        Args:
            found: the difference between the journal and its history.
        """
        loss = (
            f"the journal has lost history: {found}; was the database restored, or failed over to "
            "an older copy?"
        )
        await self.run(SQL["report_loss"], {"loss": loss})
        raise OwnershipLost(loss, after_loss=True)

    async def close(self) -> None:
        """End the lease, release the lock and close the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(InvalidRecord, JournalUnavailable, TimeoutError):
                if not connection.is_usable:
                    # Stopping cancels tasks, and a cancelled statement closes its connection.
                    async with asyncio.timeout(_LEAVE_CONNECT_TIMEOUT_S):
                        connection = await self._connect(connection)
                await run(connection, SQL["leave"], {"lease_epoch": self.epoch, "id": self._id})
                # Otherwise the lock stays held until the server notices the closed connection.
                await run(connection, SQL["release_locks"])
            await connection.close()
        await self._database.close()

    async def reconnect_if_lost(self) -> bool:
        """Restore a lost connection; return whether it was lost.

        Raises OwnershipLost if the lease has ended, JournalUnavailable.
        """
        lost = self._current()
        if lost.is_usable:
            return False
        connection = await self._connect(lost)
        async with connection.closed_on_error():
            if self._connection is not lost:
                raise JournalUnavailable("the journal is closed")
            self._connection = connection
            if not await acquire_lock(connection, exclusive=self._exclusive):
                raise JournalUnavailable("another process has locked the journal")
            if not await self._check_history():
                raise OwnershipLost
        log.info("journal connection restored", epoch=self.epoch)
        return True

    async def run(self, query: bytes, parameters: Mapping[str, Any] | None) -> Sequence[Row]:
        """Run one statement, after `reconnect_if_lost`.

        Raises InvalidRecord, JournalUnavailable.
        """
        connection = self._current()
        try:
            return await run(connection, query, parameters)
        except JournalUnavailable:
            # The session may be unusable, so the next statement uses a new one.
            await connection.close()
            raise

    def transaction(self) -> AbstractAsyncContextManager[None]:
        """Run the statements of the block in one commit, after `reconnect_if_lost`."""
        return transaction(self._current())

    async def append(
        self, statement: PreparedStatement, values: Mapping[str, Value]
    ) -> tuple[int, int]:
        """Run the statement of a batch, after `reconnect_if_lost`.

        Returns the number of applied records and the database's time. Raises OwnershipLost without
        a lease, InvalidRecord, JournalUnavailable.
        """
        connection = self._current()
        try:
            if statement not in self._prepared:
                await statement.prepare(connection)
                self._prepared.add(statement)
            row = await statement.run(connection, values)
        except psycopg.Error as error:
            converted = journal_error(error)
            if isinstance(converted, JournalUnavailable):
                await connection.close()
            raise converted from error
        lease, applied, time = row
        if lease is None:
            raise await self.lease_error()
        return int(applied or 0), int(time or 0)

    def _current(self) -> Connection:
        if self._connection is None:
            raise JournalUnavailable("the journal is closed")
        return self._connection

    async def _connect(self, lost: Connection | None = None) -> Connection:
        """Return a new session, after it has ended the lost session on the server."""
        self._prepared.clear()
        self.sessions += 1
        if lost is not None:
            await lost.close()
        connection = await self._database.connect(f"trypact {self._owner}"[:63], _WRITER_SETTINGS)
        if lost is not None and lost.server == connection.server:
            async with connection.closed_on_error():
                await run(connection, SQL["end_session"], {"pid": lost.pid})
        return connection

    async def _check_history(self) -> bool:
        """Compare the journal with the last heartbeats; return whether the lease continues.

        Raises OwnershipLost if the journal has lost history.
        """
        rows = await self.run(SQL["read_lease"], {"lease_epoch": self.epoch, "id": self._id})
        if not rows:
            raise OwnershipLost("the journal's database was emptied; this coordinator stops")
        has_lease, incarnation, batch, lost_epoch = rows[0]
        if incarnation != self._incarnation:
            if lost_epoch < self.epoch:
                await self.report_loss("it lacks the record of an earlier loss")
            raise OwnershipLost(_LOSS_REPORTED, after_loss=True)
        if batch < self.latest_batch:
            await self.report_loss(
                f"batch {self.latest_batch} was durable, and it now ends with batch {batch}"
            )
        return bool(has_lease)


async def require_own_session(connection: Connection) -> None:
    """Raise JournalUnavailable if a pooler shares PostgreSQL sessions between connections.

    The journal's lock, its settings and its prepared statements belong to a session. A pooler
    reports a process id of its own. In transaction mode it then serves a second connection with the
    session that the first one has just used.
    """
    if connection.pid == connection.info.backend_pid:
        return
    url = connection.database.url
    for _ in range(_POOLER_CHECKS):
        async with await connection.database.connect("trypact pooler check") as other:
            (pid,) = (await run(connection, _BACKEND_PID))[0]
            if (await run(other, _BACKEND_PID))[0] == (pid,):
                raise JournalUnavailable(
                    f"the journal {hide_secrets(url)} is behind a connection pooler that shares "
                    "sessions. Connect to PostgreSQL directly, or use the pooler's session mode"
                )


async def require_schema(connection: Connection, url: str) -> None:
    """Raise JournalUnavailable if a changed `search_path` hides the journal, or names no schema.

    An empty journal would be created otherwise, and open transactions would not continue.
    """
    current, found = (await run(connection, SQL["schemas"]))[0]
    if current is None:
        why = "`search_path` names no existing schema"
    elif found not in (None, current):
        why = f"`search_path` begins with the schema {current}, but the journal is in {found}"
    else:
        return
    raise JournalUnavailable(
        f"the journal {hide_secrets(url)} is not available: {why}. Change the setting of the "
        "role or the database"
    )


async def location_of(connection: Connection) -> Location:
    """Return the location of the connection's database."""
    info = connection.info
    ((identity,),) = await run(connection, SQL["database_identity"])
    return Location(f"{info.host}:{info.port}/{info.dbname}", identity)


async def acquire_lock(connection: Connection, *, exclusive: bool) -> bool:
    """Take the journal's lock, which coordinators share; return whether it was free.

    Waits 0.3 s for a session that is ending.
    """
    await run(connection, f"SET lock_timeout = {_LOCK_WAIT_MS}".encode())
    lock = SQL["acquire_lock" if exclusive else "share_lock"]
    try:
        await run(connection, lock, {"key": _LOCK_KEY})
    except JournalUnavailable as error:
        if isinstance(error.__cause__, psycopg.errors.LockNotAvailable):
            return False
        raise
    await run(connection, b"SET lock_timeout = 0")
    return True


async def lock_error(connection: Connection, url: str) -> JournalLocked:
    """Return the error that names the lock's holder."""
    rows = await run(connection, SQL["lock_holder"], {"key": _LOCK_KEY})
    holder = f" ({rows[0][0]}, backend {rows[0][1]})" if rows else ""
    return JournalLocked(
        f"the journal {hide_secrets(url)} is used by another process{holder}. "
        "Stop it first, or use another journal."
    )


# ---------------------------------------------------------------- the schema


async def run_steps(connection: Connection, steps: SchemaSteps[ResultT]) -> ResultT:
    """Execute the queries and migrations that a generator of `journal.schema` yields."""
    row = None
    try:
        while True:
            step = steps.send(row)
            if isinstance(step, Migration):
                await _apply(connection, step)
                row = None
            else:
                row = (await run(connection, SQL[step]))[0]
    except StopIteration as end:
        result: ResultT = end.value
        return result


async def _apply(connection: Connection, migration: Migration) -> None:
    async with transaction(connection):
        await run(connection, migration.sql.encode())
        parameters = {"version": migration.version, "name": migration.name}
        await run(connection, SQL["record_migration"], parameters)
        await run(connection, SQL["create_term"])


# ---------------------------------------------------------------- readers


class ReaderPool:
    """A pool of read-only connections, opened when they are needed.

    Args:
        database: opens the connections.
        size: the maximum number of connections. Further queries wait for a free one.
    """

    def __init__(self, database: Database, size: int) -> None:
        self._database = database
        self._idle: list[Connection] = []
        self._slots = asyncio.Semaphore(size)
        self._closed = False

    async def run(self, query: bytes, parameters: Mapping[str, Any]) -> Sequence[Row]:
        """Run a query. Raises JournalUnavailable."""
        async with self._slots:
            try:
                return await self._run(query, parameters)
            except InvalidRecord as error:
                raise JournalUnavailable(f"PostgreSQL: {error}") from error

    async def _run(self, query: bytes, parameters: Mapping[str, Any]) -> Sequence[Row]:
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_usable:
                await connection.close()
                continue
            try:
                return await self._run_on(connection, query, parameters)
            except JournalUnavailable:
                # The query is repeated once if the connection was lost, perhaps while it was idle.
                if not connection.broken:
                    raise
                break
        if self._closed:
            raise JournalUnavailable("the journal is closed")
        connection = await self._database.connect("trypact reader", _READER_SETTINGS)
        return await self._run_on(connection, query, parameters)

    async def _run_on(
        self, connection: Connection, query: bytes, parameters: Mapping[str, Any]
    ) -> Sequence[Row]:
        try:
            rows = await run(connection, query, parameters)
        except JournalUnavailable:
            await connection.close()
            raise
        finally:
            if not connection.closed:
                if self._closed:
                    await connection.close()
                else:
                    self._idle.append(connection)
        return rows

    async def close(self) -> None:
        """Close the idle connections now, and the others after their current query."""
        self._closed = True
        while self._idle:
            await self._idle.pop().close()
