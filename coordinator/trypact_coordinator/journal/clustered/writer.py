"""The connection that writes under a coordinator's lease, and checks the journal's history.

The lease is a row, which each write locks. When the connection is lost, a retried write therefore
waits for the result of the first one.

Heartbeats have a second connection, so that they wait for no batch. Both connections are replaced
together before the history is checked, because a heartbeat on an unchecked server may hide a loss.

On one connection, even a heartbeat with priority would wait for a commit, so that slow commits
would let the lease expire. Heartbeats are flushed, because they serve as positions of the history.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from importlib.metadata import version
from itertools import cycle
from time import monotonic
from typing import Any, ClassVar, NoReturn

from msgspec import json
from msgspec.structs import asdict
from trypact._shared.protocol import limits

from trypact_coordinator.core.errors import JournalUnavailable, OwnershipLost, RowLocked
from trypact_coordinator.journal.clustered.database import (
    Connection,
    Database,
    InvalidRecord,
    Row,
)
from trypact_coordinator.journal.location import Location, require_location
from trypact_coordinator.journal.sql_journal import loss_parameters
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Member, Term

_CONFIRMATION_POLL_SECONDS = 0.1
# After a failover, a coordinator writes nothing for this time unless all others have confirmed it.
_CONFIRMATION_WAIT_S = 3
_LOSS_REPORTED = "another coordinator has detected that the journal has lost history"
# For a new connection that only ends the lease. Other coordinators end it after about this time.
_LEAVE_CONNECT_TIMEOUT_S = 3
# The number of shards for the new transactions of each coordinator.
_NEW_SHARDS = 16
# The kind of the object with the term ids of recent epochs.
TERMS = "terms"
# The number of earlier epochs whose id and last heartbeat outlast their lease.
_TERMS_KEPT = 100

log = Logger(__name__)


class Writer(ABC):
    """The connection that writes under a lease. It reconnects when it is lost.

    Args:
        database: opens the connection.
        moved: accept a database that was copied from another location.
        exclusive: fail while a coordinator uses the journal.
    """

    # SET statements for its sessions.
    settings: ClassVar[bytes] = b""

    def __init__(self, database: Database, *, moved: bool, exclusive: bool) -> None:
        self._database = database
        self._moved = moved
        self._exclusive = exclusive
        # The last session that may have written; None while the journal is closed.
        self._connection: Connection | None = None
        self._heartbeats: Connection | None = None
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
        # Whether this term began while a coordinator had not confirmed the timeline. It then ends
        # no lease and takes over no shard, so that the earlier transactions stay as they are.
        self.suspects_loss = False
        # When this coordinator first used the timeline, and last missed a confirmation of it.
        self._timeline_since = self._unconfirmed_at = 0.0
        # The shards for new transactions, and the one of the next batch.
        self.new_shards: list[int] = []
        self.next_shard = cycle(self.new_shards)

    @abstractmethod
    async def with_lease[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run the queries of a function in one commit that locks the lease.

        The function may be called again after a conflict. Raises OwnershipLost without a lease.
        """

    @abstractmethod
    async def run_with_lease(self, query: str, parameters: Mapping[str, Any]) -> Sequence[Row]:
        """Commit a named query in one round trip; return its rows.

        A coordinator that is paused before its COMMIT would keep rows locked that the others need.
        Without a lease, the query changes nothing, and returns no rows or raises OwnershipLost.
        """

    @abstractmethod
    async def take_over_shards(self, limit: int | None) -> None:
        """Become the holder of at most `limit` shards whose holders have no lease."""

    @abstractmethod
    def _starting(self, connection: Connection) -> AbstractAsyncContextManager[Location]:
        """Take the journal's lock, create or check the schema, and yield the journal's location."""

    async def _lock_again(self, connection: Connection) -> None:  # noqa: B027
        """Take the journal's lock for a new session, if the lock belongs to a session."""

    async def _check_tables(self, *, has_compared: bool) -> None:  # noqa: B027
        """Record a loss if the tables are those of a restored dump, where that is visible.

        Args:
            has_compared: whether this coordinator has found its last heartbeats in these tables.
        """

    @abstractmethod
    async def _end_session(self, connection: Connection, lost: Connection) -> None:
        """End a lost session on the server, if it waits for its client."""

    async def _unlock(self, connection: Connection) -> None:  # noqa: B027
        """Release the journal's lock, if it belongs to the session."""

    @abstractmethod
    async def _join(self, member: Mapping[str, Any], shards: Sequence[int]) -> None:
        """Insert the lease with its new shards, in this commit.

        It also takes over all free shards, unless `suspects_loss` is set.
        """

    async def open(
        self,
        owner: str,
        address: str,
        term_id: str,
        check_records: Callable[[bool], Awaitable[None]],
    ) -> Term:
        """Take the lock, create or check the schema and begin a lease.

        `check_records` calls `report_loss` if the journal lacks records of the previous term. Its
        argument is whether the lease of that term has outlasted a failover.
        """
        self._owner = owner
        try:
            self._connection = connection = await self._connect()
            async with self._starting(connection) as current:
                await self._connect_heartbeats()
                found = await connection.run_named("read_location")
                stored = Location(*found[0]) if found else None
                require_location(stored, current, moved=self._moved)
                await connection.run_named("save_location", **asdict(current))
                ((self._database.journal_id,),) = await connection.run_named("read_journal_id")
                await self._check_tables(has_compared=False)
                # The new term has nothing in memory, so it can begin after a loss, and shows it.
                with suppress(OwnershipLost):
                    is_late = await self._check_history() and self.has_failed_over
                    await check_records(is_late)
                    if is_late:
                        await self._confirm_timeline()
                if self.has_failed_over:
                    self._follow_timeline()
                self._id, self.suspects_loss = term_id, False
                # Before the lease begins, because no heartbeats are sent meanwhile.
                with suppress(OwnershipLost):
                    self.suspects_loss = bool(await self._wait_for_confirmations())
                return await connection.atomically(partial(self._begin_term, address))
        except BaseException:
            await self.close()
            raise

    async def _begin_term(self, address: str) -> Term:
        """Begin a lease, and take over the shards of coordinators without one."""
        await self.run_named("end_lease_of_name", name=self._owner)
        rows = await self.run_named("take_term", owner=self._owner)
        self.epoch, self._incarnation, self.batch, *loss, time = rows[0]
        self.latest_batch = self.batch
        member = {
            "epoch": self.epoch,
            "id": self._id,
            "name": self._owner,
            "address": address,
            "release": version("trypact"),
            "timeline": self._timeline,
            "batch": self.batch,
            "kept": _TERMS_KEPT,
        }
        self.new_shards = [self.epoch * _NEW_SHARDS + number for number in range(_NEW_SHARDS)]
        self.next_shard = cycle(self.new_shards)
        # The ids are saved first, because taking over shards shortens the lock timeout of this
        # commit.
        await self._save_term_ids()
        await self._join(member, self.new_shards)
        held = [shard for (shard,) in await self.run_named("held_shards")]
        shards = tuple(dict.fromkeys([*self.new_shards, *held]))
        return Term(self._owner, self.epoch, self._incarnation, time, self.batch, shards, *loss)

    async def _save_term_ids(self) -> None:
        """Save the term ids, so that they outlast their leases. The caller has locked the term."""
        stored = _term_ids(await self.run_named("objects", kind=TERMS))
        recent = {epoch: id_ for epoch, id_ in stored.items() if epoch >= self.epoch - _TERMS_KEPT}
        recent |= {row[0]: row[1] for row in await self.run_named("term_ids")}
        recent[self.epoch] = self._id
        await self.run_named("save_object", kind=TERMS, key="", content=json.encode(recent))

    async def renew(self, number: int, health: bytes) -> Sequence[Row]:
        """Commit a heartbeat, even during a batch; return the rows of the members."""
        return await self._run_beside_batches(
            "renew", lease_epoch=self.epoch, last=self.batch, number=number, health=health
        )

    async def last_heartbeat(self, term_id: str) -> int:
        """Read the last heartbeat of any coordinator, even during a batch."""
        ids = _term_ids(await self._run_beside_batches("objects", kind=TERMS))
        # A start has two epochs if it has repeated a commit that Galera reported as a conflict.
        epoch = max((epoch for epoch, id_ in ids.items() if id_ == term_id), default=None)
        if epoch is None:
            return 0
        ((number,),) = await self._run_beside_batches("last_heartbeat", epoch=epoch)
        return int(number)

    async def _run_beside_batches(self, query: str, /, **parameters: Any) -> Sequence[Row]:
        if self._heartbeats is None:
            raise JournalUnavailable("the journal is closed")
        async with self._heartbeats.closed_on_error():
            return await self._heartbeats.run_named(query, **parameters)

    def on_heartbeats(self, batch: int, members: Sequence[Member]) -> None:
        """Remember the numbers of a successful heartbeat and of those of all coordinators."""
        self.batch = batch
        self.latest_batch = max(batch, *(member.heartbeat for member in members))

    @property
    def has_failed_over(self) -> bool:
        """Whether the session has a timeline that this coordinator has not confirmed."""
        return self._current().server.timeline != self._timeline

    async def confirm_history(self) -> None:
        """Wait after a failover until all coordinators have compared their history with it.

        Call it after the checks that the journal contains this coordinator's last durable writes. A
        failover can lose a takeover of its shards by another coordinator. If one is silent, this
        raises OwnershipLost, and the next term serves only new transactions.
        """
        if self.has_failed_over:
            await self._confirm_timeline()
        if not self.suspects_loss and (silent := await self._wait_for_confirmations()):
            raise OwnershipLost(f"{silent[0]!r} has not confirmed a failover", after_loss=True)

    async def _confirm_timeline(self) -> None:
        timeline = self._current().server.timeline
        await self.run_named("confirm_timeline", timeline=timeline)
        log.warning("the database has failed over", timeline=timeline)
        self._follow_timeline()

    def _follow_timeline(self) -> None:
        self._timeline, self._timeline_since = self._current().server.timeline, monotonic()
        self.suspects_loss = False

    async def _wait_for_confirmations(self) -> list[str]:
        """Wait briefly for the other coordinators; return the result of `_silent_coordinators`."""
        while monotonic() - self._timeline_since < _CONFIRMATION_WAIT_S:
            if not await self.run_named("unconfirmed", timeline=self._timeline):
                return []
            await asyncio.sleep(_CONFIRMATION_POLL_SECONDS)
        if silent := await self._silent_coordinators():
            log.warning(
                "earlier transactions wait until all coordinators have confirmed the failover",
                silent=", ".join(silent),
                remedy="connect them to the new primary; see docs/how-to/high-availability.md",
            )
        return silent

    async def _silent_coordinators(self) -> list[str]:
        """Return the coordinators that have yet to show that the new primary has their commits.

        Commits that have waited for a standby need no proof. The others count as lost if their
        coordinator has stopped or stays silent for too long. Raises OwnershipLost then.
        """
        rows = await self.run_named("unconfirmed", timeline=self._timeline)
        silent = [name for name, is_synchronous in rows if not is_synchronous]
        is_overdue = (monotonic() - self._timeline_since) * 1000 > limits.FAILOVER_SILENCE_MS_MAX
        for name in silent:
            self._unconfirmed_at = monotonic()
            if is_overdue or self._exclusive or name == self._owner:
                await self.report_loss(
                    f"coordinator {name!r} has stopped together with a primary whose commits did "
                    "not wait for a standby"
                )
        return silent

    async def check_suspicion(self) -> None:
        """Clear `suspects_loss` once all coordinators have confirmed. Raises OwnershipLost."""
        if not await self._silent_coordinators():
            # The late coordinator needs time for a heartbeat, or its lease would be ended.
            self.suspects_loss = monotonic() - self._unconfirmed_at < _CONFIRMATION_WAIT_S

    async def has_lease(self) -> bool:
        """Read whether the lease continues. A lease that has ended never begins again."""
        return any(row[0] for row in await self.run_named("read_lease", id=self._id))

    async def lease_error(self) -> OwnershipLost:
        """Return the error for a lease that has ended, with the probable cause."""
        lease = await self.run_named("read_lease", id=self._id)
        if lease and lease[0][-1] >= self.epoch:
            return OwnershipLost(_LOSS_REPORTED, after_loss=True)
        others = await self.run_named("coordinator_named", name=self._owner)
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
        await self._save_loss(loss_parameters(loss))
        raise OwnershipLost(loss, after_loss=True)

    async def _save_loss(self, parameters: Mapping[str, Any]) -> None:
        await self.run_named("report_loss", **parameters)

    async def close(self) -> None:
        """End the lease, release the lock and close the connections."""
        connection, self._connection = self._connection, None
        if self._heartbeats is not None:
            await self._heartbeats.close()
        if connection is not None:
            with suppress(InvalidRecord, JournalUnavailable, TimeoutError):
                if not connection.is_usable:
                    # Stopping cancels tasks, and a cancelled statement closes its connection.
                    async with asyncio.timeout(_LEAVE_CONNECT_TIMEOUT_S):
                        connection = await self._connect(connection)
                # Otherwise the lease remains to show that its commits were not compared.
                if connection.server.timeline == self._timeline:
                    await connection.run_named("leave", lease_epoch=self.epoch, id=self._id)
                await self._unlock(connection)
            await connection.close()
        await self._database.close()

    @property
    def is_connected(self) -> bool:
        """Whether both connections are usable."""
        return all(each and each.is_usable for each in (self._connection, self._heartbeats))

    async def reconnect(self) -> None:
        """Replace both connections, while neither is in use.

        Raises OwnershipLost if the lease has ended, JournalUnavailable.
        """
        lost = self._current()
        connection = await self._connect(lost)
        async with connection.closed_on_error():
            if self._connection is not lost:
                raise JournalUnavailable("the journal is closed")
            self._connection = connection
            await self._lock_again(connection)
            await self._connect_heartbeats()
            has_lease = await self._check_history()
            await self._check_tables(has_compared=has_lease)
            if not has_lease:
                raise OwnershipLost
        log.info("journal connection restored", epoch=self.epoch)

    async def run(self, query: bytes, parameters: Mapping[str, Any] | None) -> Sequence[Row]:
        """Run one query. Raises InvalidRecord, JournalUnavailable."""
        connection = self._current()
        try:
            return await connection.run(query, parameters)
        except JournalUnavailable as error:
            # The session may be unusable, so the next statement uses a new one.
            if not isinstance(error, RowLocked):
                await connection.close()
            raise

    async def run_named(self, query: str, /, **parameters: Any) -> Sequence[Row]:
        """Run a query of `queries/`, with the further parameter `lease_epoch`."""
        return await self.run(self._database.sql[query], {"lease_epoch": self.epoch, **parameters})

    def _current(self) -> Connection:
        if self._connection is None:
            raise JournalUnavailable("the journal is closed")
        return self._connection

    async def _connect(self, lost: Connection | None = None) -> Connection:
        """Return a new session, after it has ended the lost session on the server."""
        self.sessions += 1
        if lost is not None:
            await lost.close()
        connection = await self._database.connect(f"trypact {self._owner}"[:63], self.settings)
        if lost is not None and lost.server == connection.server:
            async with connection.closed_on_error():
                await self._end_session(connection, lost)
        return connection

    async def _connect_heartbeats(self) -> None:
        if self._heartbeats is not None:
            await self._heartbeats.close()
        self._heartbeats = await self._database.connect("trypact heartbeats", self.settings)
        # A connection to another server marks the first connection as lost.
        if not self.is_connected:
            await self._heartbeats.close()
            raise JournalUnavailable("the journal was closed, or has moved to another server")

    async def _check_history(self) -> bool:
        """Compare the journal with the last heartbeats; return whether the lease continues.

        Raises OwnershipLost if the journal has lost history.
        """
        rows = await self.run_named("read_lease", id=self._id)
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


def _term_ids(rows: Sequence[Row]) -> dict[int, str]:
    """Return the ids by epoch from the object's row, which a new journal lacks."""
    return json.decode(rows[0][0], type=dict[int, str]) if rows else {}
