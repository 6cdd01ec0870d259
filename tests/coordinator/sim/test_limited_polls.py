"""A paid order is never cancelled because its poll had to wait for a rate limit."""

import asyncio

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.events import Ok, Unknown
from trypact_coordinator.core.policy import SECOND
from trypact_coordinator.core.transaction import BranchSpec, Decision, EntryKind, Kind, Operation

from tests.coordinator.sim.providers import HOLD, PAGE, Lab, in_lab, run_lab

pytestmark = pytest.mark.long

SHIP = BranchSpec("ship", Kind.SAGA, "shop.ship", after=("pay",))
LONG_LEASE = {"lease_ms": 20_000, "renewal_interval_max_ms": 5_000}


async def pause_and_pay(lab: Lab, count: int = 1, *more: BranchSpec) -> None:
    """Return at the deadline of paid and of unpaid orders, whose webhooks are lost."""
    ends_at = lab.now + 30
    for n in range(count):
        for name in ("paid", "unpaid"):
            await lab.begin(f"{name}-{n}", HOLD, PAGE, *more, timeout=30)
            await asyncio.sleep(0.2)
    await asyncio.sleep(1), await lab.set_rate(0)
    lab.paid.update(f"paid-{n}" for n in range(count))
    await asyncio.sleep(ends_at - lab.now)


def assert_decided(lab: Lab, count: int = 1) -> None:
    assert lab.decisions("paid") == {Decision.CONFIRM: count}
    assert lab.decisions("unpaid") == {Decision.CANCEL: count}


@pytest.mark.one_case
@pytest.mark.parametrize(
    "declared", [pytest.param(10, marks=pytest.mark.soak), 0], ids=["declared", "only paused"]
)
@pytest.mark.parametrize("memory", [20_000, 24], ids=["in memory", "in the journal"])
@pytest.mark.parametrize("outage", ["none", "at the deadline", "at a later end", "after the reset"])
def test_deadline_waits_through_a_pause_and_an_outage(
    outage: str, memory: int, declared: int
) -> None:
    async def scenario(lab: Lab) -> None:
        await pause_and_pay(lab, 6)
        if outage == "at the deadline":
            await lab.restart(after_s=10)
        await asyncio.sleep(110)
        if outage == "at a later end":
            await lab.restart(after_s=70)
        assert lab.decisions() == {Decision.UNDECIDED: 12}
        await lab.set_rate(None)
        if outage == "after the reset":
            await lab.restart(after_s=70)
        await asyncio.sleep(70)

        assert_decided(lab, 6)

    allowed = declared or 1_000
    settings = {"max_active_transactions": memory, "participant_concurrency": 2, **LONG_LEASE}
    run_lab(scenario, declared=declared, allowed=allowed, **settings)


@in_lab(coordinators=2)
async def test_deadline_waits_when_a_takeover_covers_the_end_of_a_grace_period(lab: Lab) -> None:
    await pause_and_pay(lab), await asyncio.sleep(59)
    lab.crash()
    await asyncio.sleep(10), await lab.set_rate(None), await asyncio.sleep(5)

    assert_decided(lab)


@pytest.mark.parametrize("count", [40, pytest.param(1_000, marks=pytest.mark.soak)])
def test_deadline_waits_for_last_polls_that_outlast_several_periods(count: int) -> None:
    async def scenario(lab: Lab) -> None:
        for n in range(count):
            await lab.begin(f"paid-{n}", HOLD, PAGE, timeout=600 if count > 40 else 30)
        await asyncio.sleep(585 if count > 40 else 15)
        await lab.set_rate(count / 200, "api")
        lab.paid.update(lab.began_at)
        await asyncio.sleep(230)

        assert lab.decisions() == {Decision.CONFIRM: count}

    run_lab(scenario, **LONG_LEASE)


@in_lab(**LONG_LEASE)
async def test_grace_periods_end_with_a_reservation_and_keep_the_timeline_short(lab: Lab) -> None:
    expires_at = lab.store.now_us() + 400 * SECOND
    lab.intercept = lambda call: Ok(b"", expires_at) if call.branch_id == "hold" else None

    await pause_and_pay(lab), await asyncio.sleep(400)

    for tx in lab.stored():
        assert tx.decision is Decision.CANCEL
        assert tx.decided_at == pytest.approx(expires_at, abs=2 * SECOND)
        assert [each.kind for each in tx.timeline].count(EntryKind.GRACE_GRANTED) == 2


@in_lab(**LONG_LEASE)
async def test_step_after_the_payment_has_time_when_a_poll_ends_a_period(lab: Lab) -> None:
    await pause_and_pay(lab, 1, SHIP), await asyncio.sleep(58)
    ships_at = lab.now + 4
    is_busy = lambda call: call.branch_id == "ship" and lab.now < ships_at  # noqa: E731
    lab.intercept = lambda call: Unknown("busy") if is_busy(call) else None

    await lab.set_rate(None), await asyncio.sleep(20)

    assert_decided(lab)


@pytest.mark.parametrize("failures", [3, 1_000])
def test_poll_that_has_waited_gets_its_retries_but_not_endless_ones(failures: int) -> None:
    async def scenario(lab: Lab) -> None:
        await pause_and_pay(lab), await asyncio.sleep(59)
        first = len(lab.calls)

        def fails(call):
            calls = sum(each.xid == call.xid for each in lab.calls[first:])
            return (
                Unknown("down") if call.operation is Operation.TRY and calls <= failures else None
            )

        lab.intercept = fails
        await lab.set_rate(None), await asyncio.sleep(130)

        expected = Decision.CONFIRM if failures == 3 else Decision.CANCEL
        assert lab.decisions("paid") == {expected: 1}

    run_lab(scenario, **LONG_LEASE)


@in_lab(**LONG_LEASE)
async def test_webhooks_cannot_prolong_an_unpaid_order_for_ever(lab: Lab) -> None:
    await lab.begin("unpaid", replace(PAGE, after=()), timeout=30), await lab.set_rate(0.05)

    for _ in range(150):
        await asyncio.sleep(1), await lab.coordinator.initiators.wake("unpaid", "pay")

    assert lab.decisions() == {Decision.CANCEL: 1}
