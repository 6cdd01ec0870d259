"""A healthy participant, action or tenant shares the coordinator with one that is not."""

import asyncio
import random
from collections.abc import Sequence
from itertools import dropwhile

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.errors import Overloaded
from trypact_coordinator.core.events import Answer, DatabaseChosen, Ok, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Failure, Kind, Operation, Spec
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import EndpointHandler

from tests.coordinator.sim.one_coordinator import NOTE, PAY, hangs, run
from tests.coordinator.sim.open_load import SETTINGS, Arrivals, InteractiveArrivals, now, offer
from tests.coordinator.sim.slow_participants import SlowInstance
from tests.support.marks import soak_except

pytestmark = [pytest.mark.one_case, pytest.mark.long, pytest.mark.usefixtures("silent_log")]

# An eighth of the default concurrency, so that few transactions reach each limit.
SMALL = replace(SETTINGS, participant_concurrency=32, max_active_transactions=400)
HEALTHY_S = 0.6
FAULT_AT = 3
SECONDS = 25


def step(action: str) -> BranchSpec:
    return BranchSpec("step", Kind.SAGA, action)


def tenant(name: str, rate: float, *, is_named: bool = True) -> Arrivals:
    return Arrivals(name, PAY, rate, metadata=(("tenant", name),) if is_named else ())


def callers(neighbour: str, rate: float) -> list[Arrivals]:
    """Return the healthy caller, and then its neighbours."""
    healthy = Arrivals("healthy", PAY, rate)
    return {
        "participant": [healthy, Arrivals("a", step("other.pay"), 12)],
        "action": [healthy, Arrivals("a", step("bank.ship"), 12)],
        "actions": [healthy, *(Arrivals(v, step(f"bank.{v}"), 8) for v in ("ship", "score"))],
        "tenant": [tenant("healthy", rate), tenant("a", 12)],
        "tenants": [tenant("healthy", rate), *(tenant(name, 3) for name in "abcde")],
        "unnamed tenant": [healthy, tenant("a", 12, is_named=False)],
        # All transactions have one name.
        "interactive": [
            InteractiveArrivals("healthy", ["bank.pay"], rate),
            InteractiveArrivals("a", ["other.pay"], 12),
        ],
    }[neighbour]


def participant(fault: str, *, has_tenants: bool, healthy_s: float = HEALTHY_S) -> EndpointHandler:
    draw, workers = random.Random(1), SlowInstance(2, returns_queued=True)
    workers.seconds = 1

    async def answer(call: Call) -> Answer:
        name = call.xid.partition("/")[0]
        if has_tenants and not call.database:
            return DatabaseChosen(name)
        if name == "healthy" or now() < FAULT_AT:
            # A healthy service needs a retry now and then.
            if call.attempt == 1 and call.xid.endswith(("3", "7")):
                return Unknown("connection reset", Failure.DATABASE_UNAVAILABLE)
            await asyncio.sleep(healthy_s)
            return Ok()
        if fault == "down":
            return Unknown("connection refused", Failure.DATABASE_UNAVAILABLE)
        if fault == "raises":
            await asyncio.sleep(4)
            return Unknown("the provider has not answered", Failure.HANDLER_FAILED)
        if fault == "slow":
            await asyncio.sleep(draw.uniform(3, 5.2))
            return Ok()
        return await hangs() if fault == "hangs" else await workers(call)

    return answer


def check_isolation(neighbour: str, fault: str, rate: float, seed: int) -> None:
    healthy, *others = callers(neighbour, rate)

    answer = participant(fault, has_tenants="tenant" in neighbour)
    offer(answer, [healthy, *others], SECONDS, SMALL, seed)

    # These two cases are beyond the bounds in docs/how-to/capacity-planning.md. The bursts of a
    # busy tenant exceed half of the calls that five slow tenants leave. Without a name, it is
    # judged by its neighbour's queue while one of its own calls is queued.
    is_beyond_bound = rate > 1 and neighbour in ("tenants", "unnamed tenant")
    rejections_max, delay_max_s = (0.03 * len(healthy.ended), 1.5) if is_beyond_bound else (0, 1)
    outcomes = [each.outcome for each in healthy.ended]
    assert set(outcomes) <= {"CONFIRM", "REJECTED"}, f"seed {seed}"
    if neighbour == "unnamed tenant" and outcomes[1] == "REJECTED":
        # Also beyond the bounds: the id of its only request so far looks like the tenant's name.
        outcomes = list(dropwhile(lambda outcome: outcome == "REJECTED", outcomes[1:]))
    assert outcomes.count("REJECTED") <= rejections_max, f"seed {seed}"
    assert max(each.seconds for each in healthy.ended) < HEALTHY_S + delay_max_s, f"seed {seed}"


@pytest.mark.parametrize(
    "seeds",
    [[1], pytest.param(range(2, 21), marks=pytest.mark.soak)],
    ids=["one seed", "more seeds"],
)
@pytest.mark.parametrize("rate", soak_except([0.3, 5], 5), ids=["nearly idle", "busy"])
@pytest.mark.parametrize(
    "fault",
    soak_except(["down", "hangs", "raises", "slow", "overloaded"], "hangs", "overloaded"),
)
@pytest.mark.parametrize(
    "neighbour",
    ["participant", "action", "actions", "tenant", "tenants", "unnamed tenant", "interactive"],
)
def test_healthy_transactions_are_neither_rejected_nor_delayed_by_a_neighbour(
    neighbour: str, fault: str, rate: float, seeds: Sequence[int]
) -> None:
    for seed in seeds:
        check_isolation(neighbour, fault, rate, seed)


@pytest.mark.parametrize("seed", soak_except(range(2, 8), 2, 3))
def test_busy_action_keeps_its_share_beside_two_slow_actions(seed: int) -> None:
    check_isolation("actions", "raises", 5, seed)


@pytest.mark.parametrize("fault", ["down", "hangs"])
def test_first_transactions_of_a_tenant_are_admitted_when_a_failing_tenant_has_its_metadata(
    fault: str,
) -> None:
    healthy = Arrivals("healthy", PAY, 2, metadata=(("region", "eu"),))
    other = Arrivals("a", PAY, 12, metadata=(("region", "eu"),))

    async def scenario(coordinator: Coordinator) -> None:
        failing = asyncio.create_task(other.run(coordinator, SECONDS))
        await asyncio.sleep(20)
        await asyncio.gather(healthy.run(coordinator, SECONDS), failing)

    run(scenario, participant(fault, has_tenants=True), SMALL)

    assert {each.outcome for each in healthy.ended} == {"CONFIRM"}


def test_slow_tenant_without_metadata_is_admitted_beside_an_overloaded_tenant() -> None:
    healthy, other = callers("unnamed tenant", 2)

    offer(participant("overloaded", has_tenants=True, healthy_s=2), [healthy, other], SECONDS)

    assert {each.outcome for each in healthy.ended} == {"CONFIRM"}


def test_admission_rejects_the_tenant_that_is_overloaded() -> None:
    healthy, other = callers("tenant", 5)

    offer(participant("overloaded", has_tenants=True), [healthy, other], SECONDS)

    outcomes = [each.outcome for each in other.since(15)]
    assert outcomes.count("REJECTED") > 0.7 * len(outcomes)


@pytest.mark.parametrize("is_named", [True, False])
def test_admitted_transactions_are_confirmed_when_many_tenants_overload_their_workers(
    is_named: bool,
) -> None:
    workers = SlowInstance(8, returns_queued=True)
    workers.seconds = 2
    tenants = [tenant(str(number), 12 / 50, is_named=is_named) for number in range(50)]

    async def answer(call: Call) -> Answer:
        return await workers(call) if call.database else DatabaseChosen(call.xid.partition("/")[0])

    offer(answer, tenants, 90)

    outcomes = [ended.outcome for each in tenants for ended in each.ended]
    assert outcomes.count("CANCEL") < 0.01 * outcomes.count("CONFIRM")
    assert sum(each.rate(0, 90) for each in tenants) > 0.9 * 4


def test_messages_to_many_tenants_that_are_down_leave_memory_for_new_transactions() -> None:
    async def scenario(coordinator: Coordinator) -> None:
        await asyncio.sleep(FAULT_AT)
        for number in range(600):
            spec = Spec(f"{number % 20}/{number}", "order", 60_000, b"content")
            await coordinator.initiators.execute(spec, (NOTE,), WaitUntil.DECIDED)
            await asyncio.sleep(0.03)

    run(scenario, participant("down", has_tenants=True), SMALL)


@pytest.mark.parametrize("fault", ["down", "hangs", "overloaded"])
def test_sweeper_resumes_delayed_messages_on_time_beside_the_backlog_of_a_neighbour(
    fault: str,
) -> None:
    # The delay is long enough for a transaction to leave memory.
    delayed, backlog = replace(NOTE, delay_ms=15_000), replace(NOTE, action="other.note")
    neighbour = participant(fault, has_tenants=False)
    due_at: dict[str, float] = {}
    late_s: list[float] = []

    async def answer(call: Call) -> Answer:
        if call.xid not in due_at:
            return await neighbour(call)
        late_s.append(now() - due_at[call.xid])
        return Ok()

    async def scenario(coordinator: Coordinator) -> None:
        for number in range(2 * SMALL.max_active_transactions):
            spec = Spec(f"a/{number}", "order", 60_000, b"content")
            branch = backlog if number % 20 else delayed
            await coordinator.initiators.execute(spec, (branch,), WaitUntil.DECIDED)
            if branch is delayed:
                due_at[spec.xid] = now() + 15
            await asyncio.sleep(0.03)
        await asyncio.sleep(20)

    run(scenario, answer, SMALL)

    assert len(late_s) == len(due_at)
    assert max(late_s) < 1.5


@pytest.mark.parametrize(
    "actions",
    [["other.pay"], ["bank.pay", "other.pay"], ["bank.pay", "other.pay", "other.pay"]],
    ids=["first step", "later step", "two later steps"],
)
def test_interactive_transactions_use_the_capacity_of_an_overloaded_participant(
    actions: list[str],
) -> None:
    workers = SlowInstance(4, returns_queued=True)
    workers.seconds, capacity = 1, 4 / actions.count("other.pay")
    orders = InteractiveArrivals("order", actions, 3 * capacity)

    async def answer(call: Call) -> Answer:
        is_work = call.branch.participant == "other" and call.operation is Operation.TRY
        return await workers(call) if is_work else Ok()

    offer(answer, [orders], 60)

    assert orders.rate(20, 60) > 0.9 * capacity
    # The request timeout of the SDK's clients.
    assert max(each.seconds for each in orders.since(30)) < 20


def test_repeated_try_is_answered_when_new_branches_of_its_action_are_rejected() -> None:
    async def scenario(coordinator: Coordinator) -> None:
        spec = Spec("healthy/1", "order", 60_000, b"content", interactive=True)
        await coordinator.initiators.try_branch(spec.xid, spec, PAY)
        load = asyncio.create_task(Arrivals("a", PAY, 12).run(coordinator, 10))
        await asyncio.sleep(10)

        assert (await coordinator.initiators.try_branch(spec.xid, None, PAY)).branch.tried
        with pytest.raises(Overloaded, match="The branch was not started"):
            await coordinator.initiators.try_branch(spec.xid, None, replace(PAY, id="second"))
        assert len((await coordinator.initiators.get(spec.xid)).branches) == 1
        load.cancel()

    run(scenario, participant("hangs", has_tenants=False))
