"""Connects the comparison and the repair, and runs the parts of them that need no operator."""

import asyncio
from collections.abc import Callable

import structlog

from trypact_coordinator.core.errors import CoordinatorError, JournalError
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.ports import Clock, Journal
from trypact_coordinator.runtime.driver import Driver
from trypact_coordinator.runtime.periodic_task import repeat
from trypact_coordinator.runtime.reconciliation.comparison import Comparer
from trypact_coordinator.runtime.reconciliation.fences import Fences
from trypact_coordinator.runtime.reconciliation.repair import Repairer
from trypact_coordinator.runtime.settings import RuntimeSettings

log = structlog.get_logger(__name__)


class Reconciler:
    """Recovers lost decisions, and compares a sample of recent transactions periodically.

    Args:
        journal: is compared.
        driver: steps its transactions.
        fences: of their participants.
        clock: the journal's time.
        policy: of the core.
        settings: the intervals.
        position: see `Membership.position`. Only the first coordinator compares samples.
    """

    def __init__(
        self,
        journal: Journal,
        driver: Driver,
        fences: Fences,
        clock: Clock,
        policy: Policy,
        settings: RuntimeSettings,
        position: Callable[[], tuple[int, int]],
    ) -> None:
        self._settings = settings
        self._position = position
        self._taken_over = asyncio.Event()
        self.comparer = Comparer(journal, fences, clock)
        self.repairer = Repairer(journal, driver, fences, clock, policy)

    def on_taken_over(self) -> None:
        """Search the new shards for transactions in doubt."""
        self.repairer.search_again()
        self._taken_over.set()

    async def run(
        self, has_lost_history: bool, on_fatal: Callable[[CoordinatorError], None]
    ) -> None:
        """Run until cancelled, or until the lease has ended."""
        tasks = [self._sample_periodically(on_fatal)]
        if has_lost_history:
            interval_s = self._settings.inspect_in_doubt_every_ms / 1000
            recover = self.repairer.recover_decisions
            tasks.append(repeat(recover, interval_s, on_fatal, self._taken_over))
        await asyncio.gather(*tasks)

    async def _sample_periodically(self, on_fatal: Callable[[CoordinatorError], None]) -> None:
        interval_s = self._settings.reconcile_every_ms / 1000
        await asyncio.sleep(interval_s)
        await repeat(self._sample, interval_s, on_fatal)

    async def _sample(self) -> None:
        if self._position()[0] != 0:
            self.comparer.sampled = ()
            return
        try:
            await self.comparer.sample()
        except JournalError:
            raise
        except Exception:
            # No transaction depends on the sample. A fatal error would stop every coordinator in
            # turn, because the next one then compares the same rows.
            log.exception("comparison of a sample failed; will retry")
