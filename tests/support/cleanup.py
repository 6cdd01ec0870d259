"""Runs the coordinator's cleanup on one fence, through the messages of gRPC."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from trypact._participant.calls import inspection as inspector
from trypact._protocol.limits import INSPECTED_ROWS_MAX
from trypact.fence._inspection import InspectedPage, InspectQuery
from trypact_coordinator.core.transaction import Decision
from trypact_coordinator.ports import Cleanup, DecisionStatus, FencePage, FenceQuery, StoredDecision
from trypact_coordinator.runtime.participants.fence_cleaner import clean_page
from trypact_coordinator.transport import inspection

OPEN = DecisionStatus(Decision.CONFIRM, settled=False, closed=False)
SETTLED = DecisionStatus(Decision.CONFIRM, settled=True, closed=False)
CLOSED = DecisionStatus(Decision.CONFIRM, settled=True, closed=True)
UNDONE = DecisionStatus(Decision.CANCEL, settled=True, closed=True)


class Cleaned(NamedTuple):
    # The rows that the coordinator has selected for deletion.
    selected: int
    orphaned: tuple[str, ...] = ()


def clean_up(
    inspect: Callable[[InspectQuery], InspectedPage],
    statuses: Mapping[str, DecisionStatus],
    retention_s: int = 3600,
    *,
    participant: str = "inventory",
    began_at: int = 0,
    fence_ahead_us: int = 0,
) -> Cleaned:
    """Clean all pages. The journal has only the transactions in `statuses`."""
    selected = 0

    async def request(query: FenceQuery) -> FencePage:
        nonlocal selected
        selected += len(query.cleanup.rows if query.cleanup else ())
        found = await asyncio.to_thread(inspect, inspector._query(inspection.request_of(query)))
        page = inspection.page_of_message(query, inspector._response(found).SerializeToString())
        assert isinstance(page, FencePage), page
        return page

    async def decisions(xids: Sequence[str]) -> Mapping[str, StoredDecision]:
        known = filter(statuses.__contains__, xids)
        return {xid: StoredDecision(statuses[xid], "", (participant,), began_at) for xid in known}

    async def run() -> Cleaned:
        orphaned, cursor = set[str](), ""
        while True:
            listing = FenceQuery(participant, cursor=cursor, cleanup=Cleanup(retention_s * 1000))
            page = await request(listing)
            now = page.now - fence_ahead_us
            rows = await clean_page(request, decisions, listing, page, now, INSPECTED_ROWS_MAX)
            orphaned |= {row.xid for row in rows}
            if not (cursor := page.next_cursor):
                return Cleaned(selected, tuple(sorted(orphaned)))

    return asyncio.run(run())
