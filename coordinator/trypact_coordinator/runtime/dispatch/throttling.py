"""Slows a backlog while a provider rejects its calls because of their rate.

A backlog takes each request that the provider's window frees, so a Try that is retried after the
length of that window always finds it full, until its budget is spent. A random delay only makes
that a matter of chance. Instead, the backlog gets an in-flight limit of its own, and leaves gaps:
each rejected call keeps its slot for longer than a Try waits.

A provider may reject the calls of only one customer. So no rate is learnt from the rejections, and
they neither slow a call for which a buyer waits, nor cause a new transaction to be rejected.
"""

from trypact_coordinator.core.events import Retry
from trypact_coordinator.core.extensions import is_in_grace, may_wait_until
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.core.polls import is_polled
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Operation, Transaction
from trypact_coordinator.runtime.dispatch.in_flight_limit import InFlightLimit

# A rejected call of the backlog keeps its slot for this multiple of the requested delay. With 1,
# buyers were rejected as often as without a gap. The maximum limits the delay of other customers.
GAP_FACTOR = 1.5
GAP_MS_MAX = 3_000
# After this time without any result, rejections show an exhausted quota and count as ordinary
# failures. A large backlog that is slowed would otherwise need hours until a branch is stuck.
EXHAUSTED_US = 300 * SECOND
# A last poll is slowed only if the reservations let its deadline wait at least this long.
_GRACE_US_MIN = 300 * SECOND


class Throttle:
    """The in-flight limit of one action's backlog at one instance."""

    def __init__(self, calls_max: int) -> None:
        self.limit = InFlightLimit(calls_max)
        # The slots that rejected calls still keep, and how many of these calls were retries.
        self.gaps = 0
        self.retry_gaps = 0


def is_backlog(tx: Transaction | None, call: Call, now: int) -> bool:
    """Whether a call can be delayed without delaying a caller or cancelling a transaction."""
    if call.operation is not Operation.TRY:
        return call.operation is not Operation.CONFIRM
    branch = tx and tx.branch(call.branch.id)
    if not (tx and branch and is_polled(tx, branch)):
        return False
    if branch.woken_attempt and not is_in_grace(tx):
        return False
    is_last_poll = is_in_grace(tx) or now >= tx.deadline_at - 2 * call.timeout_ms * MILLISECOND
    return not is_last_poll or may_wait_until(tx, tx.deadline_at + _GRACE_US_MIN)


def gap_us(answer: Retry) -> int:
    """Return how long a rejected call of the backlog keeps its slot."""
    return int(min(answer.after_ms * GAP_FACTOR, GAP_MS_MAX) * MILLISECOND)
