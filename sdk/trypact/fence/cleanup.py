"""Deletes fence rows once no further call can arrive for their branch.

A transaction can be stuck for a month, so the age of a row alone proves nothing. The coordinator
therefore reports the state of each transaction:

* settled: rows in REFUSED, CONFIRMED or CANCELLED are deleted
* settled, with the decision Confirm: also rows of saga steps in TRIED, which receive no Confirm
* closed: also rows of deliveries

Reservations stay. They are orphaned if their transaction is unknown or settled, because no Confirm
or Cancel will arrive. This happens when an older backup of the journal or of the participant's
database was restored, and when an operator has skipped the branch. With tokens, the coordinator
withholds the state of a transaction in which the participant has no branch. A reservation of this
participant is then orphaned too.

A delayed Try whose row has been deleted would run again. So a row is deleted only if its last
change and the `not_after` of its Try are both older than any call can be delayed.

Each deletion also stores its cutoff, which Inspect returns. Otherwise the coordinator could not
distinguish a deleted row from a row that a restored backup lacks, and would repeat its operations.
"""

from collections.abc import Callable, Mapping, Sequence
from inspect import iscoroutinefunction
from typing import Any, NamedTuple, Protocol

from trypact.client.outcome import DecisionStatus
from trypact.enums import Decision
from trypact.fence.protocols import CleanableFence, FenceRows
from trypact.fence.rules import (
    CONFIRMED_SAGA_STEPS,
    DELIVERED,
    RESERVED,
    SETTLED,
    ExpiredRow,
    InspectedPage,
    InspectedRow,
    InspectQuery,
    RowFilter,
    selected_rows,
)
from trypact.protocol.limits import ORPHANED_XIDS_MAX

OLDER_THAN_S = 24 * 60 * 60.0
OLDER_THAN_MIN_S = 60.0
# The rows that one statement reads, and that one local transaction deletes.
READ_ROWS_MAX = 5_000
DELETED_ROWS_MAX = 1_000
# The rows that are read for one answer to the coordinator.
_LISTED_ROWS_MAX = 500


class CleanupResult(NamedTuple):
    """The result of one cleanup run."""

    # Deleted rows.
    removed: int
    # Open transactions, and those of other participants that share the fence. Their rows stay.
    kept: int
    # Transactions that do not exist at the coordinator, whose rows stay. Check the cause before
    # you delete them by hand.
    unknown: int
    # Transactions with a reservation that no Confirm or Cancel will end; the first 100.
    orphaned: tuple[str, ...] = ()
    # The number of such transactions beyond the first 100.
    more_orphaned: int = 0


class DecisionSource(Protocol):
    """The part of a client that cleanup uses."""

    def decisions(
        self, xids: Sequence[str], *, began_until_us: int = 0
    ) -> Sequence[DecisionStatus]:
        """Return the decision for each transaction, and whether it is settled and closed."""
        ...


class FenceCleaner:
    """Deletes fence rows that are no longer needed.

        FenceCleaner(client, fence).run()  # for example hourly

    Several instances may run it concurrently. `Participant.serve` runs it by itself.

    Args:
        client: a `SyncClient` of the coordinator that runs the fence's transactions.
        fence: a SqlAlchemyFence, PsycopgFence, RedisFence or ExternalFence.
        older_than: minimum age of a row's last change, in seconds. It must be less than the
            coordinator's retention, and more than the longest delay of a call.
        participant: if participants with different tokens share the fence, the one whose token the
            client uses. Otherwise the reservations of the others are reported as orphaned.

    Raises ValueError for an `older_than` below 60 s, and TypeError for an async fence or client.

    >>> fence = SqlAlchemyFence(engine)
    >>> fence.create_tables()
    >>> FenceCleaner(sync_client, fence, older_than=3600).run()
    CleanupResult(removed=0, kept=0, unknown=0, orphaned=(), more_orphaned=0)
    """

    def __init__(
        self,
        client: DecisionSource,
        fence: CleanableFence,
        *,
        older_than: float = OLDER_THAN_S,
        participant: str = "",
    ) -> None:
        require_same_mode(self, client.decisions, fence.run, is_async=False)
        require_age(older_than)
        self._client = client
        self._rows = fence.local
        self._older_than = older_than
        self._participant = participant

    def run(self) -> CleanupResult:
        """Check all rows that are old enough, and delete the removable ones.

        Raises FenceUnavailable or CoordinatorUnavailable; rows deleted before stay deleted.
        """
        return delete_expired(self._client, self._rows, self._older_than, self._participant)


def delete_expired(
    client: DecisionSource, rows: FenceRows, older_than: float, participant: str
) -> CleanupResult:
    """Delete the removable rows whose last change is older than that many seconds."""
    before_us = rows.now() - int(older_than * 1e6)
    removed = kept = unknown = more_orphaned = 0
    orphaned: list[str] = []
    after = ""
    while True:
        page = rows.expired_rows(after, before_us, READ_ROWS_MAX)
        xids = list(dict.fromkeys([row.xid for row in page.rows]))
        # Reconciliation relies on the rows of every transaction that began after the cutoff.
        statuses = dict(zip(xids, client.decisions(xids, began_until_us=before_us), strict=True))
        removable, suspects = _classify(page.rows, statuses, participant)
        for rule, matching in removable.items():
            for first in range(0, len(matching), DELETED_ROWS_MAX):
                part = matching[first : first + DELETED_ROWS_MAX]
                removed += rows.delete_rows(part, before_us, rule)
        unsettled = [status.decision for status in statuses.values() if not status.settled]
        unknown += unsettled.count(Decision.UNKNOWN)
        kept += len(unsettled) - unsettled.count(Decision.UNKNOWN)
        if suspects:
            # A Confirm or Cancel may have arrived between reading the row and reading the status.
            unchanged = suspects.intersection(rows.expired_rows(after, before_us, READ_ROWS_MAX)[0])
            orphaned += sorted({row.xid for row in unchanged})
            more_orphaned += len(orphaned[ORPHANED_XIDS_MAX:])
            del orphaned[ORPHANED_XIDS_MAX:]
        after = page.last_xid
        if not after:
            return CleanupResult(removed, kept, unknown, tuple(orphaned), more_orphaned)


def _classify(
    rows: Sequence[ExpiredRow], statuses: Mapping[str, DecisionStatus], participant: str
) -> tuple[dict[RowFilter, list[ExpiredRow]], set[ExpiredRow]]:
    """Return the removable rows by their rule, and the reservations that get no further call."""
    settled: list[ExpiredRow] = []
    steps: list[ExpiredRow] = []
    delivered: list[ExpiredRow] = []
    orphaned: set[ExpiredRow] = set()
    for row in rows:
        status = statuses[row.xid]
        is_confirmed = status.settled and status.decision is Decision.CONFIRM
        if status.decision is Decision.WITHHELD:
            if RESERVED.matches(row) and participant in ("", row.action.partition(".")[0]):
                orphaned.add(row)
        elif status.settled and SETTLED.matches(row):
            settled.append(row)
        elif is_confirmed and CONFIRMED_SAGA_STEPS.matches(row):
            steps.append(row)
        elif status.closed and DELIVERED.matches(row):
            delivered.append(row)
        elif (status.settled or status.decision is Decision.UNKNOWN) and RESERVED.matches(row):
            orphaned.add(row)
    return {SETTLED: settled, CONFIRMED_SAGA_STEPS: steps, DELIVERED: delivered}, orphaned


def answer_cleanup(
    rows: FenceRows, removable: Sequence[ExpiredRow], before_us: int, query: InspectQuery
) -> InspectedPage:
    """Delete the rows that the coordinator has selected; without any, list the expired rows."""
    now_us = rows.now()
    if removable:
        own = [row for row in removable if row.action.startswith(f"{query.participant}.")]
        for rule in (SETTLED, CONFIRMED_SAGA_STEPS, DELIVERED):
            if matching := list(filter(rule.matches, own)):
                rows.delete_rows(matching, before_us, rule)
        return InspectedPage((), now_us, 0, "")
    expired, cursor = rows.expired_rows(query.cursor, before_us, _LISTED_ROWS_MAX)
    listed = [InspectedRow(**row._asdict(), changed_at_us=0) for row in expired]
    return InspectedPage(selected_rows(query, listed), now_us, 0, cursor)


def require_age(older_than: float, name: str = "older_than") -> None:
    """Raise ValueError for an age at which a delayed call can still arrive."""
    if not isinstance(older_than, int | float) or not older_than >= OLDER_THAN_MIN_S:
        raise ValueError(
            f"{name}: {older_than!r} s; allowed: at least {OLDER_THAN_MIN_S:.0f} s, since a call "
            "can arrive that late"
        )


def require_same_mode(cleaner: Any, *methods: Callable[..., Any], is_async: bool) -> None:
    """Raise TypeError unless a cleaner, its client and its fence are all sync or all async."""
    for method in methods:
        if iscoroutinefunction(method) is not is_async:
            other = type(getattr(method, "__self__", method)).__name__
            allowed = (
                "a Client and an async fence, or FenceCleaner"
                if is_async
                else "a SyncClient and a fence that is not async, or AsyncFenceCleaner"
            )
            raise TypeError(
                f"{type(cleaner).__name__}: {other} is {'not ' if is_async else ''}async; "
                f"allowed: {allowed}"
            )
