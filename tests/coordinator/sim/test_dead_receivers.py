"""A backlog of messages to a dead receiver rejects no transaction, and is delivered later."""

import asyncio
import random
from collections.abc import Sequence

import pytest
from trypact._shared.testing.virtual_loop import wait_forever
from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Failure, Kind, Spec
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.ports import AppendResult, DueTransaction, Instance, Write
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.testing.crashable_coordinator import CrashableCoordinator, CrashableJournal
from trypact_coordinator.transport.loopback import EndpointHandler

from tests.support.marks import soak_except
from tests.support.virtual_loop import StandaloneLoop

SETTINGS = RuntimeSettings(
    max_active_transactions=100,
    participant_concurrency=8,
    sweep_page_size=8,
)
# Before the restart of the coordinator, and again after it.
ORDERS = 2 * SETTINGS.max_active_transactions
ORDER = (
    BranchSpec("stock", Kind.TCC, "stock.reserve"),
    BranchSpec("points", Kind.MESSAGE, "points.add"),
)
STOCK = Instance("stock", "1", "stock", (("reserve", (Kind.TCC,)),), 0, call_keys=("key",))
POINTS = Instance("points", "1", "points", (("add", (Kind.MESSAGE,)),), 0)


pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]


class DiskJournal(CrashableJournal):
    """A journal that reads faster than it writes."""

    async def due(self, now: int, after: tuple[int, str], limit: int) -> Sequence[DueTransaction]:
        await asyncio.sleep(0.001)
        return await super().due(now, after, limit)

    async def append(self, batch: Sequence[Write]) -> AppendResult:
        await asyncio.sleep(0.02)
        return await super().append(batch)


async def accepts(call: Call) -> Answer:
    return Ok()


async def refuses_connections(call: Call) -> Answer:
    return Unknown("UNAVAILABLE: Connection refused", Failure.UNREACHABLE)


async def never_answers(call: Call) -> Answer:
    return await wait_forever()


async def order_during_outage(loop: StandaloneLoop, dead_receiver: EndpointHandler) -> None:
    store = MemoryStore(lambda: 1_000_000_000 + loop.now_us)
    store.put(STOCK)
    store.put(POINTS)
    endpoints = {"stock": accepts, "points": dead_receiver}
    xids, received = [], set()

    async def start_and_order() -> CrashableCoordinator:
        journal = DiskJournal(store)
        process = CrashableCoordinator(
            "test", loop, journal, endpoints, Policy(), SETTINGS, lambda line: None
        )
        assert await process.start()
        for _ in range(ORDERS):
            await process.coordinator.registry.renew("stock", "1")
            spec = Spec(f"order-{len(xids)}", "order", 60_000, b"content")
            xids.append(spec.xid)
            tx = await process.coordinator.initiators.execute(spec, ORDER, WaitUntil.SETTLED)
            assert tx.decision is Decision.CONFIRM
            await asyncio.sleep(0.05)
        return process

    async def receives(call: Call) -> Answer:
        received.add(call.xid)
        return Ok()

    (await start_and_order()).crash("with a backlog")
    store.crash()
    # The whole backlog is due at the next start.
    await asyncio.sleep(120)
    coordinator = (await start_and_order()).coordinator

    endpoints["points"] = receives
    await coordinator.registry.register(POINTS)
    await asyncio.sleep(15)
    assert received == set(xids)
    assert not (await coordinator.operators.backlog()).open


@pytest.mark.parametrize(
    "dead_receiver", soak_except([refuses_connections, never_answers], never_answers)
)
def test_coordinator_admits_transactions_when_messages_exceed_its_memory(
    dead_receiver: EndpointHandler,
) -> None:
    loop = StandaloneLoop(random.Random(1))
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(order_during_outage(loop, dead_receiver))
