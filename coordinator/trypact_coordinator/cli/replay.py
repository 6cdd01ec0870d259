"""The order in which `trypact reconcile --apply` replays lost operations.

The journal has the order of the acknowledgements, and not that of the commits. If the answer to a
credit was lost, a debit that has spent its money is acknowledged first. The replay of that debit is
refused, so it is postponed, and retried after later operations.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any

from trypact._shared.protocol.limits import REPLAYS_MAX
from trypact.v1.admin_pb2 import REPAIR_OUTCOME_REPAIRED, REPAIR_OUTCOME_UNCHANGED

# After so many RETRY answers in a row, the cause is probably the participant and not the order.
RETRIES_IN_A_ROW_MAX = 3


@dataclass(slots=True)
class LostOperation:
    """An operation to replay."""

    fence: str
    # The fields of a `ReplayOperationsRequest.Item`.
    item: dict[str, Any]
    # The `RepairTransactionResponse` of its last attempt; None before the first attempt.
    result: Any = None

    @property
    def sequence(self) -> tuple[str, str]:
        """Identifies the operations that keep their order, as a step may need an earlier one."""
        return self.fence, self.item["xid"]


class Replayer:
    """Replays operations by the page, and stores their results in them.

    Args:
        send: replays a page of items, and returns the results of the first items; none while
            the first item waits for a rate limit.
        on_done: called for each operation that has succeeded.
    """

    def __init__(
        self, send: Callable[[list[dict[str, Any]]], Sequence[Any]], on_done: Callable[[], None]
    ) -> None:
        self._send = send
        self._on_done = on_done
        self._page_size = 1
        self._halted_fences: set[str] = set()
        self._retries_in_a_row: Counter[str] = Counter()

    def run(self, operations: Sequence[LostOperation]) -> None:
        """Replay operations in order, and retry postponed operations while any succeeds."""
        remaining = iter(operations)
        postponed: list[LostOperation] = []
        # Short rounds keep a postponed operation near its place. They grow with the number of
        # postponed operations, so that most attempts are first attempts.
        while new := list(islice(remaining, REPLAYS_MAX + len(postponed))):
            postponed = self._run_round(postponed + new)
        while len(left := self._run_round(postponed)) < len(postponed):
            postponed = left

    def _run_round(self, operations: Sequence[LostOperation]) -> list[LostOperation]:
        """Attempt each operation at most once, and return the postponed operations."""
        queue = deque(operations)
        postponed: list[LostOperation] = []
        blocked: set[tuple[str, str]] = set()

        def fits_page(operation: LostOperation) -> bool:
            return operation.fence == queue[0].fence and operation.sequence not in blocked

        while queue:
            if queue[0].fence in self._halted_fences:
                queue.popleft()
                continue
            if queue[0].sequence in blocked:
                postponed.append(queue.popleft())
                continue
            page = islice(takewhile(fits_page, queue), self._page_size)
            results = self._send([each.item for each in page])
            # A page is audited before it runs, so it grows only while the replays succeed.
            self._page_size = min(2 * len(results) or 1, REPLAYS_MAX)
            for result in results:
                operation = queue.popleft()
                if operation.result and not result.reason:
                    # A fence that has stored its refusal is not called again.
                    result.reason = operation.result.reason
                is_first_retry = result.is_transient and operation.result is None
                self._retries_in_a_row[operation.fence] += is_first_retry
                is_down = self._retries_in_a_row[operation.fence] >= RETRIES_IN_A_ROW_MAX
                operation.result = result
                if result.outcome in (REPAIR_OUTCOME_REPAIRED, REPAIR_OUTCOME_UNCHANGED):
                    self._retries_in_a_row[operation.fence] = 0
                    self._on_done()
                elif result.is_postponed and not is_down:
                    postponed.append(operation)
                    blocked.add(operation.sequence)
                else:
                    self._halted_fences.add(operation.fence)
        return postponed
