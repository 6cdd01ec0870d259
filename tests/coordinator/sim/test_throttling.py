"""A provider answers 429 above its rate, and its participant has declared no limit."""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import Overloaded
from trypact_coordinator.core.events import Answer, Ok, Pending, Retry
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Failure, Operation, Spec
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.one_coordinator import NOTE, PAY, run
from tests.coordinator.sim.open_load import SETTINGS, now

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]

TOO_MANY = Retry(1_000, "429", Failure.OVERLOADED)


class Provider:
    """Counts requests in a sliding window of a second. The Try of an "unpaid" order is pending."""

    def __init__(self) -> None:
        self.allowed = 10_000
        self.done_at: dict[str, float] = {}
        self._window: deque[float] = deque()

    async def __call__(self, call: Call) -> Answer:
        await asyncio.sleep(0.02)
        while self._window and self._window[0] <= now() - 1:
            self._window.popleft()
        if len(self._window) >= self.allowed:
            return TOO_MANY
        self._window.append(now())
        if call.operation is Operation.TRY and call.xid.startswith("unpaid"):
            return Pending()
        self.done_at[call.xid] = now()
        return Ok()


async def start(
    coordinator: Coordinator, xid: str, branch: BranchSpec, timeout_s: int = 60
) -> None:
    spec = Spec(xid, "order", 1_000 * timeout_s, b"f")
    await coordinator.initiators.execute(spec, (branch,), WaitUntil.BEGUN)


async def buy(coordinator: Coordinator, xid: str) -> float | None:
    """Return how long a buyer has waited for a confirmation; None after a rejection."""
    began, branch = now(), replace(PAY, retry_for_ms=10_000)
    try:
        await coordinator.initiators.execute(
            Spec(xid, "order", 60_000, b"f"), (branch,), WaitUntil.DECIDED
        )
    except Overloaded:
        return None
    assert (await coordinator.initiators.get(xid)).decision is Decision.CONFIRM, xid
    return now() - began


Start = Callable[[Coordinator, int], Awaitable[None]]
BACKLOGS: dict[str, Start] = {
    "messages": lambda coordinator, n: start(
        coordinator, f"note-{n}", replace(NOTE, delay_ms=2000)
    ),
    "polls": lambda coordinator, n: start(coordinator, f"unpaid-{n}", PAY, timeout_s=600),
    "cancels": lambda coordinator, n: start(coordinator, f"unpaid-{n}", PAY, timeout_s=3),
}


@pytest.mark.parametrize(
    ("backlog", "allowed"), [("messages", 10), ("messages", 2), ("polls", 10), ("cancels", 10)]
)
def test_backlog_cancels_no_order_and_leaves_nothing_stuck(backlog: str, allowed: int) -> None:
    provider, chance = Provider(), random.Random(1)

    async def scenario(coordinator: Coordinator) -> None:
        await asyncio.gather(*(BACKLOGS[backlog](coordinator, n) for n in range(30 * allowed)))
        await asyncio.sleep(1)
        provider.allowed = allowed
        buyers = []
        async with asyncio.TaskGroup() as group:
            for number in range(10 * allowed):
                await asyncio.sleep(chance.expovariate(allowed / 5))
                buyers.append(group.create_task(buy(coordinator, f"order-{number}")))
        await asyncio.sleep(30)

        waits = [wait for each in buyers if (wait := each.result()) is not None]
        assert len(waits) >= 0.9 * len(buyers)
        assert max(waits) < 7
        assert not any(coordinator.stats.stuck_branches.values())
        assert len(provider.done_at) == len(waits) + (0 if backlog == "polls" else 30 * allowed)

    run(scenario, provider, SETTINGS)


@pytest.mark.parametrize(
    ("answer", "delay_max_s"), [(Retry(1_000, "locked"), 0.1), (TOO_MANY, 2)], ids=["plain", "429"]
)
def test_rejections_for_one_customer_hardly_delay_others(answer: Retry, delay_max_s: float) -> None:
    provider, began = Provider(), {}

    async def rejects_one(call: Call) -> Answer:
        return answer if call.xid.startswith("rejected") else await provider(call)

    async def scenario(coordinator: Coordinator) -> None:
        await asyncio.gather(*(start(coordinator, f"rejected-{n}", NOTE) for n in range(50)))
        for number in range(400):
            began[f"healthy-{number}"] = now()
            await start(coordinator, f"healthy-{number}", NOTE)
            await asyncio.sleep(0.05)
        await asyncio.sleep(delay_max_s)

    run(scenario, rejects_one, SETTINGS)

    assert max(provider.done_at[xid] - at for xid, at in began.items()) < delay_max_s


def test_exhausted_quota_makes_a_branch_stuck_after_64_rejections() -> None:
    calls = []

    async def rejects_all(call: Call) -> Answer:
        calls.append(call)
        return TOO_MANY

    async def scenario(coordinator: Coordinator) -> None:
        await start(coordinator, "note", NOTE)
        await coordinator._driver.wait("note", lambda tx: tx.stuck)

    run(scenario, rejects_all, SETTINGS)

    assert len(calls) == 64
