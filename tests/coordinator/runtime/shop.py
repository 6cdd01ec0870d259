"""A coordinator with scripted participants, and a journal whose writes a test can hold."""

import asyncio
from collections.abc import Callable

from trypact._shared.protocol.ids import uuid7
from trypact_coordinator.core.events import (
    Ok,
    Pending,
    Refused,
    Unknown,
)
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Kind,
    Spec,
    Transaction,
)
from trypact_coordinator.core.validation import fingerprint
from trypact_coordinator.journal.memory import MemoryJournal, MemoryStore
from trypact_coordinator.ports import AppendResult, Instance, Write, WriteStatus
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.runtime.scripted import SECOND, HandTransport
from tests.support.shared_store import SharedStore

STOCK = BranchSpec("stock", Kind.TCC, "inventory.reserve", b"{}")
COUPON = BranchSpec("coupon", Kind.TCC, "coupon.use", b"{}")
SETTINGS = RuntimeSettings(max_active_transactions=3)


def spec_of(
    xid: str,
    *branches: BranchSpec,
    interactive: bool = False,
    timeout_ms: int = 60_000,
) -> Spec:
    content = fingerprint("order.submit", timeout_ms, branches)
    return Spec(xid, "order.submit", timeout_ms, content, interactive)


class GatedJournal(MemoryJournal):
    """A memory journal whose writes wait while `gate` is cleared."""

    def __init__(self, store: MemoryStore) -> None:
        super().__init__(store)
        self.gate = asyncio.Event()
        self.gate.set()
        self.called = asyncio.Event()
        self.refuse_next = False

    async def append(self, batch: list[Write]) -> AppendResult:
        self.called.set()
        await self.gate.wait()
        if self.refuse_next:
            self.refuse_next = False
            return AppendResult(tuple(WriteStatus.REJECTED for _ in batch), self.store.now_us())
        return await super().append(batch)


class ScriptedCoordinator:
    """A coordinator with three registered participants; the test gives their answers."""

    def __init__(
        self,
        settings: RuntimeSettings = SETTINGS,
        policy: Policy | None = None,
        store: MemoryStore | None = None,
        *,
        shared: bool = False,
    ) -> None:
        # The database's and the process's clock.
        self.now_us = store.now_us() if store else SECOND
        self.journal = GatedJournal(
            store or (SharedStore if shared else MemoryStore)(lambda: self.now_us)
        )
        self.transport = HandTransport()
        self.coordinator = Coordinator(
            self.journal,
            self.transport,
            uuid7(),
            JournalClock(lambda: self.now_us * 1000),
            policy or Policy(),
            settings,
        )

    async def open(self) -> None:
        await self.coordinator.start("test")
        for participant, verb, kind in (
            ("inventory", "reserve", Kind.TCC),
            ("coupon", "use", Kind.TCC),
            ("notification", "send", Kind.NOTICE),
        ):
            await self.coordinator.registry.register(
                Instance(participant, "1", f"{participant}:1", ((verb, (kind,)),), 0)
            )

    async def answer(self, answer: Ok | Refused | Unknown | Pending, calls: int = 1) -> None:
        """Answer the next calls when they are sent."""
        for _ in range(calls):
            await turns_until(lambda: self.transport.unanswered > 0)
            self.transport.answer(answer)

    def execute(
        self, xid: str, *branches: BranchSpec, until: WaitUntil = WaitUntil.SETTLED
    ) -> asyncio.Task[Transaction]:
        """Start a one-shot transaction."""
        spec = spec_of(xid, *branches)
        return asyncio.create_task(self.coordinator.initiators.execute(spec, branches, until))

    def sent(self) -> list[tuple[str, str]]:
        return [(call.branch_id, call.operation.name) for call in self.transport.sent]


async def turns_until(condition: Callable[[], bool]) -> None:
    """Run the event loop until a condition holds, for a limited number of turns."""
    for _ in range(1_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("the condition does not hold")


async def memory_is_empty(shop: ScriptedCoordinator) -> None:
    """Run the event loop until no transaction is in memory; flushes lazy records."""
    for _ in range(1000):
        if not len(shop.coordinator._driver):
            return
        await shop.coordinator.writer.flush()
        await asyncio.sleep(0)
    raise AssertionError("a transaction stays in memory")
