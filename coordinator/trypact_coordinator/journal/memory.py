"""The journal in memory, for tests and the simulator.

`MemoryStore` simulates the database, which survives a crash of the coordinator. `MemoryJournal` is
one process's connection to it. It passes the same conformance suite as the databases, so results of
the simulator apply to them too.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from trypact_coordinator.audit import (
    RECENT_ROWS,
    AuditChain,
    AuditEntry,
    AuditQuery,
    AuditRow,
    plan_pruning,
)
from trypact_coordinator.core.errors import HeldElsewhere, JournalUnavailable, OwnershipLost
from trypact_coordinator.core.transaction import State, Transaction, participants_of
from trypact_coordinator.journal.outcome import outcome_of, pruned_page
from trypact_coordinator.journal.row import check_batch, decision_status, row_of
from trypact_coordinator.journal.stored_causes import count_causes, stored_causes
from trypact_coordinator.journal.transaction_query import matches, read_cursor, write_cursor
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.ports import (
    ALL_ROWS,
    PRUNE_SLICE_US,
    AppendResult,
    Backlog,
    CauseCount,
    Cluster,
    DueTransaction,
    Heartbeat,
    Member,
    OpenCount,
    Page,
    Pruned,
    PruneScope,
    Query,
    StoredDecision,
    StoredObject,
    Term,
    Write,
    WriteStatus,
)

# The number of shards for the new transactions of each coordinator.
_NEW_SHARDS = 2


class MemoryStore:
    """The data that survives a coordinator.

    Args:
        now_us: the database's clock, in microseconds.
        incarnation: the journal's id.
    """

    def __init__(
        self, now_us: Callable[[], int] = wall_clock_us, incarnation: str = "memory"
    ) -> None:
        self.now_us = now_us
        self.incarnation = incarnation
        self.epoch = 0
        self.batch = 0
        # How a coordinator has found that history was lost.
        self.loss = ""
        self.lost_epoch = 0
        # xid -> (transaction, write id)
        self.transactions: dict[str, tuple[Transaction, int]] = {}
        self.outcomes: dict[str, Transaction] = {}
        # The xid of an outcome -> its `last_event_at` before pruning
        self.last_event_at: dict[str, int] = {}
        # By class and key.
        self.objects: defaultdict[type, dict[str, Any]] = defaultdict(dict)
        # By the key of their instance.
        self.heartbeats: dict[str, Heartbeat] = {}
        self.audit: list[AuditRow] = []
        # The coordinators that have a lease, by epoch.
        self.members: dict[int, Member] = {}
        # By term id, also after the end of the lease.
        self.last_heartbeats: dict[str, int] = {}
        # Shard -> the epoch of its holder.
        self.shards: dict[int, int] = {}
        # xid -> shard
        self.shard_of: dict[str, int] = {}

    def cluster_of(self, journal: MemoryJournal) -> Cluster | None:
        """Return None, because this store has one coordinator, like a file of SQLite."""
        return None

    def join(self, name: str, address: str, term_id: str) -> int:
        """Begin a lease; return its epoch. Ends the lease of a coordinator with the same name."""
        for epoch in [epoch for epoch, member in self.members.items() if member.name == name]:
            del self.members[epoch]
        self.epoch += 1
        self.members[self.epoch] = Member(self.epoch, term_id, name, address, self.batch, 0)
        self.last_heartbeats[term_id] = self.batch
        return self.epoch

    def shards_of(self, epoch: int) -> list[int]:
        """Return the shards of a coordinator."""
        return [shard for shard, holder in self.shards.items() if holder == epoch]

    def take_over(self, epoch: int, limit: int) -> None:
        """Give a coordinator at most `limit` shards whose holder has no lease."""
        free = [shard for shard, holder in self.shards.items() if holder not in self.members]
        self.shards |= dict.fromkeys(free[:limit], epoch)

    def put(self, new: StoredObject) -> None:
        """Insert an object, or replace the object with its key."""
        self.objects[type(new)][new.key] = new

    def report_loss(self, found: str) -> None:
        """Record a loss of history; see `Journal.report_loss`."""
        self.loss, self.lost_epoch = found, self.epoch
        self.incarnation += "+"
        self.members.clear()

    def crash(self) -> None:
        """End all leases, as some seconds after all coordinators have failed. The data stays."""
        self.members.clear()


class MemoryJournal:
    """A Journal over a store in this process.

    Args:
        store: the database; a new one if None.
    """

    def __init__(self, store: MemoryStore | None = None) -> None:
        self.store = store or MemoryStore()
        self.epoch = 0
        self._term_id = ""
        # The shards for new transactions.
        self.new_shards = range(0)
        self.held_shards: set[int] = set()
        self._open = False
        self.audit = MemoryAudit(self)
        self.objects = MemoryObjects(self)
        self.cluster = self.store.cluster_of(self)

    async def open(self, owner: str, address: str = "", term_id: str = "") -> Term:
        store = self.store
        self._open, self._term_id = True, term_id
        self.epoch = epoch = store.join(owner, address, term_id)
        self.new_shards = range(epoch * _NEW_SHARDS, (epoch + 1) * _NEW_SHARDS)
        store.shards |= dict.fromkeys(self.new_shards, epoch)
        store.take_over(epoch, len(store.shards))
        shards = tuple(store.shards_of(epoch))
        self.held_shards = set(shards)
        now_us, batch, loss = store.now_us(), store.batch, store.loss
        return Term(owner, epoch, store.incarnation, now_us, batch, shards, loss, store.lost_epoch)

    async def report_loss(self, found: str) -> None:
        self.require_lease()
        self.store.report_loss(found)

    async def last_batch(self) -> int:
        self.require_open()
        return self.store.last_heartbeats[self._term_id] if self.cluster else self.store.batch

    async def accept_loss(self, audit: AuditEntry) -> None:
        await self.audit.write(audit)
        self.store.loss = ""

    async def close(self) -> None:
        self._open = False
        self.store.members.pop(self.epoch, None)

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        """Yield to the event loop before and after the write, as a database does."""
        check_batch(batch)
        await asyncio.sleep(0)
        self.require_lease()
        statuses = tuple(map(self._apply, batch))
        self.store.batch += 1
        now = self.store.now_us()
        await asyncio.sleep(0)
        return AppendResult(statuses, now)

    def _apply(self, write: Write) -> WriteStatus:
        tx = write.record.transaction
        try:
            row = row_of(write)
        except ValueError, OverflowError:
            return WriteStatus.REJECTED
        stored, write_id = self.store.transactions.get(tx.xid, (None, 0))
        if row.is_first and not row.is_valid:
            return WriteStatus.REJECTED
        if stored is not None:
            last_write = (stored.version, stored.epoch, write_id)
            if last_write == (row.version, row.epoch, row.write_id):
                return WriteStatus.APPLIED
        if row.is_first:
            fits = stored is None and tx.xid not in self.store.outcomes
        else:
            fits = stored is not None and stored.version == row.version - 1
        if not fits:
            return WriteStatus.CONFLICT
        if not row.is_valid:
            return WriteStatus.REJECTED
        self.store.transactions[tx.xid] = (tx, write.write_id)
        self.audit.add(write.record.audit)
        if row.is_first:
            self.store.shard_of[tx.xid] = self.new_shards[write.write_id % _NEW_SHARDS]
        return WriteStatus.APPLIED

    async def load(self, xid: str) -> Transaction | None:
        self.require_open()
        store = self.store
        stored = store.transactions.get(xid)
        if stored is None:
            return store.outcomes.get(xid)
        holder = store.shards.get(store.shard_of[xid])
        if holder not in (None, self.epoch):
            raise HeldElsewhere(store.members[holder].address if holder in store.members else "")
        return stored[0]

    async def existing_xids(self, xids: Sequence[str]) -> frozenset[str]:
        self.require_open()
        store = self.store
        return frozenset(xid for xid in xids if xid in store.transactions or xid in store.outcomes)

    async def decisions(self, xids: Sequence[str]) -> Mapping[str, StoredDecision]:
        self.require_open()
        transactions, outcomes = self.store.transactions, self.store.outcomes
        found = [transactions[xid][0] if xid in transactions else outcomes.get(xid) for xid in xids]
        return {
            tx.xid: StoredDecision(
                decision_status(tx.state, tx.due_at is None),
                tx.spec.initiator,
                participants_of(tx),
                tx.created_at if tx.xid in transactions else 0,
                tx.last_event_at if tx.xid in transactions and tx.due_at is None else 0,
            )
            for tx in found
            if tx
        }

    async def flush(self, xid: str) -> None:
        """Return at once, because a crash loses no record of the store."""

    async def in_flight(self, shard: int, after: str, limit: int) -> Sequence[Transaction]:
        shard_of = self.store.shard_of
        found = [
            tx
            for tx in self.transactions()
            if tx.due_at == 0 and shard_of[tx.xid] == shard and tx.xid > after
        ]
        return sorted(found, key=lambda tx: tx.xid)[:limit]

    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        shard_of, held = self.store.shard_of, set(self.store.shards_of(self.epoch))
        found = [
            (tx.due_at, tx.xid, tx)
            for tx in self.transactions()
            if tx.due_at
            and tx.due_at <= now
            and (tx.due_at, tx.xid) > after
            and shard_of[tx.xid] in held
        ]
        # No two transactions have the same xid, so the order depends on numbers and texts only.
        found.sort()
        return [DueTransaction(due_at, tx) for due_at, _, tx in found[:limit]]

    async def find(self, query: Query, cursor: str, limit: int) -> Page:
        before = read_cursor(cursor) if cursor else None
        shard_of, held = self.store.shard_of, self.store.shards_of(self.epoch)
        found = [
            tx
            for tx in self.transactions()
            if matches(tx, query)
            and (before is None or (tx.created_at, tx.xid) < before)
            and (not query.held or shard_of[tx.xid] in held)
        ]
        found.sort(key=lambda tx: (tx.created_at, tx.xid), reverse=True)
        page = found[:limit]
        more = len(found) > limit
        return Page(tuple(page), write_cursor(page[-1].created_at, page[-1].xid) if more else "")

    async def count(self, query: Query, cursor: str, limit: int) -> int:
        return len((await self.find(query, cursor, limit)).transactions)

    async def update_search_index(self, now: int) -> None:
        """Do nothing, because each search reads all transactions."""

    async def convert_rows(self) -> bool:
        return False

    async def backlog(self) -> Backlog:
        created_at: dict[State, list[int]] = {}
        for tx in self.transactions():
            if tx.due_at is not None and not tx.scheduled:
                created_at.setdefault(tx.state, []).append(tx.created_at)
        return Backlog(
            tuple(OpenCount(state, len(at), min(at)) for state, at in sorted(created_at.items())),
            sum(tx.stuck for tx in self.transactions()),
            sum(tx.scheduled for tx in self.transactions()),
        )

    async def causes(self) -> Sequence[CauseCount]:
        return count_causes(
            (value, 1, tx.created_at) for tx in self.transactions() if (value := stored_causes(tx))
        )

    async def prune(self, before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
        self.require_lease()
        old = [
            tx
            for tx in self.transactions()
            if tx.due_at is None
            and not tx.stuck
            and tx.last_event_at < before
            and _is_in_scope(tx.created_at, scope)
        ]
        old.sort(key=lambda tx: (tx.created_at, tx.xid))
        for tx in old[:limit]:
            del self.store.transactions[tx.xid]
            del self.store.shard_of[tx.xid]
            self.store.outcomes[tx.xid] = outcome_of(tx)
            self.store.last_event_at[tx.xid] = tx.last_event_at
        return pruned_page([tx.created_at for tx in old[:limit]])

    async def delete_outcomes(
        self, before: int, limit: int, scope: PruneScope = ALL_ROWS
    ) -> Pruned:
        self.require_lease()
        old = sorted(
            (at, xid)
            for xid, at in self.store.last_event_at.items()
            if at < before and _is_in_scope(at, scope)
        )[:limit]
        for _, xid in old:
            del self.store.outcomes[xid], self.store.last_event_at[xid]
        return pruned_page([at for at, _ in old])

    def transactions(self) -> list[Transaction]:
        self.require_open()
        return [tx for tx, _ in self.store.transactions.values()]

    def require_open(self) -> None:
        if not self._open:
            raise JournalUnavailable("the journal is closed")

    def require_lease(self) -> None:
        self.require_open()
        if self.epoch not in self.store.members:
            raise OwnershipLost


class MemoryObjects:
    """The ObjectStore of a journal in memory."""

    def __init__(self, journal: MemoryJournal) -> None:
        self._journal = journal
        self._store = journal.store

    async def all[ObjectT: StoredObject](
        self, kind: type[ObjectT], prefix: str = ""
    ) -> Sequence[ObjectT]:
        self._journal.require_open()
        objects = self._store.objects[kind]
        return [objects[key] for key in sorted(objects) if key.startswith(prefix)]

    async def save(self, new: StoredObject, audit: AuditEntry | None = None) -> None:
        self._journal.require_lease()
        self._journal.audit.add(audit)
        self._store.put(new)

    async def delete(self, old: StoredObject, audit: AuditEntry | None = None) -> None:
        self._journal.require_lease()
        self._journal.audit.add(audit)
        self._store.objects[type(old)].pop(old.key, None)

    async def compare_and_set[ObjectT: StoredObject](
        self, previous: ObjectT | None, new: ObjectT | None, audit: AuditEntry | None = None
    ) -> bool:
        self._journal.require_lease()
        either = previous or new
        if either is None:
            raise ValueError("compare_and_set needs an object")
        if self._store.objects[type(either)].get(either.key) != previous:
            if audit is not None:
                await self._journal.audit.write(audit)
            return False
        await (self.delete(either, audit) if new is None else self.save(new, audit))
        return True


class MemoryAudit:
    """The AuditStorage of a journal in memory."""

    def __init__(self, journal: MemoryJournal) -> None:
        self._journal = journal
        self._store = journal.store
        self._chain = AuditChain()

    def add(self, entry: AuditEntry | None) -> None:
        """Append an entry, if there is one, as a part of another write."""
        if entry is not None:
            recent = sorted(self._store.audit, key=_age)[-RECENT_ROWS:]
            stored = [(row.previous_hashes, row.hash) for row in recent]
            rows = self._chain.next_rows([entry], self._journal.epoch, stored)
            self._store.audit += rows
            self._chain.confirm(rows)

    async def write(self, *entries: AuditEntry) -> None:
        self._journal.require_lease()
        for entry in entries:
            self.add(entry)

    async def find(
        self, query: AuditQuery, before: tuple[int, int, int], limit: int
    ) -> Sequence[AuditRow]:
        self._journal.require_open()
        found = [
            row
            for row in self._store.audit
            if query.since <= row.entry.at < query.until
            and _age(row) < before
            and query.actor in ("", row.entry.actor)
            and query.command in ("", row.entry.command)
            and query.target in ("", row.entry.target)
            and query.actor_part.lower() in row.entry.actor.lower()
            and query.target_part.lower() in row.entry.target.lower()
        ]
        found.sort(key=_age, reverse=True)
        return found[:limit]

    async def count(self, query: AuditQuery, before: tuple[int, int, int], limit: int) -> int:
        return len(await self.find(query, before, limit))

    async def rows_before(self, position: tuple[int, int], limit: int) -> Sequence[AuditRow]:
        self._journal.require_open()
        found = [row for row in self._store.audit if _place(row) < position]
        return sorted(found, key=_place, reverse=True)[:limit]

    async def prune(self, before: int, limit: int, now: int) -> Pruned:
        self._journal.require_lease()
        store = self._store
        page = sorted((row for row in store.audit if row.entry.at < before), key=_age)[:limit]
        expired, entry = plan_pruning(page, before, limit, now)
        last = dict(sorted(map(_place, expired)))
        store.audit = [row for row in store.audit if row.number > last.get(row.chain, 0)]
        self.add(entry)
        return pruned_page([row.entry.at for row in expired])


def _is_in_scope(time: int, scope: PruneScope) -> bool:
    return time >= scope.since and time // PRUNE_SLICE_US % scope.parts == scope.part


def _age(row: AuditRow) -> tuple[int, int, int]:
    return row.entry.at, row.chain, row.number


def _place(row: AuditRow) -> tuple[int, int]:
    return row.chain, row.number
