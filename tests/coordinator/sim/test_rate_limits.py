"""The rate and the order of limited calls, and the pause, against a provider that counts them."""

import asyncio
from functools import partial
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import InvalidArgument, JournalUnavailable, UnknownParticipant
from trypact_coordinator.core.events import (
    DatabaseChosen,
    PauseCommand,
    Pending,
    ResumeCommand,
    Retry,
)
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import BranchSpec, Decision, EntryKind, Kind
from trypact_coordinator.ports import RateLimit, RateSchedule
from trypact_coordinator.runtime.dispatch.shared_rate import SharedRate
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.server.monitoring.alerts import Alerts

from tests.coordinator.sim.providers import HOLD, MAIL, PAGE, PAY, REFUND, Lab, in_lab, run_lab

pytestmark = [pytest.mark.long, pytest.mark.one_case]

# A backlog of ten transactions is a quarter of this memory.
SMALL = {"max_active_transactions": 40, "participant_concurrency": 8}
# Fewer periodic jobs, for tests that last for hours.
QUIET = {"sweep_every_ms": 10_000, "lease_ms": 1 << 30, "renewal_interval_max_ms": 60_000}


# ---------------------------------------------------------------- the rate


@in_lab(allowed=1_000)
async def test_limit_has_the_lowest_rate_of_its_name_at_its_own_participant(lab: Lab) -> None:
    await lab.register("psp", "2", mail=RateLimit("api", 4))
    await lab.register("shop", ship=RateLimit("api", 1))

    await lab.backlog(20), await lab.backlog(20, MAIL), await asyncio.sleep(5)

    assert lab.served() == 20
    rates = {each.key: each.per_second for each in lab.coordinator.pacing.statuses()}
    assert rates == {"psp/api": 4, "shop/api": 1}


@in_lab()
async def test_calls_are_evenly_spaced_after_an_idle_time_and_an_outage(lab: Lab) -> None:
    await asyncio.sleep(30)
    await lab.backlog(60), await asyncio.sleep(2)
    await lab.restart(after_s=10), await asyncio.sleep(5)

    assert (lab.served(), lab.rejected) == (60, 0)
    assert min(b - a for (a, _), (b, _) in pairwise(lab.sent)) >= 0.1


@in_lab(declared=8, requests={"refund": 3})
async def test_call_counts_as_the_requests_of_its_action(lab: Lab) -> None:
    await lab.backlog(20), await lab.backlog(20, MAIL), await asyncio.sleep(10.5)

    assert (lab.served(), lab.rejected) == (40, 0)
    assert lab.sent[-1][0] - lab.sent[0][0] > 9.5


@pytest.mark.parametrize("coordinators", [1, 2])
@pytest.mark.parametrize(
    "branch", [REFUND, replace(PAY, after=(), pivot=True)], ids=["message", "pivot"]
)
def test_choice_of_a_database_is_free(branch: BranchSpec, coordinators: int) -> None:
    async def scenario(lab: Lab) -> None:
        lab.intercept = lambda call: None if call.database else DatabaseChosen(call.xid[-1])
        await lab.backlog(50, branch), await asyncio.sleep(5.5)

        assert (lab.served(), lab.rejected) == (50, 0)

    run_lab(scenario, coordinators=coordinators)


@pytest.mark.parametrize(
    ("coordinators", "per_second", "count"),
    [(3, 8, 20), (3, 200, 80), pytest.param(8, 8, 100, marks=pytest.mark.soak)],
)
def test_coordinators_share_the_rate_in_bursts(
    coordinators: int, per_second: int, count: int
) -> None:
    async def scenario(lab: Lab) -> None:
        for busy in (range(coordinators), [1]):
            await asyncio.gather(*(lab.backlog(count, at=at) for at in busy))
            await asyncio.sleep(1.05 * len(busy) * count / per_second + 0.2)

            assert (lab.served(), lab.rejected) == (len(lab.began_at), 0)

    run_lab(scenario, coordinators=coordinators, declared=per_second, allowed=per_second * 5 // 4)


@in_lab(coordinators=2, declared=9)
async def test_buyers_precede_the_backlog_of_another_coordinator(lab: Lab) -> None:
    await lab.backlog(100), await lab.buyers(6, 10, at=1)

    assert lab.longest_wait("order") < 2
    assert lab.served("refund") > 20
    assert (lab.rejected, lab.turned_away) == (0, {})


@in_lab(coordinators=3, declared=8, requests={"refund": 2})
async def test_buyer_waits_less_than_two_seconds_beside_bursts_at_all_coordinators(
    lab: Lab,
) -> None:
    buyers = asyncio.gather(*(lab.buyers(0.4, 30, at=at) for at in range(3)))
    for count in (30, 2, 10):
        await asyncio.gather(*(lab.backlog(count, at=at) for at in range(3)))
        await asyncio.sleep(10)
    await buyers

    assert lab.served("order") > 20
    assert lab.longest_wait("order") < 2
    assert (lab.rejected, lab.turned_away) == (0, {})


@pytest.mark.parametrize("coordinators", [1, 2])
def test_buyers_do_not_starve_calls_with_several_requests(coordinators: int) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.backlog(30), await lab.buyers(12, 1)
        served = lab.served("refund")

        await lab.buyers(12, 6)

        assert lab.served("refund") - served >= 5
        assert lab.rejected == 0

    run_lab(scenario, coordinators=coordinators, declared=8, requests={"refund": 3})


@pytest.mark.usefixtures("silent_log")
@pytest.mark.parametrize("error", [JournalUnavailable("down"), ValueError("a bug")], ids=repr)
def test_calls_continue_after_reservations_have_failed(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(lab: Lab) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(SharedRate, "_try_to_reserve", AsyncMock(side_effect=error))
            await lab.backlog(5), await asyncio.sleep(2)
        assert lab.served() == 0

        await asyncio.sleep(2)
        assert (lab.served(), lab.rejected) == (5, 0)

    run_lab(scenario, coordinators=2)


@in_lab(coordinators=2, declared=0.001)
async def test_raised_rate_shortens_the_time_that_is_already_reserved(lab: Lab) -> None:
    await lab.backlog(3), await lab.backlog(3, at=1), await asyncio.sleep(2)
    assert lab.served() == 1

    await lab.set_rate(8, "api"), await asyncio.sleep(2)

    assert (lab.served(), lab.rejected) == (6, 0)


@in_lab(coordinators=2)
async def test_calls_continue_after_the_clock_of_the_journal_was_set_back(lab: Lab) -> None:
    ahead = lab.store.now_us() + 3_600 * SECOND
    lab.store.put(RateSchedule("psp/api", ahead + SECOND, 10, ahead))

    await lab.backlog(5), await asyncio.sleep(2)

    assert lab.served() == 5


# ---------------------------------------------------------------- operators


@pytest.mark.parametrize("coordinators", [1, 2])
def test_pause_covers_queued_calls_and_outlasts_a_restart_and_a_deploy(coordinators: int) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.backlog(80, at=coordinators - 1), await asyncio.sleep(0.1)
        await lab.set_rate(0)
        calls = len(lab.calls)
        await asyncio.sleep(2), await lab.restart(), await lab.register("psp", "2")
        await asyncio.sleep(5)
        assert len(lab.calls) == calls < 80

        await lab.set_rate(None), await asyncio.sleep(12)
        assert lab.served() == 80

    run_lab(
        scenario, coordinators=coordinators, declared=0, allowed=1_000, participant_concurrency=2
    )


@pytest.mark.parametrize("coordinators", [1, 2])
def test_rate_of_a_limit_outlasts_a_release_that_does_not_declare_it(coordinators: int) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.set_rate(0, "api"), await lab.backlog(20, at=coordinators - 1)
        await lab.register("psp"), await asyncio.sleep(5)
        await lab.restart(), await asyncio.sleep(30)
        assert lab.calls == []
        (status,) = lab.coordinator.pacing.statuses()
        assert str(status).startswith("psp/api (no longer declared) is paused")

        await lab.set_rate(2, "api"), await asyncio.sleep(5)
        assert 3 <= lab.served() <= 6
        await lab.set_rate(None, "api"), await asyncio.sleep(3)
        assert lab.served() == 20
        assert lab.coordinator.pacing.statuses() == []

    run_lab(scenario, coordinators=coordinators, allowed=1_000, requests={"refund": 2})


@in_lab()
async def test_pause_of_a_limit_spares_an_action_that_moves_to_another_one(lab: Lab) -> None:
    await lab.set_rate(0, "api"), await lab.backlog(3)
    await lab.register("psp", refund=RateLimit("fallback", 5)), await asyncio.sleep(3)
    assert lab.served() == 3


@in_lab(allowed=1_000)
async def test_rate_of_a_participant_caps_its_declared_limits(lab: Lab) -> None:
    def rates() -> list[str]:
        return [str(each) for each in lab.coordinator.pacing.statuses()]

    await lab.set_rate(50, "api"), await lab.set_rate(20)
    assert rates() == [
        "psp allows 20 requests a second",
        "psp/api allows 20 requests a second instead of 10",
    ]
    await lab.set_rate(None)
    assert rates() == ["psp/api allows 50 requests a second instead of 10"]
    await lab.set_rate(None, "api")
    assert rates() == ["psp/api allows 10 requests a second"]


@in_lab()
async def test_invalid_rates_and_names_are_rejected(lab: Lab) -> None:
    for rate in (-1, 0.0009, 100_001, float("nan"), float("inf")):
        with pytest.raises(InvalidArgument, match="or 0 for a pause"):
            await lab.set_rate(rate)
    with pytest.raises(InvalidArgument, match=r"that psp declares \(api\), got 'apl'"):
        await lab.set_rate(0, "apl")
    for name in ("pps", "psp/api"):
        with pytest.raises(UnknownParticipant):
            await lab.coordinator.rates.set(name, "", 0)
    await lab.set_rate(0.001), await lab.set_rate(100_000)


@in_lab()
async def test_waiting_call_of_a_paused_transaction_is_not_sent(lab: Lab) -> None:
    command = partial(lab.coordinator.operators.run_command, "refund-9")
    await lab.backlog(10), await command(PauseCommand("ada", "a mistake")), await asyncio.sleep(5)
    assert (lab.served(), "refund-9" in lab.served_at) == (9, False)

    await command(ResumeCommand("ada", "no mistake")), await asyncio.sleep(1)
    assert (lab.calls[-1].xid, lab.calls[-1].attempt) == ("refund-9", 1)


@in_lab(declared=0.02, **QUIET)
async def test_queue_that_lasts_has_one_alert_even_across_a_restart(lab: Lab) -> None:
    events: list[tuple[int, str, str]] = []

    class Webhook:
        redact = str

        async def send(self, message_id: str, at: int, body: dict[str, str]) -> None:
            events.append((round(lab.now / 60), body["event"], body["summary"]))

    await lab.backlog(25)
    for minute in range(25):
        await (lab.restart(60) if minute == 17 else asyncio.sleep(60))
        await asyncio.sleep(1)
        coordinator = lab.coordinator
        await Alerts(coordinator.objects, coordinator, coordinator.clock, Webhook(), "").check()

    summary = "Calls wait for the rate limit psp/api"
    assert events == [(15, "begun", summary), (21, "resolved", summary)]


# ---------------------------------------------------------------- the order


@in_lab()
async def test_buyers_go_first_and_leave_a_share_to_refunds(lab: Lab) -> None:
    await lab.backlog(60), await lab.buyers(2, 3)
    assert lab.longest_wait("order") < 0.4

    since = lab.now
    await lab.buyers(20, 3)
    assert 9 <= lab.requests_since(since, "refund") <= 12


@in_lab()
async def test_transactions_of_different_names_take_turns(lab: Lab) -> None:
    for n in range(100):
        await lab.begin(f"renewal-{n}", HOLD, PAY, timeout=3_600)

    await lab.buyers(2, 5)

    assert lab.longest_wait("order") < 1
    assert 40 < lab.served("renewal") < 100


@in_lab()
async def test_failing_calls_delay_no_healthy_ones(lab: Lab) -> None:
    locked = {f"order-locked{n}" for n in range(30)} | {f"refund-locked{n}" for n in range(30)}
    lab.intercept = lambda call: Retry(100) if call.xid in locked else None
    for xid in sorted(locked):
        branch = REFUND if xid.startswith("refund") else replace(PAY, after=())
        await lab.begin(xid, branch, timeout=1_800)
    await asyncio.sleep(15)
    lab.began_at.clear()

    await lab.backlog(2), await lab.buyers(3, 5)

    assert lab.longest_wait("order") < 1
    assert lab.longest_wait("refund") < 1


@in_lab(declared=2)
async def test_wake_moves_a_waiting_poll_to_the_front(lab: Lab) -> None:
    for n in range(20):
        await lab.begin(f"order-{n}", HOLD, PAGE, timeout=1_800)
    await asyncio.sleep(15)
    *_, xid = sorted(
        (xid for xid, _ in lab.coordinator.pacing.waiting_branches()), key=lab.served_at.get
    )
    lab.paid.add(xid)

    await lab.coordinator.initiators.wake(xid, "pay"), await asyncio.sleep(1.2)

    assert [tx.xid for tx in lab.stored() if tx.decided] == [xid]


# ---------------------------------------------------------------- waiting


@in_lab(evict_after_ms=1 << 40)
async def test_hour_for_a_report_counts_from_the_first_pending(lab: Lab) -> None:
    lab.intercept = lambda call: Pending()
    await lab.set_rate(0), await lab.backlog(1), await lab.coordinator.aging.advance(3_700 * SECOND)
    await lab.set_rate(None), await lab.coordinator.aging.advance(3_500 * SECOND)
    assert not lab.stored()[0].stuck

    await lab.coordinator.aging.advance(500 * SECOND)
    assert lab.stored()[0].stuck


@pytest.mark.parametrize("options", [{}, SMALL], ids=["in memory", "in the journal"])
def test_waiting_costs_no_attempt_and_no_budget(options: dict[str, int]) -> None:
    async def scenario(lab: Lab) -> None:
        lab.intercept = lambda call: Retry(100) if call.attempt < 3 else None
        notice = BranchSpec("sms", Kind.NOTICE, "psp.mail", attempts_max=3, retry_for_ms=5_000)
        await lab.backlog(15, notice)
        await lab.backlog(15, replace(PAY, after=(), retry_for_ms=5_000, attempts_max=3))
        await asyncio.sleep(1), await lab.set_rate(0), await asyncio.sleep(30)
        await lab.set_rate(None), await asyncio.sleep(25)

        assert (lab.served(), len(lab.calls)) == (30, 90)

    run_lab(scenario, **options)


@in_lab()
async def test_transaction_is_rejected_only_if_its_own_try_would_wait_too_long(lab: Lab) -> None:
    pivot, later = replace(HOLD, pivot=True), replace(PAY, retry_for_ms=1_000)
    await lab.set_rate(0)

    await lab.begin("short", HOLD, PAY, timeout=239)
    await lab.begin("budget", HOLD, replace(PAY, retry_for_ms=59_000), timeout=1_800)
    await lab.begin("patient", HOLD, replace(PAY, retry_for_ms=60_000), timeout=240)
    await lab.begin("forward", pivot, replace(later, retry_for_ms=0), timeout=5)
    await lab.begin("delivery", HOLD, REFUND, timeout=5)
    assert sorted(lab.turned_away) == ["budget", "short"]

    await lab.set_rate(None)
    for n in range(100):
        await lab.begin(f"pay-{n}", replace(PAY, after=(), retry_for_ms=5_000))
    await lab.begin("other", HOLD, later)
    assert 50 <= lab.turned_away["pay"] <= 65
    assert "other" in lab.began_at


@pytest.mark.parametrize("is_tried", [False, True])
def test_cancel_passes_a_pause_only_if_its_try_was_never_sent(is_tried: bool) -> None:
    async def scenario(lab: Lab) -> None:
        if is_tried:
            # The decision is stored, and the restart loses the answer.
            await lab.begin("order", replace(PAY, after=())), await lab.set_rate(0)
            await lab.coordinator.initiators.rollback("order", "", (), WaitUntil.DECIDED)
            await lab.restart()
        else:
            await lab.begin("order", HOLD, PAY, timeout=30), await lab.set_rate(0)
        await asyncio.sleep(31)

        calls = [f"{call.operation.name} {call.branch_id}" for call in lab.calls]
        assert calls == (["TRY pay"] if is_tried else ["TRY hold", "CANCEL pay", "CANCEL hold"])

    run_lab(scenario)


@pytest.mark.parametrize("event", ["eviction", "restart", "restart after its Try"])
def test_cancel_of_a_try_that_has_waited_in_the_journal(event: str) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.set_rate(0)
        for n in range(14):
            await lab.begin(f"order-{n:02}", HOLD, PAY, timeout=240), await asyncio.sleep(0.1)
        await asyncio.sleep(2)
        (tx,) = lab.stored("order-13")
        assert tx.branch("pay").is_unsent_try
        calls = lambda: [c.operation.name for c in lab.calls if c.xid == tx.xid]  # noqa: E731
        if is_tried := event == "restart after its Try":
            # The restart loses the answer.
            arrived = asyncio.Event()
            lab.intercept = lambda call: arrived.set() if call.xid == tx.xid else None
            await lab.set_rate(None), await arrived.wait(), await lab.set_rate(0)
        if event != "eviction":
            await lab.restart()
        await lab.coordinator.initiators.rollback(tx.xid, "", (), WaitUntil.DECIDED)
        await asyncio.sleep(10)

        assert calls() == (["TRY", "TRY"] if is_tried else ["TRY", "CANCEL", "CANCEL"])

    run_lab(scenario, **SMALL)


@pytest.mark.parametrize("ending", ["deadline", "rollback", "restart", "resumption"])
def test_pivot_is_marked_as_sent_only_when_its_call_can_leave(ending: str) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.set_rate(0)
        await lab.begin("order", HOLD, replace(PAY, pivot=True), timeout=240)
        await asyncio.sleep(5)
        if ending == "rollback":
            await lab.coordinator.initiators.rollback("order", "", (), WaitUntil.SETTLED)
        elif ending == "restart":
            await lab.restart()
        await asyncio.sleep(0 if ending == "resumption" else 250)
        await lab.set_rate(None), await asyncio.sleep(1)

        (tx,) = lab.stored()
        is_paid = ending == "resumption"
        assert (tx.decision is Decision.CONFIRM, lab.served(), tx.due_at) == (
            is_paid,
            is_paid,
            None,
        )

    run_lab(scenario)


@in_lab(**SMALL, **QUIET)
async def test_backlog_waits_in_the_journal_with_one_timeline_entry(lab: Lab) -> None:
    await lab.set_rate(0)
    for _ in range(4):
        await lab.backlog(15), await asyncio.sleep(2)
    await asyncio.sleep(1_500)
    assert len(lab.coordinator) <= 15
    entries = [
        [each.kind for each in tx.timeline].count(EntryKind.RATE_LIMITED) for tx in lab.stored()
    ]
    assert max(entries) == 1
    assert max(tx.version for tx in lab.stored()) < 40

    await lab.set_rate(None), await asyncio.sleep(320)
    assert (lab.served(), len(lab.calls), lab.rejected) == (60, 60, 0)
    assert not any(tx.stuck for tx in lab.stored())


@in_lab(declared=0.001)
async def test_action_without_a_limit_is_neither_delayed_nor_recorded_more_often(lab: Lab) -> None:
    await lab.begin("before", HOLD), await lab.backlog(5)
    await lab.set_rate(0), await lab.begin("during", HOLD), await asyncio.sleep(0.1)

    before, during = lab.stored("before") + lab.stored("during")
    assert (during.settled, during.version) == (True, before.version)


@pytest.mark.parametrize("coordinators", [1, 2])
def test_clock_of_a_test_moves_the_limit(coordinators: int) -> None:
    async def scenario(lab: Lab) -> None:
        await lab.backlog(10)
        began_at = lab.now

        await lab.coordinator.aging.advance(350 * SECOND)
        assert lab.served() == 4
        await lab.coordinator.aging.advance(1_000 * SECOND)
        assert (lab.served(), lab.now - began_at < 2) == (10, True)

    run_lab(scenario, coordinators=coordinators, declared=0.01, allowed=100, evict_after_ms=1 << 40)


@pytest.mark.soak
@pytest.mark.timeout(900)
@in_lab(declared=8)
async def test_buyer_waits_less_than_two_seconds_beside_a_backlog_of_50_000(lab: Lab) -> None:
    for _ in range(50):
        await lab.backlog(1_000), await asyncio.sleep(0.3)
    await asyncio.sleep(30)

    since = lab.now
    await lab.buyers(1, 120)

    assert lab.longest_wait("order") < 2
    assert lab.requests_since(since) > 7.5 * 120
    assert len(lab.coordinator) < 7_000
    assert (lab.rejected, lab.turned_away) == (0, {})
    assert not any(tx.stuck for tx in lab.stored())
