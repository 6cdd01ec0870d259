"""Keeps a backlog from delaying buyers while a provider rejects calls because of their rate.

The in-flight limit alone is not enough. A backlog takes each request that the provider's window
frees, so a Try that is retried after the length of that window always finds it full, until its
budget is spent. A random delay only makes that a matter of chance. Instead, the backlog leaves
gaps: each rejected call keeps its slot for longer than a Try waits. Its polls and Cancels also
count as retries, which get only half of the slots and cause no new transaction to be rejected.

No rate is learnt from the rejections, because a provider may reject the calls of only one customer.
"""

from trypact_coordinator.core.events import Retry
from trypact_coordinator.core.extensions import is_in_grace
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.core.polls import is_polled
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Operation, Transaction

# A rejected call of the backlog keeps its slot for this multiple of the requested delay. With 1,
# buyers were rejected as often as without a gap. The maximum limits the delay of other customers.
GAP_FACTOR = 1.5
GAP_MS_MAX = 3_000


def is_backlog(tx: Transaction | None, call: Call, now: int) -> bool:
    """Whether neither a caller nor a deadline waits for a call."""
    if call.operation is not Operation.TRY:
        return call.operation is not Operation.CONFIRM
    branch = tx and tx.branch(call.branch.id)
    if not (tx and branch and is_polled(tx, branch)) or branch.woken_attempt:
        return False
    is_last_poll = now >= tx.deadline_at - 2 * call.timeout_ms * MILLISECOND
    return not (is_last_poll or is_in_grace(tx))


def gap_us(answer: Retry) -> int:
    """Return how long a rejected call of the backlog keeps its slot."""
    return int(min(answer.after_ms * GAP_FACTOR, GAP_MS_MAX) * MILLISECOND)
