"""A provider answers 429 above its rate, and its participant has declared no limit."""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.events import Answer, Ok, Pending, Retry
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Failure, Operation, Spec
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.one_coordinator import NOTE, PAY, run
from tests.coordinator.sim.open_load import SETTINGS, now
from tests.coordinator.sim.providers import PAGE, Lab, run_lab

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


async def buy(coordinator: Coordinator, xid: str) -> float:
    """Return how long a buyer has waited for a confirmation."""
    began, branch = now(), replace(PAY, retry_for_ms=10_000)
    spec = Spec(xid, "order", 60_000, b"f")
    await coordinator.initiators.execute(spec, (branch,), WaitUntil.DECIDED)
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


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("backlog", "allowed"),
    [
        ("messages", 2),
        ("cancels", 10),
        pytest.param("messages", 10, marks=pytest.mark.soak),
        pytest.param("polls", 10, marks=pytest.mark.soak),
    ],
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

        waits = [each.result() for each in buyers]
        assert max(waits) < 7
        assert not any(coordinator.stats.stuck_branches.values())
        assert len(provider.done_at) == len(waits) + (0 if backlog == "polls" else 30 * allowed)

    run(scenario, provider, SETTINGS)


@pytest.mark.one_case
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


@pytest.mark.one_case
@pytest.mark.parametrize("rejected", ["tries", "polls", "cancels"])
def test_rejections_for_some_customers_delay_no_other_buyer(rejected: str) -> None:
    provider = Provider()

    async def rejects_some(call: Call) -> Answer:
        is_first = call.operation is Operation.TRY and call.attempt == 1
        is_rejected = call.xid.startswith("unpaid") and (rejected == "tries" or not is_first)
        return TOO_MANY if is_rejected else await provider(call)

    async def scenario(coordinator: Coordinator) -> None:
        for number in range(30):
            await start(coordinator, f"unpaid-{number}", PAY, timeout_s=600)
            if rejected == "cancels":
                await coordinator.initiators.rollback(f"unpaid-{number}", "", (), WaitUntil.DECIDED)
        for number in range(20):
            await asyncio.sleep(0.7)
            assert await buy(coordinator, f"order-{number}") < 0.1

    run(scenario, rejects_some, SETTINGS)


@pytest.mark.parametrize("restarts", [pytest.param(False, marks=pytest.mark.soak), True])
def test_deadline_waits_for_last_polls_that_the_provider_rejects(restarts: bool) -> None:
    async def scenario(lab: Lab) -> None:
        lab.rejection = TOO_MANY
        for number in range(60):
            await lab.begin(f"paid-{number}", replace(PAGE, after=()), timeout=30)
        await asyncio.sleep(15)
        lab.allowed = 1
        lab.paid.update(lab.began_at)
        await asyncio.sleep(70)
        if restarts:
            await lab.restart(after_s=10)
        await asyncio.sleep(90)

        assert lab.decisions() == {Decision.CONFIRM: 60}

    run_lab(scenario, declared=0, allowed=1_000)


def test_last_polls_and_cancels_leave_gaps_if_the_declared_rate_is_too_high() -> None:
    async def scenario(lab: Lab) -> None:
        lab.rejection = TOO_MANY
        await lab.set_rate(1_000, "api")
        for number in range(150):
            await lab.begin(f"unpaid-{number}", replace(PAGE, after=()), timeout=3)
        await asyncio.sleep(1), await lab.set_rate(None, "api")
        lab.allowed = 10

        await lab.buyers(2, 20)

        assert (lab.longest_wait("order") < 3, lab.turned_away) == (True, {})

    run_lab(scenario, declared=20, allowed=10_000)


def test_exhausted_quota_ends_the_patience_for_a_large_backlog() -> None:
    async def scenario(lab: Lab) -> None:
        lab.rejection = TOO_MANY
        await lab.begin("unpaid", replace(PAGE, after=()), timeout=20), await asyncio.sleep(1)
        lab.allowed = 0
        await lab.backlog(100), await asyncio.sleep(290)
        assert not any(tx.stuck for tx in lab.stored("refund"))
        assert lab.decisions("unpaid") == {Decision.CANCEL: 1}

        await asyncio.sleep(30)
        assert all(tx.stuck for tx in lab.stored("refund"))

    run_lab(scenario, declared=0)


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
