"""Three coordinators on a database server share one rate limit, in real time."""

import asyncio
import contextlib
import time
from bisect import bisect_left
from collections.abc import AsyncIterator

import pytest
from trypact._shared.protocol.ids import uuid7
from trypact_coordinator.core.events import Answer, Ok
from trypact_coordinator.core.policy import Policy
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import BranchSpec, Kind, Spec
from trypact_coordinator.journal import open_journal
from trypact_coordinator.ports import Instance, RateLimit
from trypact_coordinator.runtime.clock import JournalClock
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.runtime.settings import RuntimeSettings
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil
from trypact_coordinator.transport.loopback import EndpointHandler, LoopbackTransport

from tests.support.waiting import last_for, until

pytestmark = [pytest.mark.soak, pytest.mark.real_time]

SETTINGS = RuntimeSettings(heartbeat_timeout_ms=600_000, ignores_fence_ids=True, lease_ms=20_000)
REFUND = BranchSpec("refund", Kind.MESSAGE, "psp.refund")


@contextlib.asynccontextmanager
async def three_coordinators(url: str, serve: EndpointHandler) -> AsyncIterator[list[Coordinator]]:
    async with contextlib.AsyncExitStack() as stack:
        coordinators = []
        for name in "abc":
            transport = LoopbackTransport({"psp": serve})
            coordinator = Coordinator(
                open_journal(url), transport, uuid7(), JournalClock(), Policy(), SETTINGS
            )
            await coordinator.start(name, name)
            stack.push_async_callback(coordinator.stop, 0)
            coordinators.append(coordinator)
        yield coordinators


@pytest.mark.parametrize("allowed", [10, 250])
@pytest.mark.parametrize("server", ["postgres", "mysql"])
async def test_bursts_at_three_coordinators_stay_below_the_rate_of_the_provider(
    request: pytest.FixtureRequest, server: str, allowed: int
) -> None:
    url, times = request.getfixturevalue(f"{server}_url"), []

    async def serve(call: Call) -> Answer:
        times.append(time.monotonic())
        return Ok()

    async with three_coordinators(url, serve) as coordinators:
        limits = (("refund", RateLimit("api", allowed * 0.8)),)
        row = Instance("psp", "1", "psp", (("refund", (Kind.MESSAGE,)),), 0, rate_limits=limits)
        await coordinators[0].registry.register(row)
        assert (await coordinators[1].rates.set("psp", "api", 0)).is_confirmed
        for number in range(2 * allowed):
            specs = (Spec(f"{at}-{number}", "refund", 60_000, b"f") for at in range(3))
            await asyncio.gather(
                *(
                    each.initiators.execute(spec, (REFUND,), WaitUntil.BEGUN)
                    for each, spec in zip(coordinators, specs, strict=True)
                )
            )
        await last_for(1)
        assert not times

        assert (await coordinators[2].rates.set("psp", "api", None)).is_confirmed
        await until(lambda: len(times) == 6 * allowed)

    busiest = max(bisect_left(times, at + 1) - index for index, at in enumerate(times))
    assert busiest <= allowed
    assert len(times) / (times[-1] - times[0]) > allowed / 2
