"""Lists the expired rows of a fence, and deletes those that the coordinator selects.

A delayed Try whose row has been deleted would run again. So a row is deleted only if its last
change and the `not_after` of its Try are both older than any call can be delayed.

Each deletion also stores its cutoff, which Inspect returns. Otherwise the coordinator could not
distinguish a deleted row from a row that a restored backup lacks, and would repeat its operations.
"""

from trypact._protocol.signatures import TOLERANCE_S
from trypact.fence._inspection import REMOVABLE, Cleanup, InspectedPage, InspectedRow, InspectQuery
from trypact.fence._store import HandleT, RowStore

# A signed call can be replayed for this long.
RETENTION_MIN_S = TOLERANCE_S
# The rows that one statement reads.
READ_ROWS_MAX = 1_000
# Most rows are not expired, so a page continues until it has so many rows, or so many reads.
PAGE_ROWS = 500
PAGE_READS_MAX = 25


def answer_cleanup(
    rows: RowStore[HandleT], query: InspectQuery, cleanup: Cleanup, now_us: int
) -> InspectedPage:
    """Delete the rows that the coordinator has selected; without any, list the expired rows."""
    prefix = f"{query.participant}."
    until_us = max(0, now_us - 1000 * max(cleanup.retention_ms, 1000 * RETENTION_MIN_S))
    if cleanup.rows:
        own = [row for row in cleanup.rows if row.action.startswith(prefix)]
        for rule in REMOVABLE:
            if matching := list(filter(rule.matches, own)):
                rows.delete_rows(matching, min(cleanup.before_us, until_us), rule)
        return InspectedPage((), now_us, 0, "", until_us)
    # By key, because the scan of a Redis Cluster can repeat rows.
    listed: dict[tuple[str, str], InspectedRow] = {}
    cursor = query.cursor
    for _ in range(PAGE_READS_MAX):
        expired, cursor = rows.expired_rows(cursor, until_us, READ_ROWS_MAX)
        for xid, branch_id, kind, status, action in expired:
            if action.startswith(prefix):
                listed[xid, branch_id] = InspectedRow(xid, branch_id, action, kind, status, 0)
        if not cursor or len(listed) >= PAGE_ROWS:
            break
    return InspectedPage(list(listed.values()), now_us, 0, cursor, until_us)
