"""The records of polls share commits, but delay no request."""

import asyncio

from msgspec.structs import replace
from trypact_coordinator.core.events import Answer, Ok, Pending
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Decision, Operation, Spec
from trypact_coordinator.core.validation import fingerprint
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.transactions.group_commit import LAZY_DELAY
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.one_coordinator import PAY, SETTINGS, run


async def place(coordinator: Coordinator, xid: str) -> None:
    spec = Spec(xid, "order", 600_000, fingerprint("order", 600_000, (PAY,)))
    await coordinator.initiators.execute(spec, (PAY,), WaitUntil.PENDING)


def test_polls_share_a_commit_although_their_answers_arrive_one_by_one():
    async def answer(call: Call) -> Answer:
        await asyncio.sleep(0.02 * int(call.xid) if call.attempt > 1 else 0)
        return Pending()

    async def scenario(coordinator: Coordinator) -> None:
        await asyncio.gather(*(place(coordinator, str(number)) for number in range(8)))
        batches = coordinator.stats.batch_records
        commits, records = batches.count, batches.total

        await asyncio.sleep(7)

        assert (batches.count - commits, batches.total - records) == (1, 8)

    run(scenario, answer)


def test_withdrawal_does_not_wait_for_the_delay_of_a_polls_record():
    polled = asyncio.Event()

    async def answer(call: Call) -> Answer:
        if call.attempt > 1:
            polled.set()
        return Pending() if call.operation is Operation.TRY else Ok()

    async def scenario(coordinator: Coordinator) -> None:
        await place(coordinator, "x")
        await polled.wait()
        await asyncio.sleep(2 * LAZY_DELAY)

        async with asyncio.timeout(2 * LAZY_DELAY):
            tx = await coordinator.initiators.rollback("x", "withdrawn", (), WaitUntil.DECIDED)

        assert tx.decision is Decision.CANCEL

    run(scenario, answer)


def test_records_of_polls_do_not_keep_memory_full():
    async def answer(call: Call) -> Answer:
        return Pending()

    async def scenario(coordinator: Coordinator) -> None:
        for number in range(60):
            await place(coordinator, str(number))

        full_ms = 0
        for _ in range(1_400):
            await asyncio.sleep(0.005)
            full_ms += 5 * (len(coordinator) == 10)

        assert 0 < full_ms <= 100

    run(scenario, answer, replace(SETTINGS, max_active_transactions=10))
