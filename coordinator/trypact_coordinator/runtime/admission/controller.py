"""Admission control for new transactions.

Three limits apply: `AdaptiveLimiter` limits the records in flight to the journal,
`ParticipantOverloadDetector` rejects transactions that name an overloaded participant, and the
transactions in memory have a maximum number and a maximum size. Requests for existing transactions
are not subject to admission control.
"""

from collections.abc import Callable

from trypact_coordinator.core.errors import Overloaded
from trypact_coordinator.core.transaction import BranchSpec
from trypact_coordinator.runtime.admission.adaptive_limiter import AdaptiveLimiter
from trypact_coordinator.runtime.admission.participant_overload import ParticipantOverloadDetector
from trypact_coordinator.runtime.dispatch.dispatcher import QueueStatus
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import RuntimeStats


class AdmissionController:
    """Rejects new transactions under overload, with a retry delay.

    Args:
        load: current number of transactions and records.
        settings: the limits.
        stats: counts rejections, and has the number of answers of each participant.
        elapsed: a monotonic clock in seconds.
        queue_status: returns the state of a participant's queue.
    """

    def __init__(
        self,
        load: Load,
        settings: RuntimeSettings,
        stats: RuntimeStats,
        elapsed: Callable[[], float],
        queue_status: Callable[[str], QueueStatus],
    ) -> None:
        self._load = load
        self._settings = settings
        self._stats = stats
        self._elapsed = elapsed
        self._limiter = AdaptiveLimiter(2 * settings.records_in_batch_max)
        self._participants = ParticipantOverloadDetector(
            stats.attempts.keys,
            queue_status,
            self._answers,
            settings.participant_concurrency - settings.participant_reserved,
            settings.participant_queue_max,
        )

    def on_batch_written(self, latency: float, write_time: float) -> None:
        """Update the limit after a group commit; both arguments are seconds, see GroupCommit."""
        self._limiter.on_batch_written(self._elapsed(), latency, write_time)

    def on_read_backlog(self, seconds: float) -> None:
        """Update the limit after a stream read a message; see `ReadBacklogDetector.on_message`."""
        self._limiter.on_read_backlog(self._elapsed(), seconds)

    def is_overloaded(self) -> bool:
        """Whether every new transaction must be rejected."""
        if self._load.memory_use(self._settings) >= 1:
            return True
        return self._limiter.is_full(self._elapsed(), self._load.records_in_flight)

    def reject(self, xid: str, count: int) -> Overloaded:
        """Count transactions that are rejected because of `is_overloaded`; return their error.

        `xid` is the id of one of them.
        """
        self._stats.on_rejected(Overloaded.reason, count)
        retry_after_ms = self._limiter.on_rejected(self._elapsed(), xid, count)
        if self._load.active_transactions >= self._settings.max_active_transactions:
            reason = "Too many transactions are active"
        elif self._load.active_bytes >= self._settings.active_bytes_max:
            mebibytes = self._settings.active_bytes_max >> 20
            reason = f"The payloads of the active transactions exceed {mebibytes} MiB"
        else:
            reason = "The coordinator is overloaded"
        return _overloaded(reason, retry_after_ms)

    def check_participants(self, branches: tuple[BranchSpec, ...]) -> None:
        """Raise Overloaded if a branch calls an overloaded participant."""
        memory_is_scarce = self._load.memory_use(self._settings) >= 0.5
        overloaded = self._participants.overloaded_participants(self._elapsed(), memory_is_scarce)
        if not overloaded:
            return
        for branch in branches:
            # The dispatcher moves a backlog of deliveries to the journal.
            if not branch.is_delivery and (found := overloaded.get(branch.participant)):
                raise _overloaded(found.reason, found.retry_after_ms)

    def on_admitted(self) -> None:
        """Count a new transaction."""
        self._limiter.on_admitted(self._elapsed())

    def _answers(self, participant: str) -> int:
        attempts = self._stats.attempts[participant]
        return sum(count for (_, result), count in attempts.items() if result is not None)


def _overloaded(reason: str, retry_after_ms: int) -> Overloaded:
    message = f"{reason}. The transaction was not started; retry after {retry_after_ms} ms."
    return Overloaded(message, retry_after_ms)
