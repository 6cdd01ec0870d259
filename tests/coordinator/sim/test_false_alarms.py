"""Faults that must neither move nor stop the work of a coordinator, with default timing."""

import asyncio
from functools import partial

import pytest
from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure, Spec
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.deploys import BRANCHES, Site, run
from tests.coordinator.sim.one_coordinator import hangs
from tests.support.virtual_loop import StandaloneLoop

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("silent_log")]


async def serve(site: Site) -> None:
    for coordinator in site.coordinators:
        coordinator.readiness.start(partial(asyncio.sleep, 0))
    await asyncio.sleep(2)


def test_outage_of_the_database_causes_no_handover() -> None:
    """The last heartbeat that each coordinator has read shows the other one as healthy."""

    async def scenario(site: Site) -> None:
        await serve(site)
        for is_open in (False, True):
            for coordinator in site.coordinators:
                coordinator._journal._open = is_open
            await asyncio.sleep(10)
        assert not any(each.fatal.done() or each.readiness.problem for each in site.coordinators)

    run(scenario, coordinators=2)


def test_pause_of_the_machine_interrupts_no_request() -> None:
    async def scenario(site: Site) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, StandaloneLoop)
        await serve(site)
        async with site.coordinators[0].readiness.request():
            # The check of readiness may run before or after the next heartbeat.
            for _ in range(10):
                loop.now_us += 2_800_000
                await asyncio.sleep(1.1)

    run(scenario, coordinators=2)


def test_participant_that_answers_calls_but_no_health_checks_causes_no_handover() -> None:
    """A health check needs a new connection, which a limit for each client can prevent."""

    async def slow(call: Call) -> Answer:
        await asyncio.sleep(1.2)
        return Ok()

    async def times_out(address: str, timeout_ms: int) -> Unknown:
        await asyncio.sleep(timeout_ms / 1000)
        return Unknown("no connection", Failure.TIMED_OUT)

    async def scenario(site: Site) -> None:
        await serve(site)
        await site.start("old-1")
        first = site.coordinators[0]
        site._endpoints["old-1"], first._transport.ping = slow, times_out
        for number in range(6):
            spec = Spec(str(number), "order", 60_000, b"1")
            await first.initiators.execute(spec, (BRANCHES["old"][0],), WaitUntil.SETTLED)
        assert not first.fatal.done()

    run(scenario, coordinators=2)


def test_hung_instance_gets_few_calls_beside_a_healthy_one() -> None:
    hung: list[Call] = []

    async def answer(call: Call) -> Answer:
        hung.append(call)
        return await hangs()

    async def scenario(site: Site) -> None:
        await site.start("old-1")
        await site.start("old-2")
        site._endpoints["old-2"] = answer
        for _ in range(100):
            await site.order(BRANCHES["old"][0])
            await asyncio.sleep(1)

    run(scenario, coordinators=1)

    assert len({call.xid for call in hung}) < 20
