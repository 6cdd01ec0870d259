"""The effect of slow participants on others.

    python -m tests.bench.participant_isolation [JOURNAL]

Measures a load on no-op participants alone, and beside a constant rate of transactions of two other
participants. These first respond at once. Then one never responds, and one responds after 5
seconds. The difference between the last two measurements is the effect of slow participants. The
load is once a closed loop of 64 clients, which saturates the coordinator, and once an open loop
below its capacity.
"""

import asyncio
import contextlib
import sys
from collections.abc import Iterator

from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import PARTICIPANTS, register
from tests.bench.open_loop_client import LoadStats, StreamInitiator
from tests.bench.plan import Plan, Step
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
# Closed loop and open loop.
LOADS = 2
# The time until calls time out and the limits of calls in flight fall.
SETTLE_SECONDS = 8.0


def rows(processes: Processes, journal: str, seconds: float = 5.0) -> Iterator[Isolation]:
    """Measure one journal."""
    with (
        contextlib.ExitStack() as stack,
        processes.journal(journal) as url,
        processes.coordinator(url) as (_, address),
    ):
        for name, late in SLOW_PARTICIPANTS.items():
            process, endpoint = start_module("slow_participant", str(late))
            stack.callback(process.kill)
            register(address, endpoint, [name])
        for load in (f"{CLIENTS} clients", f"{ARRIVALS:,.0f} arrivals/s"):
            alone = run(_run_main_load(address, load, 1.0, seconds))
            yield _row(journal, load, ALONE, alone)
            prompt = run(_run_with_other_load(address, load, seconds, FAST_PARTICIPANTS))
            yield _row(journal, load, TWO_FAST, prompt)
            stalling = run(_run_with_other_load(address, load, seconds, tuple(SLOW_PARTICIPANTS)))
            yield _row(journal, load, TWO_SLOW, stalling)


async def _run_main_load(
    address: str, load: str, warm_up_seconds: float, seconds: float
) -> LoadStats:
    initiator = StreamInitiator(address, PARTICIPANTS, "healthy")
    if load.endswith("clients"):
        return await initiator.run_closed_loop(CLIENTS, warm_up_seconds, seconds)
    return await initiator.run_open_loop(ARRIVALS, warm_up_seconds, seconds)


async def _run_with_other_load(
    address: str, load: str, seconds: float, others: tuple[str, ...]
) -> LoadStats:
    initiators = [StreamInitiator(address, (name,), name) for name in others]
    lasting = SETTLE_SECONDS + seconds + 60
    asking = [asyncio.create_task(one.run_open_loop(RATE, 0, lasting)) for one in initiators]
    try:
        return await _run_main_load(address, load, SETTLE_SECONDS, seconds)
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        for one in initiators:
            await one.close()


def _row(journal: str, load: str, beside: str, seen: LoadStats) -> Isolation:
    p50_ms, p99_ms = seen.quantile(0.50), seen.quantile(0.99)
    return Isolation(journal, load, beside, seen.rate, p50_ms, p99_ms, seen.rejected)


def isolation(plan: Plan) -> Iterator[Step]:
    """The effect of slow participants on others."""

    def measure(processes: Processes, results: BenchmarkResults) -> str:
        found = list(rows(processes, journal, plan.seconds))
        results.isolation.extend(found)
        fast, slow = found[-2:]
        return f"{slow.rate / fast.rate:.0%} of the throughput with fast participants"

    for journal in plan.journals[-1:]:
        settling = 1.0 + 2 * SETTLE_SECONDS
        seconds = LOADS * (settling + 3 * plan.seconds)
        yield Step(f"participant isolation on {journal}", seconds, measure)


def main() -> int:
    with Processes() as processes:
        for row in rows(processes, sys.argv[1] if len(sys.argv) > 1 else "postgresql"):
            sys.stderr.write(
                f"{row.journal}, {row.load}, other participants: {row.other_load}: "
                f"{row.rate:,.0f}/s, p50 {row.p50_ms:.1f} ms, p99 {row.p99_ms:.1f} ms, "
                f"{row.rejected} rejected\n"
            )
    return 0


if __name__ == "__main__":
    sys.exit(main())
