"""The arguments and results of the journal's searches, counts and pruning."""

from typing import NamedTuple

import msgspec

from trypact_coordinator.core.transaction import Decision, State, Transaction


class DueTransaction(msgspec.Struct, frozen=True, gc=False):
    """An open transaction whose timer is due. (due_at, xid) is the cursor for the next page."""

    due_at: int
    transaction: Transaction


class DecisionStatus(NamedTuple):
    """The decision, and whether the transaction is settled and closed."""

    decision: Decision
    # All tcc and saga branches are done.
    settled: bool = False
    # The deliveries are done too: no participant will be called again.
    closed: bool = False


class StoredDecision(NamedTuple):
    """The status of a stored transaction, and the names of those that may read it."""

    status: DecisionStatus
    initiator: str
    participants: tuple[str, ...]
    # 0 for an outcome.
    created_at: int
    # 0 for an outcome, and while the transaction is open.
    last_event_at: int = 0


# A search converts this number of rows in one turn of the event loop, which takes about 1 ms.
# Otherwise, a long list would delay all transactions.
ROWS_IN_TURN = 10


class Query(msgspec.Struct, frozen=True, gc=False):
    """A search for transactions. All given conditions must hold."""

    state: State | None = None
    name: str = ""
    # The key and the value of each label that a transaction must have.
    labels: tuple[tuple[str, str], ...] = ()
    # Each text must be the xid, or its words must follow each other in the xid or in a label, in
    # any letter case.
    texts: tuple[str, ...] = ()
    # Only transactions with one of these xids.
    xids: tuple[str, ...] | None = None
    participant: str = ""
    initiator: str = ""
    stuck: bool | None = None
    # Stuck with the cause that has this id.
    cause: str = ""
    paused: bool | None = None
    # True: not closed. That includes scheduled transactions, unless `scheduled` is False.
    open: bool | None = None
    scheduled: bool | None = None
    created_before: int | None = None
    created_after: int | None = None
    # Open, with calls in flight or due before this instant.
    due_before: int | None = None
    # Open, with no call in flight.
    waiting: bool = False
    # Only transactions that this coordinator drives.
    held: bool = False


class Page(msgspec.Struct, frozen=True, gc=False):
    """Transactions, newest first, and the cursor of the next page ("" on the last page)."""

    transactions: tuple[Transaction, ...]
    next_cursor: str


# Coordinators take turns to prune the rows of this period, which are neighbours on the disk.
PRUNE_SLICE_US = 100_000


class PruneScope(msgspec.Struct, frozen=True, gc=False):
    """Limits pruning by the time of a row: the start of a transaction, the end of an outcome."""

    # Skips earlier rows, because an index keeps the entries of deleted rows until a vacuum.
    since: int = 0
    # Selects the rows with `time // PRUNE_SLICE_US % parts == part`.
    part: int = 0
    parts: int = 1


ALL_ROWS = PruneScope()


class Pruned(msgspec.Struct, frozen=True, gc=False):
    """The number of rows in a pruned page, and the times of its first and last rows."""

    count: int = 0
    first_at: int = 0
    last_at: int = 0
    # Whether more rows may follow although the page has fewer than the limit.
    is_cut_short: bool = False


class OpenCount(msgspec.Struct, frozen=True, gc=False):
    """The number of open transactions in one state."""

    state: State
    count: int
    # When the oldest of them was created.
    oldest_at: int


class Backlog(msgspec.Struct, frozen=True, gc=False):
    """Counts of open, stuck and scheduled transactions."""

    # States without open transactions are left out. CONFIRMED and CANCELLED ones have outstanding
    # deliveries.
    open: tuple[OpenCount, ...]
    # Stuck transactions.
    stuck: int
    # These are not counted as open.
    scheduled: int = 0


class CauseCount(msgspec.Struct, frozen=True, gc=False):
    """The number of stuck transactions with one cause."""

    id: str
    transactions: int
    # When the oldest of them was created.
    oldest_at: int
    # The number of these transactions whose first cause is another cause.
    secondary: int = 0
