"""A restore of the journal that no operator marks, and that only the fences show.

The coordinators start after all deadlines have passed. The initiators stay away until the loss is
recorded, because their retries would add the missing records.
"""

import asyncio

from trypact.fence._rules import Status
from trypact_coordinator.core.transaction import Transaction
from trypact_coordinator.testing.crashable_coordinator import CoordinatorCrashed

from tests.coordinator.sim.lost_commits import LostCommits
from tests.coordinator.sim.process import Process

_DOWNTIME_S = 11
# The fences fail a fifth of their requests, and the retries have a back-off.
_DETECTION_S_MAX = 300
_AFTER_DECISION = (Status.CONFIRMED, Status.CANCELLED, Status.DELIVERED)


class UnmarkedRestore(LostCommits):
    """If no call has followed the lost commits, another detector reports the loss."""

    option = " --unmarked-restore"
    _is_down = _is_unnoticed = False

    async def _detect_loss(self) -> None:
        if not self._fences_show_loss():
            await super()._detect_loss()
            return
        self.note("the restore is not marked")
        self._is_down = self._is_unnoticed = True
        # Calls continue during the check, so a stuck call is paused only once the loss is recorded.
        self.oracle.held = frozenset()
        await asyncio.sleep(_DOWNTIME_S)
        self._is_down = False
        for _ in range(_DETECTION_S_MAX * 10):
            if self.store.loss:
                break
            await asyncio.sleep(0.1)
        self.oracle.check(bool(self.store.loss), "I9", "the loss was not detected")
        stuck = (tx for tx in self.rows() if tx.decided and tx.stuck and not tx.paused)
        self.oracle.held = frozenset(tx.xid for tx in stuck if tx.epoch <= self.store.lost_epoch)
        self._is_unnoticed = False

    def _fences_show_loss(self) -> bool:
        rows = [(key[0], row) for site in self.sites.values() for key, row in site.fence.items()]
        return bool(self.rows()) and any(
            _lacks_record(self.oracle.durable(xid), row.status) for xid, row in rows
        )

    async def start_process(self) -> None:
        if self._is_down:
            await asyncio.sleep(0.1)
        else:
            await super().start_process()

    def process(self) -> Process:
        if self._is_unnoticed:
            raise CoordinatorCrashed
        return super().process()

    def _check_bounds(self) -> None:
        # Faults last longer here than in other runs, and each failed heartbeat delays a takeover.
        if self._is_unnoticed:
            self._without_holder_since.clear()
        super()._check_bounds()


def _lacks_record(tx: Transaction | None, status: Status) -> bool:
    # After its pivot was sent, a transaction has no deadline, and repeats its decision by itself.
    return tx is None or (status in _AFTER_DECISION and not (tx.decided or tx.pivot_sent))
