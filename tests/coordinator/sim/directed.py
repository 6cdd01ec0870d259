"""One real coordinator on virtual time, whose participant answers as a test directs."""

import asyncio
import random
from typing import Any

from msgspec.structs import replace
from trypact._shared.testing.virtual_loop import wait_forever
from trypact_coordinator.core.errors import ShuttingDown
from trypact_coordinator.core.events import Answer, Ok
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Kind,
    Operation,
)
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.testing.crashable_coordinator import report_positions
from trypact_coordinator.transport.loopback import LoopbackTransport

from tests.coordinator.sim.process import POLICY, SETTINGS
from tests.support.shared_store import SharedStore
from tests.support.virtual_loop import StandaloneLoop


class Setup:
    """One coordinator, and one participant with answers set by the test."""

    def __init__(self, loop: StandaloneLoop, heartbeat_timeout_ms: int) -> None:
        self._heartbeat_timeout_ms = heartbeat_timeout_ms
        self.clock_offset_us = 1_000_000_000
        self.store = SharedStore(lambda: self.clock_offset_us + loop.now_us)
        self.store.put(Instance("shop", "i", "shop", (("do", tuple(Kind)),), 0))
        self.answers: dict[tuple[Operation, str], Answer] = {}
        self.hanging: set[tuple[Operation, str]] = set()
        self.calls: list[tuple[Operation, str]] = []
        # The time of the first call of each operation.
        self.first_called_at: dict[tuple[Operation, str], int] = {}
        self.loop = loop
        self.coordinator = self._coordinator()

    def _coordinator(self) -> Coordinator:
        return Coordinator(
            MemoryJournal(self.store),
            LoopbackTransport({"shop": self.serve}),
            "term",
            JournalClock(lambda: self.loop.now_us * 1000),
            replace(POLICY, pending_poll_interval_ms=5_000),
            replace(SETTINGS, heartbeat_timeout_ms=self._heartbeat_timeout_ms),
        )

    async def restart(self) -> None:
        """Replace the coordinator without a clean stop."""
        self.coordinator._driver.fail_all(ShuttingDown())
        await self.coordinator.stop(0)
        self.store.crash()
        self.coordinator = self._coordinator()
        await self.coordinator.start("the next one")
        report_positions(self.coordinator)

    async def serve(self, call: Call) -> Answer:
        key = (call.operation, call.branch_id)
        self.calls.append(key)
        self.first_called_at.setdefault(key, self.coordinator.clock.now())
        if key in self.hanging:
            await wait_forever()
        return self.answers.get(key, Ok(b"done"))


def run_scenario(scene: Any, heartbeat_timeout_ms: int = SETTINGS.heartbeat_timeout_ms) -> None:
    loop = StandaloneLoop(random.Random(1), lambda: None)

    async def main() -> None:
        setup = Setup(loop, heartbeat_timeout_ms)
        await setup.coordinator.start("test")
        await scene(setup)
        await setup.coordinator.stop(0)

    async def end() -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    try:
        loop.run_until_complete(main())
    finally:
        loop.run_until_complete(end())
        loop.close()


def tcc(branch_id: str, *after: str) -> BranchSpec:
    return BranchSpec(branch_id, Kind.TCC, "shop.do", after=after)
