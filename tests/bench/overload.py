"""Throughput, latency and memory under overload.

256 closed-loop clients run first, and then an open-loop client sends transactions at increasing
rates. The highest throughput of these loads is the capacity. The last load has twice that rate and
lasts longer, so that a queue without a limit shows in the latency or in the coordinator's memory.
"""

import asyncio
from collections.abc import Iterator

from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import PARTICIPANTS, elapse
from tests.bench.open_loop_client import LoadStats, StreamInitiator
from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes
from tests.bench.resource_usage import resident_mib
from tests.bench.results import BenchmarkResults, Overload

MANY_CLIENTS = 256
# Arrival rates, relative to the throughput of MANY_CLIENTS.
STEPS = (0.5, 0.7, 0.9, 1.1, 1.3)
TIMES = 2.0
# The memory is read after each of so many parts of the last load.
PARTS = 5


def overload(plan: Plan) -> Iterator[Step]:
    """Throughput, latency and memory at twice the capacity."""
    seconds = (2 + len(STEPS)) * (plan.warm_up_seconds + plan.seconds) + plan.overload_seconds

    def measure(processes: Processes, results: BenchmarkResults) -> str:
        with processes.journal(journal) as url, processes.coordinator(url) as (process, address):
            found = run(_rows(plan, journal, address, process.pid))
        results.overloads.extend(found)
        return f"{found[-1].rate:,.0f} tx/s, p99 {found[-1].p99_ms:.1f} ms at twice the capacity"

    for journal in plan.journals[-1:]:
        yield Step(f"overload on {journal}", seconds, measure)


async def _rows(plan: Plan, journal: str, address: str, pid: int) -> list[Overload]:
    async def open_loop(rate: float, seconds: float) -> LoadStats:
        initiator = StreamInitiator(address, PARTICIPANTS)
        return await initiator.run_open_loop(rate, plan.warm_up_seconds, seconds)

    async def memory() -> tuple[float, ...]:
        await elapse(plan.warm_up_seconds)
        samples = []
        for _ in range(PARTS):
            await elapse(plan.overload_seconds / PARTS)
            samples.append(resident_mib(pid))
        return tuple(samples)

    initiator = StreamInitiator(address, PARTICIPANTS)
    seen = await initiator.run_closed_loop(MANY_CLIENTS, plan.warm_up_seconds, plan.seconds)
    rows = [_row(journal, seen, clients=MANY_CLIENTS)]
    for share in STEPS:
        rate = share * rows[0].rate
        rows.append(_row(journal, await open_loop(rate, plan.seconds), arrivals=rate))
    rate = TIMES * max(row.rate for row in rows)
    seen, mib = await asyncio.gather(open_loop(rate, plan.overload_seconds), memory())
    return [*rows, _row(journal, seen, arrivals=rate, mib=mib)]


def _row(
    journal: str,
    seen: LoadStats,
    *,
    clients: int = 0,
    arrivals: float = 0.0,
    mib: tuple[float, ...] = (),
) -> Overload:
    return Overload(
        journal=journal,
        clients=clients,
        arrivals=arrivals,
        rate=seen.rate,
        p50_ms=seen.quantile(0.50),
        p99_ms=seen.quantile(0.99),
        rejected_per_second=seen.rejected / seen.seconds,
        seconds=seen.seconds,
        coordinator_mib=mib,
    )
