"""The queries and results with which the coordinator reads rows and cleans them up."""

from collections.abc import Sequence
from typing import NamedTuple

from trypact._enums import Kind
from trypact.fence._rules import Key, Status


class RowFilter(NamedTuple):
    """Selects fence rows by kind and status."""

    kinds: tuple[Kind, ...]
    statuses: tuple[Status, ...]

    def matches(self, row: ExpiredRow) -> bool:
        """Return whether the filter selects a row."""
        return row.kind in self.kinds and row.status in self.statuses


class ExpiredRow(NamedTuple):
    """A row whose last change and `not_after` are older than the fence's retention."""

    xid: str
    branch_id: str
    kind: str
    status: str
    action: str


class ExpiredPage(NamedTuple):
    """The expired rows in a range of xids."""

    rows: Sequence[ExpiredRow]
    # The last xid of the range, or another cursor of the store; "" if no range follows.
    last_xid: str


class ExpiredListing(NamedTuple):
    """A page of a participant's expired rows. Instants are on the fence's clock."""

    rows: Sequence[ExpiredRow]
    now_us: int
    # `now_us` minus the retention.
    expired_until_us: int
    # "" on the last page.
    next_cursor: str


class InspectQuery(NamedTuple):
    """Selects the rows of `branches`, or else a page of the rows that have changed."""

    # Participants may share a table, so only the rows of this participant's actions are selected.
    participant: str
    branches: Sequence[Key] = ()
    # Inclusive, on the fence's clock.
    changed_since_us: int = 0
    # The `next_cursor` of the previous page.
    cursor: str = ""


class InspectedRow(NamedTuple):
    """The columns of a fence row that Inspect returns."""

    xid: str
    branch_id: str
    action: str
    kind: str
    status: str
    changed_at_us: int


class InspectedPage(NamedTuple):
    """The rows that an `InspectQuery` has found. Instants are on the fence's clock."""

    rows: Sequence[InspectedRow]
    # The time before the rows were read.
    now_us: int
    # The latest cutoff of a cleanup that has deleted rows; 0 if there was none.
    cleaned_until_us: int
    # "" on the last page.
    next_cursor: str
    # When the fence has received its id; 0 if that is unknown.
    identified_at_us: int = 0


class FoundRows(NamedTuple):
    """The result of a store for an `InspectQuery`; it may have rows that were not selected."""

    rows: Sequence[InspectedRow]
    cleaned_until_us: int
    next_cursor: str = ""
    identified_at_us: int = 0


# Removable once the transaction is settled.
SETTLED = RowFilter((Kind.TCC, Kind.SAGA), (Status.REFUSED, Status.CONFIRMED, Status.CANCELLED))
# Removable once the transaction is settled and confirmed. Saga steps receive no Confirm, so their
# rows stay TRIED.
CONFIRMED_SAGA_STEPS = RowFilter((Kind.SAGA,), (Status.TRIED,))
# Removable once the transaction is closed.
DELIVERED = RowFilter((Kind.MESSAGE, Kind.NOTICE), (Status.DELIVERED, Status.REFUSED))
# Waits for a Confirm or Cancel.
RESERVED = RowFilter((Kind.TCC, Kind.SAGA), (Status.TRY_PENDING, Status.TRIED))
REMOVABLE = (SETTLED, CONFIRMED_SAGA_STEPS, DELIVERED)
# Cleanup lists these rows for the coordinator.
CHECKED = (*REMOVABLE, RESERVED)


def selected_rows(query: InspectQuery, rows: Sequence[InspectedRow]) -> list[InspectedRow]:
    """Return the rows that a query selects, each once."""
    keys = set(query.branches)
    prefix = f"{query.participant}."
    own = {(row.xid, row.branch_id): row for row in rows if row.action.startswith(prefix)}
    if keys:
        return [row for key, row in own.items() if key in keys]
    return [row for row in own.values() if row.changed_at_us >= query.changed_since_us]
