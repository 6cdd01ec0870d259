"""The testing kit stops waiting for a handler that keeps failing, and keeps its report short."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection
from trypact.testing import Environment, assert_atomic, conformance, simulate

from tests.sdk.testing.warehouse import Reserve, Warehouse

pytestmark = pytest.mark.long

BRANCHES = [trypact.tcc("warehouse.ship")]


class Ship(Reserve):
    """Its Confirm raises `error` while that is set."""

    def __init__(self, warehouse: Warehouse, error: Exception | None) -> None:
        self.error = error
        self.attempts = [0]
        warehouse.participant.tcc("ship")(self)

    def confirm(self, call: trypact.Call[Any], connection: Connection) -> None:
        self.attempts.append(call.attempt)
        if self.error is not None:
            raise self.error
        super().confirm(call, connection)


async def with_assert_atomic(participant: trypact.Participant) -> None:
    async with Environment([participant]) as env:
        await env.execute("order", BRANCHES, wait_until="decided")
        await assert_atomic(env)


async def with_run_until_idle(participant: trypact.Participant) -> None:
    async with Environment([participant]) as env:
        await env.execute("order", BRANCHES, wait_until="decided")
        assert not await env.run_until_idle(), env.timeline()


ENTRY_POINTS: dict[str, Callable[[trypact.Participant], object]] = {
    "assert_atomic": lambda participant: asyncio.run(with_assert_atomic(participant)),
    "run_until_idle": lambda participant: asyncio.run(with_run_until_idle(participant)),
    "simulate": lambda participant: simulate(
        lambda: [participant], lambda rng: BRANCHES, seeds=[1], transactions=1
    ),
}


@pytest.mark.parametrize("error", [trypact.Refuse("no_truck"), KeyError("truck")], ids=repr)
@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_testing_kit_stops_after_a_few_equal_failures(
    entry_point: str, error: Exception, warehouse: Warehouse
) -> None:
    ship = Ship(warehouse, error)

    with pytest.raises(AssertionError, match="stuck: warehouse: Confirm of ship: ") as raised:
        ENTRY_POINTS[entry_point](warehouse.participant)

    assert 5 <= max(ship.attempts) <= 20
    assert len(str(raised.value).splitlines()) < 40


@pytest.mark.soak
@pytest.mark.long
async def test_conformance_stops_after_a_few_equal_errors(warehouse: Warehouse) -> None:
    ship = Ship(warehouse, KeyError("truck"))

    with pytest.raises(AssertionError, match="Confirm returned the same error 5 times in a row"):
        await conformance(warehouse.participant, "warehouse.ship", {"pieces": 0})

    assert max(ship.attempts) == 5


async def test_environment_omits_repeated_lines_from_timeline_and_log(
    warehouse: Warehouse, caplog: pytest.LogCaptureFixture
) -> None:
    ship = Ship(warehouse, KeyError("truck"))
    async with Environment([warehouse.participant]) as env:
        await env.execute("order", BRANCHES, wait_until="decided")
        await env.advance(hours=1)

    last = max(ship.attempts)
    shown = [line for line in env.timeline().splitlines() if "Confirm #" in line]
    assert last > 60
    assert [line.split()[3] for line in shown] == ["#1", "#2", "#3", f"#{last}"]
    assert shown[-1].endswith(f"({last - 4} more omitted)")
    # The first attempt has a record of its own, with the traceback.
    assert len(caplog.messages) == 4
    assert caplog.messages[-1].endswith("(further occurrences are not logged)")


async def test_assert_atomic_retries_a_stuck_branch_when_the_test_has_repaired_it(
    warehouse: Warehouse,
) -> None:
    ship = Ship(warehouse, KeyError("truck"))
    async with Environment([warehouse.participant]) as env:
        await env.execute("order", BRANCHES, wait_until="decided")
        assert await env.run_until_idle()

        ship.error = None
        await assert_atomic(env)

    assert warehouse.shelf == (9, 0, 1)


async def test_assert_atomic_outlasts_injected_faults(warehouse: Warehouse) -> None:
    Ship(warehouse, None)
    async with Environment([warehouse.participant]) as env:
        env.faults("warehouse.ship", "confirm").lose_commit(20)
        await env.execute("order", BRANCHES, wait_until="decided")
        await assert_atomic(env)

    assert warehouse.shelf == (9, 0, 1)
