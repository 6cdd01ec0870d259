"""Calls the callbacks of written records.

Closed-loop clients synchronise: all of them wait for the journal, then for participants, then for
initiators, while the other stages are idle. When at least `LOCKSTEP_MIN` transactions of a batch
were also in the previous one, half of the callbacks are called a turn of the event loop later. The
halves then stay apart, and participants process one while the coordinator processes the other.

With PostgreSQL and 64 clients this raises the throughput by 18 %, and the coordinator's CPU per
transaction by 8 %. Decision 0016 has all measurements, including loads that do not gain.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

import structlog

from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.ports import Write, WriteStatus

log = structlog.get_logger(__name__)

WriteResult = WriteStatus | JournalError
WriteCallback = Callable[[WriteResult], None]

# Below the minimum, the cost of twice as many messages exceeds the gain. Above the maximum, the
# calls of a batch need several messages anyway.
LOCKSTEP_MIN = 12
LOCKSTEP_MAX = 128


class Submission(NamedTuple):
    """A record that was submitted to the group commit."""

    write: Write
    callback: WriteCallback


class BatchNotifier:
    """Calls the callbacks of batches.

    Args:
        on_notified: called with the last write id of a batch after all its callbacks.
    """

    def __init__(self, on_notified: Callable[[int], None]) -> None:
        self._on_notified = on_notified
        self._loop = asyncio.get_running_loop()
        # The forced transactions of the previous batch that had at least `LOCKSTEP_MIN`.
        self._previous_xids: set[str] = set()

    def notify(
        self, batch: Sequence[Submission], results: Sequence[WriteResult], is_last: bool
    ) -> None:
        """Call the callbacks of a batch, in one or two turns of the event loop.

        `is_last` is whether the queue was empty when the batch was written. Otherwise other
        transactions already keep the stages busy.
        """
        written = list(zip(batch, results, strict=True))
        if not written:
            return
        last_id = batch[-1].write.write_id
        if self._is_lockstep(batch, is_last):
            forced = [each for each in written if each[0].write.record.forced]
            lazy = [each for each in written if not each[0].write.record.forced]
            _call(lazy + forced[::2])
            self._loop.call_soon(self._call_last, forced[1::2], last_id)
        else:
            self._call_last(written, last_id)

    def _is_lockstep(self, batch: Sequence[Submission], is_last: bool) -> bool:
        xids = {each.write.record.transaction.xid for each in batch if each.write.record.forced}
        # Smaller batches are ignored, so that single transactions do not hide a lockstep.
        if len(xids) < LOCKSTEP_MIN:
            return False
        repeated = len(xids & self._previous_xids)
        self._previous_xids = xids
        return is_last and repeated >= LOCKSTEP_MIN and len(xids) <= LOCKSTEP_MAX

    def _call_last(self, written: Sequence[tuple[Submission, WriteResult]], last_id: int) -> None:
        _call(written)
        self._on_notified(last_id)


def _call(written: Sequence[tuple[Submission, WriteResult]]) -> None:
    for submission, result in written:
        try:
            submission.callback(result)
        except Exception as error:  # a bug in one callback must not affect the others
            xid = submission.write.record.transaction.xid
            log.critical("callback of a written record failed", xid=xid, exc_info=error)
