"""Connects the comparison and the repair, and runs the parts of them that need no operator."""

import asyncio
from collections.abc import Callable

from trypact_coordinator.core.policy import Policy
from trypact_coordinator.ports import Clock, Journal
from trypact_coordinator.runtime.reconciliation.comparison import Comparer
from trypact_coordinator.runtime.reconciliation.fences import Fences
from trypact_coordinator.runtime.reconciliation.repair import Repairer
from trypact_coordinator.runtime.transactions.driver import Driver


class Reconciler:
    """Recovers lost decisions, and compares a sample of recent transactions periodically.

    Args:
        journal: is compared.
        driver: steps its transactions.
        fences: of their participants.
        clock: the journal's time.
        policy: of the core.
        position: see `Membership.position`. Only the first coordinator compares samples.
    """

    def __init__(
        self,
        journal: Journal,
        driver: Driver,
        fences: Fences,
        clock: Clock,
        policy: Policy,
        position: Callable[[], tuple[int, int]],
    ) -> None:
        self._position = position
        # Set when shards were taken over.
        self.wake = asyncio.Event()
        self.comparer = Comparer(journal, fences, clock)
        self.repairer = Repairer(journal, driver, fences, clock, policy)

    def on_taken_over(self) -> None:
        """Search the new shards for transactions in doubt."""
        self.repairer.search_again()
        self.wake.set()

    async def sample(self) -> None:
        """Compare a sample of recent transactions, if this coordinator is the first one."""
        if self._position()[0] == 0:
            await self.comparer.sample()
        else:
            self.comparer.sampled = ()
