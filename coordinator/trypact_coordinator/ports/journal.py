"""The port of the journal, which stores transactions durably."""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Protocol

import msgspec

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.step_result import Record
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.ports.audit import AuditStorage
from trypact_coordinator.ports.cluster import Cluster
from trypact_coordinator.ports.objects import ObjectStore
from trypact_coordinator.ports.queries import (
    ALL_ROWS,
    Backlog,
    CauseCount,
    DueTransaction,
    Page,
    Pruned,
    PruneScope,
    Query,
    StoredDecision,
)


class WriteStatus(Enum):
    """The result of writing one record."""

    APPLIED = 1
    # The compare-and-set found another version, or (version 1) an existing row.
    CONFLICT = 2
    # The record is invalid (a constraint, a bad value). Other records of its batch are written.
    REJECTED = 3
    # Another session has locked the row. The result is unknown until the same write is retried.
    LOCKED = 4


class Write(msgspec.Struct, frozen=True, gc=False):
    """A record to write, with an id that identifies the write when it is retried."""

    record: Record
    # Unique within an epoch.
    write_id: int


class AppendResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a batch."""

    # One for each record, in the order of the batch.
    statuses: tuple[WriteStatus, ...]
    # Read when the batch was written, or soon after.
    database_time: int


class Term(msgspec.Struct, frozen=True, gc=False):
    """One run of a coordinator on a journal, from `open` to `close`."""

    owner: str
    # Identifies the run in the journal. Each start has a higher one.
    epoch: int
    # A random id, assigned when the journal is created. It is secret; see `history_check`.
    incarnation: str
    database_time: int
    # The number of the last batch in the journal when the epoch began.
    batch: int
    # The shards whose transactions this coordinator drives.
    shards: tuple[int, ...] = ()
    # How a coordinator has detected that the journal lost history; "" once that is accepted.
    loss: str = ""
    # The last epoch whose records may be lost; 0 if the journal has never lost history.
    lost_epoch: int = 0


class Journal(Protocol):
    """Durable storage of transactions, with their timelines.

    A coordinator has a lease from `open` on. Once the lease has ended, each write to the journal,
    its audit log and its objects raises OwnershipLost.

    One conformance suite tests every implementation. All errors are JournalError.
    """

    @property
    def audit(self) -> AuditStorage:
        """The audit log."""
        ...

    @property
    def objects(self) -> ObjectStore:
        """The instances, tokens, alerts and traffic."""
        ...

    @property
    def cluster(self) -> Cluster | None:
        """The coordinators of the journal; None if it permits only one."""
        ...

    async def open(self, owner: str, address: str = "", term_id: str = "") -> Term:
        """Begin a lease under a new epoch. Creates the schema of an empty database.

        Takes over the shards of coordinators without a lease. Ends the lease of a coordinator with
        the same name, which is an earlier run of this one. After `close`, a journal on a server
        accepts only the same data, and compares its history with that of the previous term.

        Args:
            owner: the coordinator's name.
            address: where clients and other coordinators reach it.
            term_id: unique for each start.

        Raises JournalLocked when the journal permits one coordinator and has one, SchemaMismatch
        when its schema has another version, JournalUnavailable when it cannot be reached, read or
        written.
        """
        ...

    async def close(self) -> None:
        """End the lease, so that other coordinators take over the shards. Idempotent."""
        ...

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        """Write a batch, each record atomically; return a status for each record.

        An xid occurs at most once in a batch, and never in two concurrent batches. APPLIED records
        survive a crash of the coordinator. If the reply to a commit is lost, the same
        compare-and-set is retried; a write that was applied is recognised by (xid, version,
        epoch, write id). The audit entry of a record is written only if the record is.

        Raises OwnershipLost without a lease, and JournalUnavailable when the result is unknown:
        each record may or may not be stored.
        """
        ...

    async def load(self, xid: str) -> Transaction | None:
        """Return the stored transaction or its outcome, or None.

        Raises HeldElsewhere if another coordinator drives the transaction.
        """
        ...

    async def existing_xids(self, xids: Sequence[str]) -> frozenset[str]:
        """Return the xids that are stored."""
        ...

    async def decisions(self, xids: Sequence[str]) -> Mapping[str, StoredDecision]:
        """Return the status of each stored xid, whichever coordinator drives its transaction.

        The statuses survive a crash of the database, even if their records were lazy.
        """
        ...

    async def flush(self, xid: str) -> None:
        """Return when the transaction that `load` returned would survive a database crash.

        Lazy records are visible before they are flushed. A final outcome must not be reported
        before.
        """
        ...

    async def in_flight(self, shard: int, after: str, limit: int) -> Sequence[Transaction]:
        """Return a page of a shard's transactions with calls in flight, by xid."""
        ...

    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        """Return a page of due timers (0 < due_at <= now), by (due_at, xid), after a cursor.

        Only of transactions that this coordinator drives.
        """
        ...

    async def find(self, query: Query, cursor: str, limit: int) -> Page:
        """Return a page of a search, newest first. Raises InvalidArgument for a bad cursor.

        A slow search delays neither `load` nor the sweeper's queries.
        """
        ...

    async def count(self, query: Query, cursor: str, limit: int) -> int:
        """Count the matches of a search after a cursor, up to `limit`."""
        ...

    async def update_search_index(self, now: int) -> None:
        """Index the xids and labels of stored transactions, which makes searches faster."""
        ...

    async def convert_rows(self) -> bool:
        """Convert a page of the rows that a migration has left; return whether more may follow.

        Such a row can be read and written before its conversion, but is not pruned.
        """
        ...

    async def backlog(self) -> Backlog:
        """Count open and stuck transactions. The cost does not depend on the closed ones."""
        ...

    async def causes(self) -> Sequence[CauseCount]:
        """Count all stuck transactions by each of their causes, the most frequent cause first."""
        ...

    async def prune(self, before: int, limit: int, scope: PruneScope = ALL_ROWS) -> Pruned:
        """Replace closed transactions whose last event was before a time with their outcomes.

        Replaces the oldest `limit` ones; fewer if they are large. The cost does not depend on the
        open ones. `load` and `existing_xids` still find an outcome, and a new transaction with its
        xid is a CONFLICT. `find` does not find it.
        """
        ...

    async def delete_outcomes(
        self, before: int, limit: int, scope: PruneScope = ALL_ROWS
    ) -> Pruned:
        """Delete the oldest `limit` outcomes whose last event was before a time."""
        ...

    async def last_batch(self) -> int:
        """Return the number of the last batch that survives a crash of the database.

        It continues from `Term.batch`, and the next term starts with this number or a higher one.
        A journal with a Cluster numbers only the batches of `Cluster.renew`.
        """
        ...

    async def report_loss(self, found: str) -> None:
        """Record that the journal has lost history, and end all leases.

        Later terms have the latest epoch as `lost_epoch`, and a new incarnation, so that positions
        of the old one are ignored. The journal must be closed afterwards.

        Args:
            found: how the loss was detected.
        """
        ...

    async def accept_loss(self, audit: AuditEntry) -> None:
        """Clear `Term.loss`, because an operator has repaired what the loss has caused."""
        ...
