"""The effect of slow participants on others.

Measures a load on no-op participants alone, and beside a constant rate of transactions of two other
participants. These first respond at once. Then one never responds, and one responds after 5
seconds. The difference between the last two measurements is the effect of slow participants. The
load is once a closed loop of 64 clients, which saturates the coordinator, and once an open loop
below its capacity.
"""

import asyncio
import contextlib
from collections.abc import Iterator

from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import PARTICIPANTS, register
from tests.bench.open_loop_client import LoadStats, StreamInitiator
from tests.bench.plan import Plan, Step, median_turns
from tests.bench.processes import Processes, start_module
from tests.bench.results import BenchmarkResults, Isolation

CLIENTS = 64
ARRIVALS = 1000.0
# Participant -> response time in seconds; 0 means that it never responds.
SLOW_PARTICIPANTS = {"hung": 0, "slow": 5}
# No-op participants that receive the same rate of transactions for comparison.
FAST_PARTICIPANTS = PARTICIPANTS[: len(SLOW_PARTICIPANTS)]
# Transactions per second for each of the other participants.
RATE = 50.0
ALONE, TWO_FAST, TWO_SLOW = "none", "two fast", "one hung, one slow"
OTHERS = {ALONE: (), TWO_FAST: FAST_PARTICIPANTS, TWO_SLOW: tuple(SLOW_PARTICIPANTS)}
LOADS = (f"{CLIENTS} clients", f"{ARRIVALS:,.0f} arrivals/s")
# The time until calls time out and the limits of calls in flight fall.
SETTLE_SECONDS = 8.0


def _turn(processes: Processes, plan: Plan, load: str, beside: str) -> Isolation:
    """Use a new coordinator, because the transactions of a hung participant stay open."""
    journal = plan.journals[-1]
    with (
        contextlib.ExitStack() as stack,
        processes.journal(journal) as url,
        processes.coordinator(url) as (_, address),
    ):
        for name, late in SLOW_PARTICIPANTS.items():
            process, endpoint = start_module("slow_participant", str(late))
            stack.callback(process.kill)
            register(address, endpoint, [name])
        seen = run(_run_with_other_load(address, load, plan.seconds, OTHERS[beside]))
    p50_ms, p99_ms = seen.quantile(0.50), seen.quantile(0.99)
    return Isolation(journal, load, beside, seen.rate, p50_ms, p99_ms, seen.rejected)


async def _run_with_other_load(
    address: str, load: str, seconds: float, others: tuple[str, ...]
) -> LoadStats:
    initiators = [StreamInitiator(address, (name,), name) for name in others]
    lasting = SETTLE_SECONDS + seconds + 60
    asking = [asyncio.create_task(one.run_open_loop(RATE, 0, lasting)) for one in initiators]
    try:
        initiator = StreamInitiator(address, PARTICIPANTS, "healthy")
        if load.endswith("clients"):
            return await initiator.run_closed_loop(CLIENTS, SETTLE_SECONDS, seconds)
        return await initiator.run_open_loop(ARRIVALS, SETTLE_SECONDS, seconds)
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        for one in initiators:
            await one.close()


def isolation(plan: Plan) -> Iterator[Step]:
    """The effect of slow participants on others."""
    cells = [(load, beside) for load in LOADS for beside in OTHERS]

    def measure(processes: Processes, results: BenchmarkResults) -> str:
        found = median_turns(cells, lambda cell: _turn(processes, plan, *cell), plan.rounds)
        results.isolation.extend(found)
        fast, slow = found[-2:]
        return f"{slow.rate / fast.rate:.0%} of the throughput with fast participants"

    seconds = len(cells) * plan.rounds * (SETTLE_SECONDS + plan.load_seconds)
    yield Step("participant isolation", seconds, measure)
