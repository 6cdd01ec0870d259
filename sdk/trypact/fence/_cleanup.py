"""Lists the expired rows of a fence, and deletes those that the coordinator selects.

A delayed Try whose row has been deleted would run again. So a row is deleted only if its last
change and the `not_after` of its Try are both older than any call can be delayed.

Each deletion also stores its cutoff, which Inspect returns. Otherwise the coordinator could not
distinguish a deleted row from a row that a restored backup lacks, and would replay its operations.
"""

from collections.abc import Sequence

from trypact._shared.protocol.signatures import TOLERANCE_S
from trypact.fence._inspection import REMOVABLE, ExpiredListing, ExpiredRow
from trypact.fence._store import RowStore

# A signed call can be replayed for this long.
RETENTION_MIN_S = TOLERANCE_S
# The rows that one statement reads.
READ_ROWS_MAX = 1_000
# Most rows are not expired, so a page continues until it has so many rows, or so many reads.
PAGE_ROWS = 500
PAGE_READS_MAX = 25


def expired_until(now_us: int, retention_ms: int) -> int:
    """Return the latest instant that an expired row can have."""
    return max(0, now_us - 1000 * max(retention_ms, 1000 * RETENTION_MIN_S))


def list_expired[HandleT](
    store: RowStore[HandleT], participant: str, retention_ms: int, cursor: str, now_us: int
) -> ExpiredListing:
    """Return the page of a participant's expired rows at a cursor."""
    until_us = expired_until(now_us, retention_ms)
    # By key, because the scan of a Redis Cluster can repeat rows.
    listed: dict[tuple[str, str], ExpiredRow] = {}
    for _ in range(PAGE_READS_MAX):
        expired, cursor = store.expired_rows(cursor, until_us, READ_ROWS_MAX)
        listed.update(((row.xid, row.branch_id), row) for row in _own(participant, expired))
        if not cursor or len(listed) >= PAGE_ROWS:
            break
    return ExpiredListing(list(listed.values()), now_us, until_us, cursor)


def delete_expired[HandleT](
    store: RowStore[HandleT], participant: str, rows: Sequence[ExpiredRow], before_us: int
) -> None:
    """Delete the given rows of a participant that are removable, and not later than an instant."""
    own = _own(participant, rows)
    for rule in REMOVABLE:
        if matching := list(filter(rule.matches, own)):
            store.delete_rows(matching, before_us, rule)


def _own(participant: str, rows: Sequence[ExpiredRow]) -> list[ExpiredRow]:
    return [row for row in rows if row.action.startswith(f"{participant}.")]
