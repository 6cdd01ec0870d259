"""The timeouts of the calls in a stream, on virtual time."""

import asyncio

import pytest
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.transport.call_stream import CallStream

from tests.coordinator.sim.runs import run_virtual
from tests.support.transport import a_call


@pytest.mark.parametrize("timeouts_s", [(1, 5, 30), (30, 5, 1), (5, 1, 30)])
def test_each_call_times_out_soon_after_its_own_timeout(timeouts_s):
    async def seconds_until_the_answers() -> dict[int, float]:
        loop, stream, seconds = asyncio.get_running_loop(), CallStream(), {}
        began_at = loop.time()

        def done(call, answer):
            assert answer.failure is Failure.TIMED_OUT
            seconds[call.attempt] = loop.time() - began_at

        for each in timeouts_s:
            stream.send(a_call(timeout_ms=each * 1000, attempt=each), done, began_at)
        await asyncio.sleep(60)
        return seconds

    expected = {each: each + 0.05 for each in timeouts_s}
    assert run_virtual(seconds_until_the_answers()) == pytest.approx(expected, abs=0.01)
