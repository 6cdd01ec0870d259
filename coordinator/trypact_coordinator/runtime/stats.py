"""Counters and histograms of the runtime.

They are written and read in the event loop's thread only, so there are no locks. Every transaction
updates them about a dozen times, so an update is a few increments. The server gives them metric
names; see `server.monitoring.metric_definitions`.
"""

from bisect import bisect_left
from typing import Final, Literal

from trypact._shared.protocol.limits import TRAFFIC_ACTIONS_MAX, TRAFFIC_NAMES_MAX

from trypact_coordinator.core.errors import (
    CallNotJoined,
    CoordinatorError,
    InvalidArgument,
    JournalUnavailable,
    KindNotServed,
    LimitExceeded,
    NotAllowed,
    NotReady,
    OtherInstallation,
    Overloaded,
    ParticipantMissing,
    ParticipantUnavailable,
    ShuttingDown,
    Starting,
    Unauthenticated,
    UnknownAction,
    UnknownParticipant,
    UnknownTopic,
    UnsupportedRevision,
    XidConflict,
)
from trypact_coordinator.core.events import Answer, Answered, Ok, Pending, Refused, Retry, Unknown
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import BranchState, Operation, State, Transaction
from trypact_coordinator.ports import TrafficCounts

# Upper bounds of the buckets of histograms.
_TRANSACTION_SECONDS = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
    300.0, 3600.0, 86_400.0,
)  # fmt: skip
_COMMIT_SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
_BATCH_RECORDS = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0)

# A series of TrafficCounts has four counts, followed by a histogram with these upper bounds. The
# first three are results: a transaction is OK if it is confirmed, and an error if a failed
# participant has cancelled it. The fourth counts the failed calls of a name's transactions.
# A change of the positions or of the bounds is a change of the stored format.
SERIES_OK, SERIES_REFUSED, SERIES_ERRORS, SERIES_FAILED_CALLS, SERIES_DURATIONS = range(5)
SERIES_BOUNDS_US = tuple(round(seconds * SECOND) for seconds in _TRANSACTION_SECONDS)
SERIES_LENGTH = SERIES_DURATIONS + len(SERIES_BOUNDS_US) + 1
# The series of the names or actions beyond their limit.
OTHER = "(other)"
# Replaces the reason in the traffic if the caller needs a token and has no known one.
ANONYMOUS = "(no token)"
_NO_NAME = "(no name)"

FAILED: Final = "failed"
# The type of the answer to a call, FAILED for a Refused without a business reason, or None if the
# call was not sent.
CallResult = type[Answer] | Literal["failed"] | None
Attempts = dict[tuple[Operation, CallResult], int]

# The errors that reject a request. Other errors describe the state of its transaction.
_REJECTIONS: tuple[type[CoordinatorError], ...] = (
    InvalidArgument,
    LimitExceeded,
    UnknownParticipant,
    UnknownAction,
    KindNotServed,
    UnknownTopic,
    ParticipantUnavailable,
    XidConflict,
    CallNotJoined,
    ParticipantMissing,
    Unauthenticated,
    NotAllowed,
    OtherInstallation,
    UnsupportedRevision,
    Overloaded,
    Starting,
    ShuttingDown,
    NotReady,
    JournalUnavailable,
)

_CALL_RESULTS: tuple[CallResult, ...] = (Ok, Refused, FAILED, Retry, Pending, Unknown, None)


class Histogram:
    """Counts values in buckets.

    Args:
        bounds: the inclusive upper bounds in ascending order; a last bucket counts larger values.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        # The sum of all values.
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count one value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        """The number of values."""
        return sum(self.counts)


class ActionEvents:
    """Counts one kind of event for each action, and keeps the time of the latest."""

    __slots__ = ("counts", "last_seconds")

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        # The time of each action's latest event, in seconds since 1970 on the journal's clock.
        self.last_seconds: dict[str, float] = {}

    def add(self, action: str, now: int) -> None:
        """Count an event. The action becomes a label, so it must be that of a stored branch."""
        self.counts[action] = self.counts.get(action, 0) + 1
        self.last_seconds[action] = now / SECOND


class RuntimeStats:
    """The counts since the start of the process, and the traffic since it was last taken."""

    __slots__ = (
        "attempts",
        "batch_records",
        "commit_seconds",
        "failures",
        "not_forwarded",
        "polled_results",
        "rejections",
        "settled",
        "started",
        "stuck_branches",
        "traffic",
        "transaction_seconds",
        "wakes",
    )

    def __init__(self) -> None:
        # Transactions whose first record is durable.
        self.started = 0
        # Transactions that are durably settled.
        self.settled = {State.CONFIRMED: 0, State.CANCELLED: 0}
        # From the creation of a transaction until it is settled, on the journal's clock.
        self.transaction_seconds = Histogram(_TRANSACTION_SECONDS)
        # The results of calls, by participant.
        self.attempts: dict[str, Attempts] = {}
        # Transactions that were cancelled because a participant failed, by participant.
        self.failures: dict[str, int] = {}
        # Branches that became stuck, by participant.
        self.stuck_branches: dict[str, int] = {}
        # Rejected requests by the reason of the error. All reasons start at 0, because a rate
        # ignores the first value of a new series.
        self.rejections = {error.reason: 0 for error in _REJECTIONS}
        # Requests whose transaction another coordinator drives that could not be reached.
        self.not_forwarded = 0
        # Polled results without any wakes are the sign of a broken webhook.
        self.wakes = ActionEvents()
        self.polled_results = ActionEvents()
        # Journal commits.
        self.commit_seconds = Histogram(_COMMIT_SECONDS)
        self.batch_records = Histogram(_BATCH_RECORDS)
        self.traffic = TrafficCounts()

    def take_traffic(self) -> TrafficCounts:
        """Return the traffic since the last call."""
        taken, self.traffic = self.traffic, TrafficCounts()
        return taken

    def on_record(self, before: Transaction | None, after: Transaction) -> None:
        """Count a started, failed or settled transaction and stuck branches after a durable record.

        Called once for each record, so reloading a transaction does not count it again.
        """
        if before is None:
            self.started += 1
        if after.failed_branch_id and (before is None or not before.failed_branch_id):
            # Counted now, because the transaction does not settle while the participant is down.
            self._series_of(after.spec.name)[SERIES_ERRORS] += 1
            failed = after.branch(after.failed_branch_id)
            if failed is not None:
                name = failed.spec.participant
                self.failures[name] = self.failures.get(name, 0) + 1
        if after.settled_at and (before is None or not before.settled_at):
            self._on_settled(after)
        if before is None:
            # No branch is stuck in the first record.
            return
        for branch in after.branches:
            if branch.stuck:
                earlier = before.branch(branch.spec.id)
                if not (earlier and earlier.stuck):
                    name = branch.spec.participant
                    self.stuck_branches[name] = self.stuck_branches.get(name, 0) + 1

    def _on_settled(self, tx: Transaction) -> None:
        duration_us, series = tx.settled_at - tx.created_at, self._series_of(tx.spec.name)
        self.settled[tx.state] += 1
        # A transaction with only deliveries settles before its first call, in no time.
        if not all(branch.spec.is_delivery for branch in tx.branches):
            self.transaction_seconds.observe(duration_us / SECOND)
            series[SERIES_DURATIONS + bisect_left(SERIES_BOUNDS_US, duration_us)] += 1
        if not tx.failed_branch_id:
            series[SERIES_OK if tx.state is State.CONFIRMED else SERIES_REFUSED] += 1

    def _series_of(self, name: str) -> list[int]:
        by_name, name = self.traffic.by_name, name or _NO_NAME
        return by_name.get(name) or _add_series(by_name, name, TRAFFIC_NAMES_MAX)

    def on_call(self, name: str, action: str, result: int, duration_us: int | None) -> None:
        """Count a call at the position `result` of its series; one that was not sent has None."""
        by_action = self.traffic.by_action
        series = by_action.get(action) or _add_series(by_action, action, TRAFFIC_ACTIONS_MAX)
        series[result] += 1
        if result == SERIES_ERRORS:
            self._series_of(name)[SERIES_FAILED_CALLS] += 1
        if duration_us is not None:
            series[SERIES_DURATIONS + bisect_left(SERIES_BOUNDS_US, duration_us)] += 1

    def on_repeated_call(self, tx: Transaction, event: Answered, now: int) -> None:
        """Count the OK of a pending Try, unless a wake has caused its call."""
        if event.operation is not Operation.TRY or not isinstance(event.answer, Ok):
            return
        branch = tx.branch(event.branch_id)
        if branch is None or branch.state is not BranchState.TRYING or branch.woken_attempt:
            return
        if tx.was_pending(event.branch_id, Operation.TRY):
            self.polled_results.add(branch.spec.action, now)

    def attempts_for(self, participant: str) -> Attempts:
        """Return the counts of one participant's calls; the caller increments them."""
        attempts = self.attempts.get(participant)
        if attempts is None:
            attempts = {
                (operation, result): 0 for operation in Operation for result in _CALL_RESULTS
            }
            self.attempts[participant] = attempts
            # From 0, because a rate ignores the first value of a new series.
            self.failures.setdefault(participant, 0)
            self.stuck_branches.setdefault(participant, 0)
        return attempts

    def on_commit(self, records: int, seconds: float) -> None:
        """Count a journal commit."""
        self.commit_seconds.observe(seconds)
        self.batch_records.observe(records)

    def on_request_failed(self, reason: str, *, is_anonymous: bool = False) -> None:
        """Count an initiator's request if the reason of its error is a rejection."""
        if reason in self.rejections:
            self.rejections[reason] += 1
            key = ANONYMOUS if is_anonymous else reason
            self.traffic.rejections[key] = self.traffic.rejections.get(key, 0) + 1


def _add_series(series: dict[str, list[int]], key: str, limit: int) -> list[int]:
    return series.setdefault(key if len(series) < limit else OTHER, [0] * SERIES_LENGTH)
