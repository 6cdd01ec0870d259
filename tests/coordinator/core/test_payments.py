"""Orders that are paid later, in the cases that a transcript cannot express."""

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.limits import TIMELINE_ENTRIES_MAX
from trypact_coordinator.core.events import (
    Answered,
    DecideCommand,
    Inspected,
    Ok,
    Pending,
    Recovered,
    Refused,
    Reported,
    Retry,
    TimerFired,
    WakeCommand,
    Woken,
)
from trypact_coordinator.core.extensions import is_in_grace
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step import step
from trypact_coordinator.core.transaction import (
    BranchSpec,
    Decision,
    Failure,
    FenceStatus,
    Kind,
    Operation,
)
from trypact_coordinator.journal.codec import decode, encode_progress, encode_spec

from tests.coordinator.server.scenario import MONEY, SECOND, STARTED, STOCK, Scenario

TRY, CANCEL = Operation.TRY, Operation.CANCEL
PAY = BranchSpec("pay", Kind.SAGA, "shop.pay")
PAGE = Pending(b"page")
WAKE = Woken("pay")


@pytest.mark.parametrize(("held_s", "decision"), [(10, Decision.CANCEL), (40, Decision.CONFIRM)])
def test_last_ok_after_an_outage_confirms_only_while_its_reservation_lasts(
    held_s: int, decision: Decision
):
    scenario = Scenario(STOCK).apply(Recovered(2), 30)

    scenario.answers("stock", TRY, Ok(expires_at_us=STARTED + held_s * SECOND))

    assert scenario.tx.decision is decision


def test_refused_pivot_keeps_no_provisional_result():
    scenario = Scenario(replace(PAY, pivot=True)).answers("pay", TRY, PAGE)

    scenario.apply(Reported("pay", TRY, Refused("card_declined")))

    assert (scenario.tx.decision, scenario.tx.branches[0].result) == (Decision.CANCEL, b"")


@pytest.mark.parametrize(
    ("fence", "decision"),
    [
        (FenceStatus.CANCEL_PENDING, Decision.CANCEL),
        (FenceStatus.CANCELLED, Decision.CANCEL),
        (FenceStatus.TRIED, Decision.CANCEL),
        (FenceStatus.TRIED, Decision.CONFIRM),
    ],
)
def test_provisional_result_is_not_taken_for_a_result_that_the_journal_has_lost(
    fence: FenceStatus, decision: Decision
):
    scenario = Scenario(replace(PAY, retry_for_ms=10_000), policy=Policy(lost_epoch=1))
    scenario.answers("pay", TRY, PAGE).apply(Recovered(2)).apply(Inspected((("pay", fence),)))

    if not scenario.tx.decided:
        named = ("pay",) if decision is Decision.CONFIRM else ()
        scenario.apply(DecideCommand("ada", "test", decision, branch_ids=named))

    assert (scenario.tx.decision, scenario.tx.branches[0].result) == (decision, b"")


def pending_refund() -> Scenario:
    scenario = Scenario(PAY, STOCK).answers("pay", TRY, Ok()).answers("stock", TRY, Refused("no"))
    return scenario.answers("pay", CANCEL, Pending())


def test_wake_of_a_refused_refund_waits_for_a_second():
    scenario = pending_refund().apply(WAKE, 2).answers("pay", CANCEL, Refused("refund_failed"))

    assert not scenario.apply(WAKE, 0.9).tx.branches[0].in_flight
    assert scenario.apply(TimerFired(), 0.1).tx.branches[0].in_flight


def test_stuck_refund_is_still_polled_and_woken():
    scenario = pending_refund().apply(TimerFired(), 86_400).answers("pay", CANCEL, Pending())
    assert scenario.tx.stuck

    scenario.apply(TimerFired(), 4 * 3_600).answers("pay", CANCEL, Pending())
    scenario.apply(WAKE, 2).answers("pay", CANCEL, Ok())

    assert not scenario.tx.is_open


def test_wake_of_a_refund_is_stored():
    tx = pending_refund().apply(WAKE).tx

    assert tx.branches[0].woken_attempt
    assert decode(tx.xid, encode_spec(tx), encode_progress(tx)) == tx


@pytest.mark.parametrize("is_woken", [True, False], ids=["woken", "with a budget"])
def test_poll_waits_for_a_full_queue_instead_of_a_back_off(is_woken: bool):
    pay = PAY if is_woken else replace(PAY, retry_for_ms=10_000)
    scenario = Scenario(pay, policy=Policy()).answers("pay", TRY, Pending())
    scenario.apply(WAKE if is_woken else TimerFired(), 5)

    scenario.answers("pay", TRY, Retry(10_000, "the queue is full", Failure.QUEUE_FULL))

    assert scenario.tx.branches[0].due_at == scenario.now + 10 * SECOND


def test_pending_try_has_a_last_poll_when_a_reservation_shortens_the_deadline():
    scenario = Scenario(PAY, STOCK, policy=Policy(pending_poll_interval_ms=300_000))
    scenario.answers("pay", TRY, PAGE)

    scenario.answers("stock", TRY, Ok(expires_at_us=STARTED + 30 * SECOND))

    assert scenario.tx.branches[0].due_at == STARTED + 20 * SECOND


def woken_at_the_deadline(stock: Ok) -> Scenario:
    """Return an order whose webhook has come after its last poll, and whose provider is slow."""
    scenario = Scenario(STOCK, PAY).answers("stock", TRY, stock).answers("pay", TRY, PAGE)
    scenario.apply(TimerFired(), 50).answers("pay", TRY, PAGE)
    return scenario.apply(WAKE, 8).apply(TimerFired(), 2)


def test_deadline_waits_for_the_call_of_an_acknowledged_wake():
    scenario = woken_at_the_deadline(Ok()).answers("pay", TRY, Ok(), 1.5)

    assert scenario.tx.decision is Decision.CONFIRM


def test_wake_does_not_move_the_deadline_beyond_a_reservation():
    scenario = woken_at_the_deadline(Ok(expires_at_us=STARTED + 60 * SECOND))

    assert scenario.tx.decision is Decision.CANCEL


def test_wakes_get_only_one_grace_period_even_when_the_timeline_overflows():
    scenario = Scenario(PAY).answers("pay", TRY, PAGE).apply(WAKE, 59)

    for after_s in (0, 1):
        scenario.apply(TimerFired(), after_s)
        for _ in range(TIMELINE_ENTRIES_MAX * 3 // 4):
            scenario.apply(WakeCommand("ada", "test"))

    assert is_in_grace(scenario.tx)
    assert scenario.apply(TimerFired(), 60).tx.decision is Decision.CANCEL


def test_poll_that_a_reservation_makes_earlier_is_durable_before_it_is_sent():
    policy = Policy(pending_poll_interval_ms=300_000)
    scenario = Scenario(PAY, STOCK, MONEY, policy=policy).answers("pay", TRY, PAGE)
    held = Answered("stock", TRY, 1, Ok(expires_at_us=STARTED + 30 * SECOND))

    assert step(scenario.tx, held, scenario.now, policy).record.forced
