"""The coordinator learns which action refuses, tries it first, and keeps all invariants."""

import asyncio
import itertools
from collections import Counter

import pytest
from trypact_coordinator.core.events import Answer, DatabaseChosen, Ok, Pending, Refused, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, BranchState, Kind, Operation, Spec
from trypact_coordinator.ports import Instance
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.dispatch.refusal_rates import RECENT_TRIES
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.flash_sales import FLASH_SALES, FlashSale
from tests.coordinator.sim.one_coordinator import BOOK, run
from tests.coordinator.sim.simulation import run_seed

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]

STOCK = BranchSpec("stock", Kind.TCC, "other.book")
# The answers after which the rate of an action has crossed the threshold.
LEARNED_AFTER = 11
BOTH_TRIES = ["TRY book", "TRY stock"]


class Shop:
    """Two participants that record their calls. The stock refuses while it is sold out."""

    def __init__(self, *, has_tenants: bool = False) -> None:
        self.is_sold_out = True
        self._has_tenants = has_tenants
        self._calls: list[str] = []
        self._numbers = itertools.count()

    async def answer(self, call: Call) -> Answer:
        if self._has_tenants and not call.database:
            return DatabaseChosen("acme")
        self._calls.append(f"{call.operation.name} {call.branch.id}")
        if call.operation is not Operation.TRY or call.branch.id != STOCK.id:
            return Ok()
        await asyncio.sleep(0.01)
        self._calls.append("answer")
        return Refused("sold out") if self.is_sold_out else Ok()

    async def order(self, coordinator: Coordinator, count: int = 1) -> list[str]:
        """Place orders one after another; return the calls of the last one."""
        for number in itertools.islice(self._numbers, count):
            self._calls = []
            spec = Spec(f"order-{number}", "order", 60_000, b"1")
            await coordinator.initiators.execute(spec, (BOOK, STOCK), WaitUntil.SETTLED)
        return self._calls


@pytest.mark.one_case
@pytest.mark.parametrize("has_tenants", [False, True])
def test_sold_out_order_costs_one_call_until_the_stock_is_refilled(has_tenants: bool) -> None:
    shop = Shop(has_tenants=has_tenants)

    async def scenario(coordinator: Coordinator) -> None:
        assert "CANCEL book" in await shop.order(coordinator, LEARNED_AFTER)
        assert await shop.order(coordinator) == ["TRY stock", "answer"]
        await shop.order(coordinator, 10 * RECENT_TRIES)

        shop.is_sold_out = False
        calls = await shop.order(coordinator, LEARNED_AFTER)
        assert calls[:3] == ["TRY stock", "answer", "TRY book"]
        assert sorted((await shop.order(coordinator))[:2]) == BOTH_TRIES

    run(scenario, shop.answer)


@pytest.mark.parametrize("first", [Pending(), Unknown("lost")])
def test_refusal_of_a_retry_does_not_count(first: Answer) -> None:
    async def answer(call: Call) -> Answer:
        if call.operation is not Operation.TRY:
            return Ok()
        return first if call.attempt == 1 else Refused("declined")

    async def scenario(coordinator: Coordinator) -> None:
        for number in range(4 * RECENT_TRIES):
            spec = Spec(f"order-{number}", "order", 60_000, b"1")
            await coordinator.initiators.execute(spec, (STOCK,), WaitUntil.DECIDED)
            assert not coordinator.policy.refusing_actions

    run(scenario, answer)


@pytest.mark.parametrize("removed", ["participant", "action"])
def test_coordinator_forgets_the_refusals_of_a_removed_action(removed: str) -> None:
    shop = Shop()

    async def scenario(coordinator: Coordinator) -> None:
        await shop.order(coordinator, RECENT_TRIES)
        await coordinator.registry_exchange.next()
        assert coordinator.policy.refusing_actions == {STOCK.action}

        if removed == "participant":
            await coordinator.registry.removal.remove_instance("other", "1")
        else:
            actions = (("pay", (Kind.SAGA,)),)
            await coordinator.registry.register(Instance("other", "1", "other", actions, 0))
        await coordinator.registry_exchange.next()

        assert not coordinator.policy.refusing_actions

    run(scenario, shop.answer)


@pytest.mark.one_case
@pytest.mark.parametrize(
    "seeds",
    [range(1, 16), pytest.param(range(16, 150), marks=pytest.mark.soak)],
    ids=["few", "many"],
)
@pytest.mark.parametrize("kind", FLASH_SALES.values())
def test_coordinator_keeps_the_invariants_while_it_defers_tries(
    kind: type[FlashSale], seeds: range
) -> None:
    ends: Counter[str] = Counter()
    for seed in seeds:
        simulation = run_seed(seed, kind)
        assert isinstance(simulation, FlashSale)
        for xid, branch_id in simulation.deferred:
            if (tx := simulation.oracle.durable(xid)) and (branch := tx.branch(branch_id)):
                ends["confirmed"] += branch.state is BranchState.CONFIRMED
                ends["never called"] += branch.state is BranchState.CANCELLED and not branch.attempt
                ends["recovered"] += tx.recovered

    assert set(+ends) == {"confirmed", "never called", "recovered"}, ends
