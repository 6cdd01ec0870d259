"""Runs the coordinator's cleanup on one fence, through the messages of gRPC."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from trypact._participant.calls import fence_service
from trypact._shared.protocol.limits import INSPECTED_ROWS_MAX
from trypact.fence import Fence
from trypact_coordinator.core.events import Unknown
from trypact_coordinator.core.transaction import Decision
from trypact_coordinator.ports import (
    DecisionStatus,
    Deletion,
    ExpiredQuery,
    FenceRequest,
    StoredDecision,
)
from trypact_coordinator.runtime.participants.fence_cleaner import clean_page
from trypact_coordinator.transport import fence_wire

OPEN = DecisionStatus(Decision.CONFIRM, settled=False, closed=False)
SETTLED = DecisionStatus(Decision.CONFIRM, settled=True, closed=False)
CLOSED = DecisionStatus(Decision.CONFIRM, settled=True, closed=True)
UNDONE = DecisionStatus(Decision.CANCEL, settled=True, closed=True)


class Cleaned(NamedTuple):
    # The rows that the coordinator has selected for deletion.
    selected: int
    orphaned: tuple[str, ...] = ()


def clean_up(
    fence: Fence[Any],
    statuses: Mapping[str, DecisionStatus],
    retention_s: int = 3600,
    *,
    participant: str = "inventory",
    began_at: int = 0,
    last_event_at: int = 0,
    fence_ahead_us: int = 0,
) -> Cleaned:
    """Clean all pages. The journal has only the transactions in `statuses`."""
    selected = 0

    async def request[AnswerT](sent: FenceRequest[AnswerT], timeout_ms: int = 0) -> AnswerT:
        nonlocal selected
        serve: Callable[..., Any] = fence_service._list_expired
        if isinstance(sent, Deletion):
            selected += len(sent.rows)
            serve = fence_service._delete_expired
        response = await asyncio.to_thread(serve, fence_wire.message_of(sent), fence)
        answer = fence_wire.answer_of_message(sent, response.SerializeToString())
        assert not isinstance(answer, Unknown), answer
        return answer

    async def decisions(xids: Sequence[str]) -> Mapping[str, StoredDecision]:
        known = filter(statuses.__contains__, xids)
        times = began_at, last_event_at
        return {xid: StoredDecision(statuses[xid], "", (participant,), *times) for xid in known}

    async def run() -> Cleaned:
        orphaned, cursor = set[str](), ""
        while True:
            listing = ExpiredQuery(participant, retention_s * 1000, cursor)
            page = await request(listing)
            now = page.now - fence_ahead_us
            rows = await clean_page(request, decisions, listing, page, now, INSPECTED_ROWS_MAX)
            orphaned |= {row.xid for row in rows}
            if not (cursor := page.next_cursor):
                return Cleaned(selected, tuple(sorted(orphaned)))

    return asyncio.run(run())
