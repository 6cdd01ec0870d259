"""A participant of finite capacity, with the default limits and loads that outlast each timer."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import Overloaded
from trypact_coordinator.core.events import (
    Answer,
    CommitRequested,
    DatabaseChosen,
    Ok,
    Retry,
    Unknown,
)
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Decision, Failure, Kind, Spec
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import EndpointHandler

from tests.coordinator.sim.one_coordinator import BOOK, NOTE, hangs, run
from tests.coordinator.sim.open_load import SETTINGS, now
from tests.coordinator.sim.slow_participants import SlowInstance
from tests.support.marks import soak_except

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]

# The request timeout of the SDK's clients.
PATIENCE_S = 20


class Ended(NamedTuple):
    xid: str
    outcome: str
    admitted_at: float
    at: float


class Initiators:
    """Starts transactions at a fixed rate, and records how they end."""

    def __init__(
        self, *, retries: bool = False, interactive: bool = False, branch: BranchSpec = BOOK
    ) -> None:
        self.ended: list[Ended] = []
        self.in_memory_max = 0
        self._retries, self._interactive, self._branch = retries, interactive, branch
        self._random = random.Random(1)

    def offer(self, participant: EndpointHandler, rate: float, seconds: float) -> Initiators:
        async def scenario(coordinator: Coordinator) -> None:
            async with asyncio.TaskGroup() as tasks:
                for number in range(round(rate * seconds)):
                    tasks.create_task(self._request(coordinator, str(number)))
                    self.in_memory_max = max(self.in_memory_max, len(coordinator))
                    await asyncio.sleep(1 / rate)
            assert not (await coordinator.operators.backlog()).stuck

        run(scenario, participant, SETTINGS)
        return self

    async def _request(self, coordinator: Coordinator, xid: str) -> None:
        gives_up_at = now() + PATIENCE_S * self._retries
        for attempt in itertools.count():
            began_at = now()
            try:
                outcome = (await self._execute(coordinator, xid)).name
            except Overloaded as error:
                outcome = "REJECTED"
                if now() < gives_up_at:
                    backoff_s = self._random.random() * min(0.05 * 2**attempt, 2)
                    await asyncio.sleep(error.retry_after_ms / 1000 + backoff_s)
                    continue
            self.ended.append(Ended(xid, outcome, began_at, now()))
            return

    async def _execute(self, coordinator: Coordinator, xid: str) -> Decision:
        spec = Spec(xid, "order", 60_000, b"content", self._interactive)
        initiators = coordinator.initiators
        if not self._interactive:
            return (await initiators.execute(spec, (self._branch,), WaitUntil.SETTLED)).decision
        await initiators.begin(spec)
        await initiators.try_branch(xid, None, self._branch)
        commit = CommitRequested(branch_ids=(self._branch.id,))
        return (await initiators.commit(xid, commit, WaitUntil.SETTLED)).decision

    def outcomes(self) -> Counter[str]:
        return Counter(each.outcome for each in self.ended)

    def rate(self, since: float, until: float) -> float:
        confirmed = (each for each in self.ended if each.outcome == "CONFIRM")
        return sum(since <= each.at < until for each in confirmed) / (until - since)

    def slowest(self, only: Callable[[Ended], bool] = bool) -> float:
        return max(each.at - each.admitted_at for each in filter(only, self.ended))


def with_capacity(per_second: float, *, returns_queued: bool = True) -> SlowInstance:
    """Return an instance with 8 workers for so many transactions of two calls."""
    instance = SlowInstance(8, returns_queued)
    instance.seconds = instance.workers / per_second / 2
    return instance


def failing(
    is_affected: Callable[[Call], bool], fail: Callable[[], Awaitable[Answer]]
) -> EndpointHandler:
    """Return a quick participant that fails some calls."""

    async def answer(call: Call) -> Answer:
        await asyncio.sleep(0.02)
        return await fail() if is_affected(call) else Ok()

    return answer


def with_tenants(count: int, participant: EndpointHandler) -> EndpointHandler:
    async def answer(call: Call) -> Answer:
        chosen = DatabaseChosen(str(int(call.xid) % count))
        return await participant(call) if call.database else chosen

    return answer


async def is_down() -> Answer:
    return Unknown("connection refused", Failure.DATABASE_UNAVAILABLE)


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("capacity", "variant"),
    [
        (4, "plain"),
        pytest.param(4, "runs expired calls", marks=pytest.mark.soak),
        pytest.param(4, "clients retry", marks=pytest.mark.soak),
        (4, "interactive"),
        (4, "tenants"),
        pytest.param(40, "plain", marks=pytest.mark.soak),
    ],
)
def test_overloaded_participant_works_at_its_capacity(capacity: int, variant: str) -> None:
    participant: EndpointHandler = with_capacity(capacity, returns_queued="expired" not in variant)
    if variant == "tenants":
        participant = with_tenants(3, participant)
    load = Initiators(retries="retry" in variant, interactive=variant == "interactive")

    load.offer(participant, 3 * capacity, 180)

    assert load.outcomes().keys() == {"CONFIRM", "REJECTED"}
    assert min(load.rate(0, 180), load.rate(120, 180)) >= 0.9 * capacity
    assert load.slowest(lambda each: each.admitted_at > 60) < PATIENCE_S


@pytest.mark.soak
def test_burst_keeps_the_participant_busy() -> None:
    load = Initiators(retries=True).offer(with_capacity(200), 1000, 2)

    assert load.outcomes() == {"CONFIRM": 2000}
    assert 2000 / load.ended[-1].at >= 0.9 * 200


@pytest.mark.soak
def test_calls_are_answered_when_their_stall_ends() -> None:
    async def stalls() -> Answer:
        await asyncio.sleep(7 - now() % 10)
        return Ok()

    load = Initiators(retries=True).offer(failing(lambda _: now() % 10 < 7, stalls), 15, 100)

    assert load.outcomes() == {"CONFIRM": 1500}
    assert max(each.at - int(each.xid) / 15 for each in load.ended) < 10


@pytest.mark.parametrize("outage", soak_except([is_down, hangs], hangs))
def test_outage_costs_few_calls_and_little_memory(outage: Callable[[], Awaitable[Answer]]) -> None:
    failed: list[Call] = []

    def is_affected(call: Call) -> bool:
        if 5 < now() < 305:
            failed.append(call)
        return 5 < now() < 305

    load = Initiators().offer(failing(is_affected, outage), 30, 320)

    assert len(failed) < 10 * 300
    assert load.in_memory_max < 1000
    assert load.rate(314, 319) >= 29


@pytest.mark.soak
@pytest.mark.parametrize(
    "throttled", [Retry(0, "429", Failure.OVERLOADED), Unknown("503", Failure.UNREACHABLE)]
)
def test_rate_limit_of_a_gateway_is_used_and_fails_nothing(throttled: Answer) -> None:
    free_at = 0.0

    async def gateway(call: Call) -> Answer:
        """Pass 20 calls a second, and bursts of 10."""
        nonlocal free_at
        await asyncio.sleep(0.005)
        if free_at - now() > 10 / 20:
            return throttled
        free_at = max(free_at, now()) + 1 / 20
        return Ok()

    load = Initiators().offer(gateway, 30, 120)

    assert load.outcomes().keys() == {"CONFIRM", "REJECTED"}
    assert load.rate(0, 120) >= 0.9 * 10


@pytest.mark.soak
def test_distant_participant_gets_its_concurrency_back_after_an_outage() -> None:
    async def distant(call: Call) -> Answer:
        await asyncio.sleep(0.5)
        return await is_down() if now() < 10 else Ok()

    assert Initiators().offer(distant, 100, 30).rate(25, 30) >= 99


def test_calls_that_hang_on_one_row_do_not_slow_the_others() -> None:
    locked = failing(lambda call: call.xid.endswith("0") and now() < 50, hangs)

    load = Initiators().offer(locked, 20, 50)

    assert load.outcomes() == {"CONFIRM": 1000}
    assert load.slowest(lambda each: not each.xid.endswith("0")) < 0.1


@pytest.mark.parametrize("outage", soak_except([is_down, hangs], is_down))
@pytest.mark.parametrize("tenants", [2, pytest.param(200, marks=pytest.mark.soak)])
def test_outage_of_half_of_the_tenants_does_not_stop_the_others(
    outage: Callable[[], Awaitable[Answer]], tenants: int
) -> None:
    participant = failing(lambda call: int(call.xid) % 2 == 1 and 5 < now() < 20, outage)

    load = Initiators().offer(with_tenants(tenants, participant), 120, 20)

    # Many databases that hang at once are noticed only with their first timeouts.
    since = 0 if tenants == 2 else 17
    others = [each for each in load.ended if int(each.xid) % 2 == 0 and each.admitted_at > since]
    assert {(each.outcome, each.at - each.admitted_at < 0.1) for each in others} == {
        ("CONFIRM", True)
    }


def test_time_in_the_queue_does_not_count_against_a_call() -> None:
    """The last of these calls waits for 12 s, and then needs 4 s of its 5 s."""

    async def slow(call: Call) -> Answer:
        await asyncio.sleep(4 if call.not_after else 0)
        return Ok()

    once = BranchSpec("book", Kind.TCC, "bank.book", attempts_max=1)

    assert Initiators(branch=once).offer(slow, 2000, 0.5).outcomes() == {"CONFIRM": 1000}


@pytest.mark.soak
def test_sporadic_errors_cause_no_rejections() -> None:
    draw = random.Random(1).random

    load = Initiators().offer(failing(lambda _: draw() < 0.02, is_down), 200, 10)

    assert load.outcomes() == {"CONFIRM": 2000}


@pytest.mark.soak
def test_slow_tenant_causes_no_rejections_for_the_others() -> None:
    slow = with_capacity(2)

    async def answer(call: Call) -> Answer:
        return await slow(call) if call.database == "0" else Ok()

    assert Initiators().offer(with_tenants(2, answer), 10, 20).outcomes() == {"CONFIRM": 200}


@pytest.mark.soak
def test_backlog_of_messages_delays_no_interactive_transaction_of_their_participant() -> None:
    async def scenario(coordinator: Coordinator) -> None:
        for number in range(600):
            spec = Spec(str(number), "order", 60_000, b"content")
            await coordinator.initiators.execute(spec, (NOTE,), WaitUntil.DECIDED)
        await asyncio.sleep(2)

        async with asyncio.timeout(0.1):
            spec = Spec("x", "order", 60_000, b"content", interactive=True)
            assert (await coordinator.initiators.try_branch("x", spec, BOOK)).branch.tried

    run(scenario, failing(lambda call: call.branch == NOTE, hangs), SETTINGS)


def test_notices_keep_their_attempts_while_they_wait_in_the_journal() -> None:
    calls, notice = Counter[str](), BranchSpec("note", Kind.NOTICE, "bank.note", attempts_max=2)

    async def fails_once(call: Call) -> Answer:
        calls[call.xid] += 1
        await asyncio.sleep(1)
        return Ok() if calls[call.xid] > 1 else Retry(0)

    async def scenario(coordinator: Coordinator) -> None:
        for number in range(100):
            spec = Spec(str(number), "order", 60_000, b"content")
            await coordinator.initiators.execute(spec, (notice,), WaitUntil.DECIDED)
        await asyncio.sleep(300)

    run(
        scenario,
        fails_once,
        replace(SETTINGS, participant_concurrency=4, max_active_transactions=100),
    )

    assert list(calls.values()) == [2] * 100
