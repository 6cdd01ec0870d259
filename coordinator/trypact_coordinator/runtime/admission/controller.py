"""Admission control for new transactions.

The transactions in memory and the records in flight to the journal have fixed limits, and
`ParticipantOverloadDetector` rejects transactions that name an overloaded participant. Requests for
existing transactions are not subject to admission control.
"""

from collections.abc import Callable

from trypact_coordinator.core.errors import Overloaded
from trypact_coordinator.core.transaction import BranchSpec
from trypact_coordinator.runtime.admission.participant_overload import ParticipantOverloadDetector
from trypact_coordinator.runtime.dispatch.dispatcher import QueueStatus
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.stats import RuntimeStats

# Clients add their own back-off with jitter.
RETRY_AFTER_MS = 100
# The sweeper resumes one page for each pass through the queue of records. With a full queue, that
# is less than new transactions add, so retries, deadlines and delays would be later and later.
# Admission therefore pauses until the sweeper has caught up, but for at most this many pages.
SWEEPER_PRIORITY_PAGES = 32


class AdmissionController:
    """Rejects new transactions under overload, with a retry delay.

    Args:
        load: current number of transactions and records.
        settings: the limits.
        stats: has the number of answers of each participant.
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
        self._participants = ParticipantOverloadDetector(
            stats.attempts.keys,
            queue_status,
            self._answers,
            settings.participant_concurrency - settings.participant_reserved,
            settings.participant_queue_max,
        )

    def overload(self) -> Overloaded | None:
        """Return the error for all new transactions, or None while they are admitted."""
        load, settings = self._load, self._settings
        if load.active_transactions >= settings.max_active_transactions:
            reason = "Too many transactions are active"
        elif load.active_bytes >= settings.active_bytes_max:
            mebibytes = settings.active_bytes_max >> 20
            reason = f"The payloads of the active transactions exceed {mebibytes} MiB"
        elif load.records_in_flight >= settings.records_in_flight_max:
            if load.sweeper_is_behind:
                load.sweeper_priority_pages = SWEEPER_PRIORITY_PAGES
            reason = "The coordinator is overloaded"
        elif load.sweeper_priority_pages:
            reason = "The coordinator is overloaded"
        else:
            return None
        return _overloaded(reason, RETRY_AFTER_MS)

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

    def _answers(self, participant: str) -> int:
        attempts = self._stats.attempts[participant]
        return sum(count for (_, result), count in attempts.items() if result is not None)


def _overloaded(reason: str, retry_after_ms: int) -> Overloaded:
    message = f"{reason}. The transaction was not started; retry after {retry_after_ms} ms."
    return Overloaded(message, retry_after_ms)
