"""Scenarios of the real coordinator in virtual time that random seeds rarely produce."""

import asyncio

import pytest
from msgspec.structs import replace
from trypact_coordinator.core import polls
from trypact_coordinator.core.events import Ok, Pending, Unknown
from trypact_coordinator.core.sentences import cancel_reason
from trypact_coordinator.core.transaction import (
    AnswerKind,
    BranchSpec,
    BranchState,
    Kind,
    Operation,
    Spec,
    State,
)
from trypact_coordinator.core.validation import fingerprint
from trypact_coordinator.journal.memory import MemoryJournal
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.testing.crashable_coordinator import report_positions

from tests.coordinator.sim.directed import Setup, run_scenario, tcc

INTERACTIVE = Spec("x", "order", 60_000, fingerprint("order", 60_000, ()), interactive=True)


def test_unrecorded_try_is_cancelled_after_eviction():
    """The report of `a` causes the Try of `b`, without a record."""

    async def scene(setup: Setup) -> None:
        coordinator = setup.coordinator
        setup.answers[Operation.TRY, "a"] = Pending()
        await coordinator.initiators.begin(INTERACTIVE)
        tries = []
        for branch in (tcc("a"), tcc("b", "a")):
            call = coordinator.initiators.try_branch("x", INTERACTIVE, branch)
            tries.append(asyncio.ensure_future(call))
            await asyncio.sleep(0.1)
        await coordinator.initiators.report("x", "a", Operation.TRY, Ok(b"late"))
        for tried, _ in await asyncio.gather(*tries):
            assert tried.state is BranchState.TRIED
        coordinator._driver._drop(coordinator._driver._transactions["x"])
        tx = await coordinator.initiators.rollback("x", "changed my mind", (), WaitUntil.SETTLED)
        assert tx.state is State.CANCELLED
        assert (Operation.CANCEL, "a") in setup.calls
        assert (Operation.CANCEL, "b") in setup.calls

    run_scenario(scene)


def test_repeated_registration_loads_the_transaction():
    async def scene(setup: Setup) -> None:
        coordinator = setup.coordinator
        await coordinator.initiators.begin(INTERACTIVE)
        for branch in (tcc("a"), tcc("b", "a")):
            await coordinator.initiators.try_branch("x", INTERACTIVE, branch)
        coordinator._driver._drop(coordinator._driver._transactions["x"])
        repeated, _ = await coordinator.initiators.try_branch("x", INTERACTIVE, tcc("b", "a"))
        assert repeated.state is BranchState.TRIED

    run_scenario(scene)


def test_idle_coordinator_detects_a_newer_owner():
    async def scene(setup: Setup) -> None:
        setup.store.crash()
        await MemoryJournal(setup.store).open("another")
        async with asyncio.timeout(2):
            error = await setup.coordinator.fatal
        assert error.reason == "OWNERSHIP_LOST"

    run_scenario(scene)


@pytest.mark.soak
def test_reservation_end_cancels_a_transaction_without_initiator():
    """The reservation ends after 30 minutes, and the deadline would be after a day."""

    async def scene(setup: Setup) -> None:
        day_ms, minutes_us = 86_400_000, 60_000_000
        spec = replace(INTERACTIVE, timeout_ms=day_ms, fingerprint=fingerprint("order", day_ms, ()))
        ends_at = setup.coordinator.clock.now() + 30 * minutes_us
        setup.answers[Operation.TRY, "a"] = Ok(b"seat 17", ends_at)
        await setup.coordinator.initiators.try_branch("x", spec, tcc("a"))
        await asyncio.sleep(60)
        await setup.restart()
        await asyncio.sleep(28 * 60)
        assert (Operation.CANCEL, "a") not in setup.calls
        tx = await setup.coordinator.initiators.wait("x", WaitUntil.SETTLED)
        assert tx.state is State.CANCELLED
        late_us = setup.coordinator.clock.now() - ends_at
        assert 0 <= late_us < minutes_us

    run_scenario(scene)


@pytest.mark.soak
def test_delayed_message_is_delivered_after_restarts():
    """The delay is kept in the journal across three restarts."""

    async def scene(setup: Setup) -> None:
        close = BranchSpec("close", Kind.MESSAGE, "shop.do", delay_ms=30 * 60_000)
        branches = (tcc("a"), close)
        spec = Spec("y", "order", 1000, fingerprint("order", 1000, branches))
        await setup.coordinator.initiators.execute(spec, branches, WaitUntil.SETTLED)
        decided_at = setup.coordinator.clock.now()
        for _ in range(3):
            await asyncio.sleep(9 * 60)
            await setup.restart()
        assert (Operation.DELIVER, "close") not in setup.calls
        setup.answers[Operation.DELIVER, "close"] = Unknown("still closing")
        await asyncio.sleep(4 * 60)
        await setup.restart()
        assert setup.first_called_at[Operation.DELIVER, "close"] >= decided_at + 30 * 60_000_000
        del setup.answers[Operation.DELIVER, "close"]
        await asyncio.sleep(2 * 60)
        durable = setup.store.transactions["y"][0].branch("close")
        assert durable.state is BranchState.DELIVERED

    run_scenario(scene)


@pytest.mark.soak
def test_delayed_delivery_is_not_kept_in_memory():
    async def scene(setup: Setup) -> None:
        notice = BranchSpec("n", Kind.NOTICE, "shop.do", delay_ms=3_600_000)
        branches = (tcc("a"), notice)
        spec = Spec("y", "order", 1000, fingerprint("order", 1000, branches))
        tx = await setup.coordinator.initiators.execute(spec, branches, WaitUntil.SETTLED)
        assert tx.state is State.CONFIRMED
        await asyncio.sleep(1)
        assert "y" not in setup.coordinator._driver
        await asyncio.sleep(3_600)
        assert (Operation.DELIVER, "n") in setup.calls

    run_scenario(scene)


async def keep_confirm_pending(setup: Setup) -> None:
    """A Confirm is PENDING for an hour; check the number of its calls, and of its records."""
    setup.answers[Operation.CONFIRM, "a"] = Pending()
    branches = (tcc("a"),)
    spec = Spec("y", "order", 1000, fingerprint("order", 1000, branches))
    await setup.coordinator.initiators.execute(spec, branches, WaitUntil.DECIDED)
    await asyncio.sleep(3_600)
    assert setup.calls.count((Operation.CONFIRM, "a")) <= 20, "the Confirm was called too often"
    timeline = setup.store.transactions["y"][0].timeline
    assert len([entry for entry in timeline if entry.answer is AnswerKind.PENDING]) == 1
    await setup.coordinator.initiators.report("y", "a", Operation.CONFIRM, Ok())
    assert (
        await setup.coordinator.initiators.wait("y", WaitUntil.SETTLED)
    ).state is State.CONFIRMED


@pytest.mark.soak
def test_pending_confirm_is_called_at_growing_intervals():
    run_scenario(keep_confirm_pending)


@pytest.mark.soak
def test_scenario_detects_pending_polls_without_back_off(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(
        polls, "pending_poll_us", lambda policy, *_: policy.pending_poll_interval_ms * 1000
    )
    with pytest.raises(AssertionError, match="the Confirm was called too often"):
        run_scenario(keep_confirm_pending)


HOUR_US = 3_600_000_000


@pytest.mark.parametrize("idle_s", [0, 3])
@pytest.mark.parametrize("step_us", [HOUR_US, 59_990_000, -100_000_000])
def test_new_transaction_is_confirmed_when_the_clock_has_stepped(step_us: int, idle_s: int):
    """Without an idle time, the reply to its first record reveals the step."""

    async def scene(setup: Setup) -> None:
        coordinator = setup.coordinator
        setup.clock_offset_us += step_us
        await asyncio.sleep(idle_s)
        branches = (replace(tcc("a"), attempts_max=1), tcc("b", "a"))
        for xid in ("first", "second"):
            spec = Spec(xid, "order", 60_000, fingerprint("order", 60_000, branches))
            tx = await coordinator.initiators.execute(spec, branches, WaitUntil.SETTLED)
            assert tx.state is State.CONFIRMED, cancel_reason(tx)

    run_scenario(scene, heartbeat_timeout_ms=15_000)


def test_idle_coordinator_follows_a_step_of_the_clock():
    """Otherwise the heartbeats that it receives are expired for all other coordinators."""

    async def scene(setup: Setup) -> None:
        setup.clock_offset_us += HOUR_US
        await asyncio.sleep(3)
        assert setup.coordinator.clock.now() == setup.store.now_us()

    run_scenario(scene)


@pytest.mark.parametrize("started_after_s", [0, 5])
def test_new_coordinator_continues_the_time_of_the_others(started_after_s: int):
    """Otherwise a participant that follows the first one rejects all its Tries as too late."""

    async def scene(setup: Setup) -> None:
        first, second = setup.coordinator, setup._coordinator()
        await asyncio.sleep(0.1)
        setup.clock_offset_us -= 600_000_000
        await asyncio.sleep(started_after_s)
        await second.start("second")
        for _ in range(100):
            assert 0 <= first.clock.now() - second.clock.now() <= 500_000
            await asyncio.sleep(0.3)
        await first.stop(0)
        setup.coordinator = second
        await asyncio.sleep(5)
        assert second.clock.now() - setup.store.now_us() > 590_000_000

    run_scenario(scene)


def test_coordinators_agree_when_one_has_missed_a_short_step_of_the_clock():
    async def scene(setup: Setup) -> None:
        first, second = setup.coordinator, setup._coordinator()
        await second.start("second")
        await asyncio.sleep(0.1)
        setup.clock_offset_us += HOUR_US
        await first.initiators.begin(INTERACTIVE)
        setup.clock_offset_us -= HOUR_US
        await asyncio.sleep(2)
        assert first.clock.now() > setup.store.now_us() + HOUR_US / 2
        assert 0 <= first.clock.now() - second.clock.now() <= 500_000
        await second.stop(0)

    run_scenario(scene)


def test_transaction_keeps_its_timeout_when_the_clock_steps_before_its_first_try():
    async def scene(setup: Setup) -> None:
        report_positions(setup.coordinator)
        await setup.coordinator.initiators.begin(INTERACTIVE)
        began_us = setup.loop.now_us
        setup.clock_offset_us += HOUR_US
        tx = await setup.coordinator.initiators.wait("x", WaitUntil.SETTLED)
        assert setup.loop.now_us - began_us == pytest.approx(60_000_000, abs=1_000_000)
        assert cancel_reason(tx) == "the deadline passed"

    run_scenario(scene)


def test_cancel_names_the_clock_when_its_step_skips_the_deadline():
    """The reservation ends after the deadline, but may have ended during the step."""

    async def scene(setup: Setup) -> None:
        coordinator = setup.coordinator
        report_positions(coordinator)
        ends_at = coordinator.clock.now() + 120_000_000
        setup.answers[Operation.TRY, "a"] = Ok(b"", expires_at_us=ends_at)
        await coordinator.initiators.try_branch("x", INTERACTIVE, tcc("a"))
        setup.clock_offset_us += HOUR_US
        tx = await coordinator.initiators.wait("x", WaitUntil.SETTLED)
        assert cancel_reason(tx) == "the journal's clock was set forward beyond the deadline"

    run_scenario(scene)


def test_pivot_is_retried_beside_failing_confirms_when_memory_is_scarce():
    """The Confirms have no response, and use all capacity for retries at the pivot's next call."""

    async def scene(setup: Setup) -> None:
        coordinator = setup.coordinator
        pivot = BranchSpec("pivot", Kind.SAGA, "shop.do", pivot=True)
        setup.hanging = {(Operation.CONFIRM, "a"), (Operation.TRY, "pivot")}
        requests = []
        # Waiting requests keep the transactions in memory.
        for xid, branch in (("x", tcc("a")), ("y", tcc("a")), ("z", pivot)):
            spec = Spec(xid, "order", 60_000, fingerprint("order", 60_000, (branch,)))
            request = coordinator.initiators.execute(spec, (branch,), WaitUntil.SETTLED)
            requests.append(asyncio.ensure_future(request))
        await asyncio.sleep(1)
        for _ in range(10):
            setup.calls.clear()
            await asyncio.sleep(3)
            assert (Operation.TRY, "pivot") in setup.calls
            assert coordinator.operators.queue_status("shop").is_unresponsive
        setup.hanging.clear()
        await asyncio.gather(*requests)

    run_scenario(scene)
