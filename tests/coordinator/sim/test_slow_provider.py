"""A participant whose provider is slow, but not overloaded. All limits are the defaults."""

import asyncio
import random

import pytest
from trypact_coordinator.core.events import Answer, Ok, Retry, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure

from tests.coordinator.sim.one_coordinator import PAY, hangs
from tests.coordinator.sim.open_load import Arrivals, now, offer
from tests.coordinator.sim.slow_participants import SlowInstance
from tests.support.marks import soak_except

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]

# Above the call timeout of 5 s.
SLOW_S = 6
STALL_TIMEOUT_S = 20


class Provider:
    """Has unlimited capacity. A slow call needs the usual time when it is retried."""

    def __init__(self, mean_s: float, slow_share: float) -> None:
        self._mean_s, self._slow_share = mean_s, slow_share
        self._random = random.Random(1)

    async def __call__(self, call: Call) -> Answer:
        is_slow = call.attempt == 1 and self._random.random() < self._slow_share
        usual_s = self._mean_s * self._random.uniform(2 / 3, 4 / 3)
        await asyncio.sleep(SLOW_S if is_slow else usual_s)
        return Ok()


@pytest.mark.one_case
@pytest.mark.parametrize("mean_s", soak_except([0.01, 0.5, 1.5, 3, 4], 1.5))
@pytest.mark.parametrize(
    ("rate", "burst", "slow_share"),
    [
        (2, 1, 0.1),
        (20, 1, 0.02),
        (10, 20, 0.1),
        pytest.param(10, 1, 0.2, marks=pytest.mark.soak),
        pytest.param(40, 1, 0.02, marks=pytest.mark.soak),
    ],
)
def test_only_slow_calls_are_late_from_a_cold_start(
    mean_s: float, rate: float, burst: int, slow_share: float
) -> None:
    payments = Arrivals("pay", PAY, rate, burst=burst)

    offer(Provider(mean_s, slow_share), [payments], 40)

    assert {each.outcome for each in payments.ended} == {"CONFIRM"}
    late = [each.seconds for each in payments.ended if each.seconds > mean_s * 4 / 3 + 0.1]
    assert len(late) < 2 * slow_share * len(payments.ended)
    assert max(late) < SLOW_S + 0.1


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("mean_s", "stalls_at"),
    [
        (1.5, 10),
        pytest.param(4, 10, marks=pytest.mark.soak),
        pytest.param(1.5, 0, marks=pytest.mark.soak),
        pytest.param(0.01, 10, marks=pytest.mark.soak),
    ],
)
@pytest.mark.parametrize("stall", ["waits", "hangs", "times out", "fails", "fills the workers"])
def test_former_rate_returns_within_15_s_after_a_stall(
    stall: str, mean_s: float, stalls_at: float
) -> None:
    provider, ends_at = Provider(mean_s, 0.02), stalls_at + STALL_TIMEOUT_S
    workers, running = asyncio.Semaphore(round(8 + 20 * mean_s)), set[str]()

    async def waits(call: Call) -> Answer:
        await asyncio.sleep(ends_at - now() if now() >= stalls_at else 0)
        return await provider(call)

    async def on_a_worker(call: Call) -> Answer:
        """Answer as the SDK does, which returns calls that have waited for half of the timeout."""
        if call.xid in running:
            await asyncio.sleep(2.5)
            return Retry(0, "an earlier call of this branch is still running")
        try:
            async with asyncio.timeout(2.5):
                await workers.acquire()
        except TimeoutError:
            return Retry(0, "busy", Failure.OVERLOADED)
        running.add(call.xid)
        answer = await waits(call)
        running.remove(call.xid)
        workers.release()
        return answer

    async def answer(call: Call) -> Answer:
        if stall == "fills the workers":
            return await on_a_worker(call)
        if stall == "waits" or not stalls_at <= now() < ends_at:
            return await waits(call)
        if stall == "times out":
            await asyncio.sleep(SLOW_S)
            return Ok()
        return await hangs() if stall == "hangs" else Unknown("refused", Failure.UNREACHABLE)

    payments = Arrivals("pay", PAY, 15)

    offer(answer, [payments], ends_at + 25)

    assert {each.outcome for each in payments.since(ends_at + 15)} == {"CONFIRM"}
    assert payments.rate(ends_at + 15, ends_at + 25) > 0.9 * 15


@pytest.mark.soak
@pytest.mark.parametrize("mean_s", [1.5, 3])
def test_former_rate_returns_within_15_s_after_repeated_stalls(mean_s: float) -> None:
    provider, payments = Provider(mean_s, 0.02), Arrivals("pay", PAY, 15)

    async def answer(call: Call) -> Answer:
        has_stalled = now() < 90 and now() % 30 >= 30 - STALL_TIMEOUT_S
        return await hangs() if has_stalled else await provider(call)

    offer(answer, [payments], 115)

    assert {each.outcome for each in payments.since(105)} == {"CONFIRM"}


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("workers", "seconds"),
    [
        (8, 1.5),
        pytest.param(8, 3, marks=pytest.mark.soak),
        (32, 3),
        pytest.param(64, 4, marks=pytest.mark.soak),
    ],
)
def test_slow_participant_works_at_its_capacity_when_it_is_overloaded(
    workers: int, seconds: float
) -> None:
    participant = SlowInstance(workers, returns_queued=True)
    participant.seconds, capacity = seconds, workers / seconds
    payments = Arrivals("pay", PAY, 3 * capacity)

    offer(participant, [payments], 120)

    assert {each.outcome for each in payments.ended} == {"CONFIRM", "REJECTED"}
    assert payments.rate(0, 120) > 0.9 * capacity


@pytest.mark.parametrize(
    ("workers", "seconds"), [pytest.param(8, 2, marks=pytest.mark.soak), (2, 1.5)]
)
def test_overloaded_participant_works_at_its_capacity_when_it_runs_expired_calls(
    workers: int, seconds: float
) -> None:
    participant = SlowInstance(workers, returns_queued=False)
    participant.seconds, capacity = seconds, workers / seconds
    payments = Arrivals("pay", PAY, 3 * capacity)

    offer(participant, [payments], 400)

    assert payments.rate(0, 400) > 0.9 * capacity
