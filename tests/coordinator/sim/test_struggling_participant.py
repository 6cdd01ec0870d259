"""Retries add no load to a struggling participant, and leave it capacity for new transactions."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.events import Answer, Ok, Retry, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Failure,
    Operation,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.one_coordinator import BOOK, NOTE, SETTINGS, hangs, register, run

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]


async def execute(
    coordinator: Coordinator, xid: str, *branches: BranchSpec, until: WaitUntil = WaitUntil.DECIDED
) -> Transaction:
    return await coordinator.initiators.execute(
        Spec(xid, "order", 60_000, b"content"), branches, until
    )


@pytest.mark.parametrize("postponed", [BOOK, NOTE], ids=["confirm", "deliver"])
@pytest.mark.parametrize("reconnecting", ["bank", "other"])
def test_reconnect_ends_back_off_but_no_requested_delay(
    postponed: BranchSpec, reconnecting: str
) -> None:
    # The failing branch has the same kind, because a message would wait for a Confirm.
    failing = replace(
        postponed, id="failing", action=postponed.action.replace("bank", reconnecting)
    )
    calls = Counter[str]()

    async def answer(call: Call) -> Answer:
        if call.operation is Operation.TRY:
            return Ok()
        calls[call.branch.id] += 1
        return Unknown("?", Failure.HANDLER_FAILED) if call.branch == failing else Retry(3_600_000)

    async def scenario(coordinator: Coordinator) -> None:
        await execute(coordinator, "x", postponed, failing)
        await asyncio.sleep(30)
        assert (await coordinator.initiators.get("x")).stuck
        failures = calls["failing"]

        await register(coordinator, reconnecting)
        await asyncio.sleep(1)

        assert calls == {postponed.id: 1, "failing": failures + 1}
        await asyncio.sleep(3_570)
        assert calls[postponed.id] == 2

    run(
        scenario,
        answer,
        replace(SETTINGS, sweep_every_ms=5_000, registry_exchange_interval_ms=10**9),
    )


async def postpones() -> Answer:
    await asyncio.sleep(4.5)
    return Retry(100)


async def fails() -> Answer:
    await asyncio.sleep(4.5)
    return Unknown("?", Failure.HANDLER_FAILED)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("struggle", "memory"), [(postpones, 20_000), (fails, 20_000), (hangs, 20_000), (hangs, 100)]
)
def test_new_transactions_are_confirmed_while_confirms_keep_being_retried(
    struggle: Callable[[], Coroutine[Any, Any, Answer]], memory: int
) -> None:
    retried = Counter[str]()

    async def answer(call: Call) -> Answer:
        if call.operation is Operation.CONFIRM and call.xid.startswith("old"):
            retried[call.xid] += 1
            return await struggle()
        await asyncio.sleep(0.01)
        return Ok()

    async def scenario(coordinator: Coordinator) -> None:
        for number in range(150):
            await execute(coordinator, f"old-{number}", BOOK)
            await asyncio.sleep(2.5)
        await asyncio.sleep(10)
        retried.clear()

        for number in range(60):
            async with asyncio.timeout(3):
                tx = await execute(coordinator, f"new-{number}", BOOK, until=WaitUntil.SETTLED)
            assert tx.state is State.CONFIRMED
            await asyncio.sleep(1)

        assert retried.total() > 10

    run(scenario, answer, replace(SETTINGS, max_active_transactions=memory))


def test_confirms_that_time_out_back_off_while_tries_succeed() -> None:
    """Their timeouts make the action unresponsive, and each successful Try ends that."""
    calls = Counter[str]()

    async def answer(call: Call) -> Answer:
        if call.operation is Operation.CONFIRM and call.xid.startswith("old"):
            calls[call.xid] += 1
            return await hangs()
        return Ok()

    async def scenario(coordinator: Coordinator) -> None:
        await asyncio.gather(*(execute(coordinator, f"old-{n}", BOOK) for n in range(50)))
        for number in range(150):
            await execute(coordinator, f"new-{number}", BOOK)
            await asyncio.sleep(4)

        # The calls until a branch is stuck, one for each minute, and few after a reconnect.
        assert max(calls.values()) <= 8 + 10 + 4

    run(scenario, answer, RuntimeSettings(heartbeat_timeout_ms=10**9))
