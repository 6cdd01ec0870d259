"""Orders that wait for a payment, in the real coordinator on virtual time.

They leave its memory between their polls, which the transcripts of the core cannot show.
"""

import asyncio

import pytest
from trypact_coordinator.core.errors import AlreadyCancelled, UnknownBranch
from trypact_coordinator.core.events import Answer, Ok, Pending, Unknown
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Failure,
    Kind,
    Operation,
    Spec,
    Transaction,
)
from trypact_coordinator.core.validation import fingerprint
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.directed import Setup, run_scenario, tcc

ORDER = (
    tcc("stock"),
    BranchSpec("pay", Kind.SAGA, "shop.do", after=("stock",)),
    BranchSpec("ship", Kind.SAGA, "shop.do", after=("pay",)),
)
POLL = (Operation.TRY, "pay")
PROVIDER_IS_DOWN = Unknown("the provider is down", Failure.HANDLER_FAILED)


async def place(setup: Setup, timeout_s: int = 600, order: tuple[BranchSpec, ...] = ORDER) -> None:
    """Place the order "x", and let it leave memory. Its next poll is three seconds later."""
    setup.answers[POLL] = Pending(b"page")
    timeout_ms = timeout_s * 1000
    spec = Spec("x", "order", timeout_ms, fingerprint("order", timeout_ms, order))
    await setup.coordinator.initiators.execute(spec, order, WaitUntil.PENDING)
    await asyncio.sleep(2)
    assert "x" not in setup.coordinator._driver


async def decision(setup: Setup) -> Decision:
    return (await setup.coordinator.initiators.get("x")).decision


async def withdraw(setup: Setup, timeout_s: float | None = None) -> tuple[Transaction, float]:
    """Return the reply to a withdrawal, and the seconds that it took."""
    began_at = setup.loop.time()
    initiators = setup.coordinator.initiators
    tx = await initiators.rollback("x", "withdrawn", (), WaitUntil.OUTCOME, timeout_s=timeout_s)
    return tx, setup.loop.time() - began_at


def test_wake_survives_a_crash_after_its_reply():
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.hanging.add(POLL)
        assert await setup.coordinator.initiators.wake("x", "pay") == (Decision.UNDECIDED, True)
        setup.hanging.clear()
        setup.answers[POLL] = Ok()

        await setup.restart()

        await asyncio.sleep(1)
        assert await decision(setup) is Decision.CONFIRM

    run_scenario(scene)


def test_woken_call_is_retried_with_back_off_although_that_exceeds_the_time_to_eviction():
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.answers[POLL] = PROVIDER_IS_DOWN
        await setup.coordinator.initiators.wake("x", "pay")
        await asyncio.sleep(10)

        setup.answers[POLL] = Ok()

        await asyncio.sleep(1)
        assert await decision(setup) is Decision.CONFIRM

    run_scenario(scene)


def test_flood_of_wakes_causes_one_call_a_second():
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.calls.clear()

        for _ in range(100):
            await setup.coordinator.initiators.wake("x", "shop.do")
            await asyncio.sleep(0.05)

        assert setup.calls in ([POLL] * 5, [POLL] * 6)
        await asyncio.sleep(2)
        assert "x" not in setup.coordinator._driver

    run_scenario(scene)


def test_late_webhook_succeeds_even_when_the_order_is_pruned():
    async def scene(setup: Setup) -> None:
        initiators = setup.coordinator.initiators
        await place(setup)
        await initiators.report("x", "pay", Operation.TRY, Ok())
        await asyncio.sleep(2)
        setup.calls.clear()

        assert await initiators.wake("x", "pay") == (Decision.CONFIRM, False)
        with pytest.raises(UnknownBranch):
            await initiators.wake("x", "pya")
        await setup.coordinator.writer._journal.prune(setup.coordinator.clock.now(), 10)
        assert (await initiators.get("x")).pruned
        assert await initiators.wake("x", "pay") == (Decision.CONFIRM, False)
        assert await initiators.report("x", "pay", Operation.TRY, Ok()) == (Decision.CONFIRM, False)
        assert not setup.calls

    run_scenario(scene)


@pytest.mark.parametrize("answer", [Pending(), PROVIDER_IS_DOWN], ids=["pending", "failing"])
def test_new_instance_causes_no_early_poll(answer: Answer):
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.answers[POLL] = answer
        await asyncio.sleep(4)
        assert setup.calls.count(POLL) == 2

        instance = Instance("shop", "next", "shop", (("do", tuple(Kind)),), 0)
        await setup.coordinator.registration.register(instance)

        await asyncio.sleep(5)
        assert setup.calls.count(POLL) == 2

    run_scenario(scene)


@pytest.mark.parametrize(
    ("answer", "expected"), [(Ok(), Decision.CONFIRM), (Pending(), Decision.CANCEL)]
)
def test_last_poll_decides_when_an_outage_has_passed_the_deadline(
    answer: Answer, expected: Decision
):
    async def scene(setup: Setup) -> None:
        await place(setup, timeout_s=8)
        await setup.coordinator.stop(0)
        setup.answers[POLL] = answer
        await asyncio.sleep(3_600)

        await setup.restart()

        await asyncio.sleep(2)
        assert (await decision(setup), setup.calls.count(POLL)) == (expected, 2)

    run_scenario(scene)


def test_extension_survives_a_crash_and_has_a_last_poll():
    async def scene(setup: Setup) -> None:
        await place(setup, timeout_s=3)
        await setup.coordinator.initiators.extend("x", 10_000)
        await setup.restart()
        await asyncio.sleep(7)

        setup.answers[POLL] = Ok()

        await asyncio.sleep(2)
        assert await decision(setup) is Decision.CONFIRM

    run_scenario(scene)


def test_extension_is_rejected_after_the_deadline():
    async def scene(setup: Setup) -> None:
        await place(setup, timeout_s=3)
        await asyncio.sleep(1.01)

        with pytest.raises(AlreadyCancelled, match="the deadline passed"):
            await setup.coordinator.initiators.extend("x", 10_000)

    run_scenario(scene)


def test_withdrawal_waits_for_the_reservation_but_not_for_the_refund():
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.hanging.add((Operation.CANCEL, "pay"))

        tx, seconds = await withdraw(setup)

        assert [each.state.name for each in tx.branches] == ["CANCELLED", "CANCELLING", "CANCELLED"]
        assert seconds < 0.1

    run_scenario(scene)


@pytest.mark.parametrize(
    ("first_refund", "wallet_state"),
    [(Ok(), "CANCELLED"), (PROVIDER_IS_DOWN, "CANCELLED"), (Pending(), "TRIED")],
)
def test_withdrawal_waits_for_a_saga_step_unless_a_refund_delays_it(
    first_refund: Answer, wallet_state: str
):
    order = (
        BranchSpec("wallet", Kind.SAGA, "shop.do"),
        BranchSpec("pay", Kind.SAGA, "shop.do", after=("wallet",)),
    )

    async def scene(setup: Setup) -> None:
        await place(setup, order=order)
        setup.answers[Operation.CANCEL, "pay"] = first_refund
        withdrawing = asyncio.create_task(withdraw(setup))
        await asyncio.sleep(0.005)
        assert withdrawing.done() == (first_refund is not PROVIDER_IS_DOWN)
        setup.answers[Operation.CANCEL, "pay"] = Ok()

        tx, seconds = await withdrawing

        assert (tx.branches[0].state.name, round(seconds)) == (wallet_state, 0)

    run_scenario(scene)


def test_withdrawal_waits_for_a_saga_step_beside_a_pending_refund():
    order = (BranchSpec("wallet", Kind.SAGA, "shop.do"), BranchSpec("pay", Kind.SAGA, "shop.do"))

    async def scene(setup: Setup) -> None:
        await place(setup, order=order)
        setup.answers[Operation.CANCEL, "pay"] = Pending()
        setup.coordinator._driver._policy.action_timeouts_ms["shop.do"] = 60_000
        setup.hanging.add((Operation.CANCEL, "wallet"))

        _, seconds = await withdraw(setup, timeout_s=2)

        assert round(seconds) == 1

    run_scenario(scene)


@pytest.mark.parametrize(("timeout_s", "expected_s"), [(None, 5), (20, 5), (2, 1)])
def test_withdrawal_succeeds_in_time_when_a_cancel_hangs(timeout_s: int | None, expected_s: int):
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.coordinator._driver._policy.action_timeouts_ms["shop.do"] = 60_000
        setup.hanging.add((Operation.CANCEL, "stock"))

        tx, seconds = await withdraw(setup, timeout_s)

        assert (tx.decision, round(seconds)) == (Decision.CANCEL, expected_s)

    run_scenario(scene)


def test_withdrawal_waits_for_only_one_answer_when_a_cancel_fails():
    async def scene(setup: Setup) -> None:
        await place(setup)
        setup.answers[Operation.CANCEL, "stock"] = PROVIDER_IS_DOWN

        tx, seconds = await withdraw(setup)

        assert tx.branches[0].reason == PROVIDER_IS_DOWN.error
        assert seconds < 0.1

    run_scenario(scene)
