"""Bursts: the SDK's client starts many transactions at once, and retries those that are rejected.

A large burst should be processed as fast as a small one. It is slower if admission control rejects
so much that the coordinator is idle while the client waits to retry.
"""

import asyncio
import time
from collections.abc import Iterator

import trypact
from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import BRANCHES
from tests.bench.plan import STARTUP_SECONDS, Plan, Step, median_turn
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, Burst

SIZES = (500, 2_000)
# The sizes alternate, so that changes in the speed of the machine affect both.
TURNS = 15


def burst(plan: Plan) -> Iterator[Step]:
    """A small and a large burst."""

    def step(journal: str) -> Step:
        def measure(processes: Processes, results: BenchmarkResults) -> str:
            with processes.journal(journal) as url, processes.coordinator(url) as (_, address):
                rounds = run(_rounds(journal, address))
            bursts = [median_turn(turns) for turns in zip(*rounds, strict=True)]
            results.bursts += bursts
            return ", ".join(f"{one.size:,} at {one.rate:,.0f} tx/s" for one in bursts)

        return Step(f"bursts on {journal}", STARTUP_SECONDS + 1.5 * TURNS, measure)

    return map(step, plan.journals)


async def _rounds(journal: str, address: str) -> list[list[Burst]]:
    """Return a burst of each size for each round."""
    async with trypact.Client(address) as client:
        # Warms up the connections.
        await _rate(client, SIZES[0])
        return [
            [Burst(journal, size, await _rate(client, size)) for size in SIZES]
            for _ in range(TURNS)
        ]


async def _rate(client: trypact.Client, size: int) -> float:
    began = time.perf_counter()
    await asyncio.gather(*(client.execute("bench", BRANCHES) for _ in range(size)))
    return size / (time.perf_counter() - began)
