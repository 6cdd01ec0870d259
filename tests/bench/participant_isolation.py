"""The effect of slow participants on others.

Measures a load on no-op participants beside a constant rate of transactions of two other
participants. These either respond at once, or one never responds and one responds after 5 seconds.
The load is first an open loop at a third of the capacity, for the latency, because near saturation
a small change of the machine's speed multiplies it. Then 64 clients saturate the coordinator.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from statistics import median

from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import PARTICIPANTS, elapse, register
from tests.bench.open_loop_client import StreamInitiator, capacity_of
from tests.bench.plan import Plan, Step, in_turns
from tests.bench.processes import Processes, start_module
from tests.bench.results import BenchmarkResults, Isolation

CLIENTS = 64
# Participant -> response time in seconds; 0 means that it never responds.
SLOW_PARTICIPANTS = {"hung": 0, "slow": 5}
# Transactions per second for each of the other participants.
RATE = 50.0
OTHERS = {"two fast": PARTICIPANTS[:2], "one hung, one slow": tuple(SLOW_PARTICIPANTS)}
# The time until calls time out and the limits of calls in flight fall.
SETTLE_SECONDS = 8.0
# The p50 and the p99 of the open loop in ms, and the transactions per second of the closed loop.
Turn = tuple[float, float, float]


def isolation(plan: Plan) -> Iterator[Step]:
    rounds = 2 * plan.rounds - 1

    def measure(processes: Processes, results: BenchmarkResults) -> str:
        with processes.journal(plan.journals[-1]) as url, processes.coordinator(url) as started:
            capacity = run(capacity_of(started[1], CLIENTS, plan.warm_up_seconds, plan.seconds))
        arrivals = capacity / 3
        turns = in_turns(list(OTHERS), lambda each: _turn(processes, plan, arrivals, each), rounds)
        for others, each in zip(OTHERS, turns, strict=True):
            medians = map(median, zip(*each, strict=True))
            results.isolation.append(Isolation(others, arrivals, *medians))
        return "; ".join(
            ", ".join(f"{p50:.1f} ms {rate:,.0f}/s" for p50, _, rate in each) for each in turns
        )

    turn_seconds = SETTLE_SECONDS + plan.seconds + plan.load_seconds
    yield Step("isolation", plan.load_seconds + len(OTHERS) * rounds * turn_seconds, measure)


def _turn(processes: Processes, plan: Plan, arrivals: float, others: str) -> Turn:
    """Use a new coordinator, because the transactions of a hung participant stay open."""
    with (
        contextlib.ExitStack() as stack,
        processes.journal(plan.journals[-1]) as url,
        processes.coordinator(url) as (coordinator, address),
    ):
        for name, late in SLOW_PARTICIPANTS.items():
            process, endpoint = start_module("slow_participant", str(late))
            stack.callback(process.kill)
            register(address, endpoint, [name])
        seen = run(_run_with_others(address, plan, arrivals, OTHERS[others]))
        # A graceful stop would wait for the calls in flight.
        coordinator.kill()
    return seen


async def _run_with_others(
    address: str, plan: Plan, arrivals: float, others: tuple[str, ...]
) -> Turn:
    initiators = [StreamInitiator(address, (name,), name) for name in others]
    lasting = SETTLE_SECONDS + 2 * plan.seconds + 60
    loads = [asyncio.create_task(one.run_open_loop(RATE, 0, lasting)) for one in initiators]
    try:
        healthy = StreamInitiator(address, PARTICIPANTS)
        seen = await healthy.run_open_loop(arrivals, SETTLE_SECONDS, plan.seconds)
        if seen.rejected or seen.failed:
            raise RuntimeError(f"{seen.rejected} rejected and {seen.failed} failed beside {others}")
        rate = await capacity_of(address, CLIENTS, plan.warm_up_seconds, plan.seconds)
        return seen.quantile(0.50), seen.quantile(0.99), rate
    finally:
        for task in loads:
            task.cancel()
        await asyncio.gather(*loads, return_exceptions=True)
        for one in initiators:
            await one.close()
        # gRPC ends the cancelled reads later, and logs an error if their loop is closed by then.
        await elapse(0.2)
