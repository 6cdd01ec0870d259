"""The cases that are not a single closed-loop load: they run other modules and add the results."""

from collections.abc import Iterator

from tests.bench import overload as overload_module
from tests.bench import participant_isolation
from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults


def overload(plan: Plan) -> Iterator[Step]:
    """Throughput and latency at twice the capacity."""
    warm_up = min(plan.warm_up_seconds, 1.0)
    seconds = (2 + len(overload_module.STEPS)) * (warm_up + plan.seconds)

    def run(processes: Processes, results: BenchmarkResults) -> str:
        found = overload_module.rows(processes, journal, warm_up, plan.seconds)
        results.overloads.extend(found)
        return f"{found[-1].rate:,.0f} tx/s, p99 {found[-1].p99_ms:.1f} ms at twice the capacity"

    for journal in plan.journals[-1:]:
        yield Step(f"overload on {journal}", seconds + 3.0, run)


def isolation(plan: Plan) -> Iterator[Step]:
    """The effect of slow participants on others."""

    def run(processes: Processes, results: BenchmarkResults) -> str:
        found = list(participant_isolation.rows(processes, journal, plan.seconds))
        results.isolation.extend(found)
        fast, slow = found[-2:]
        return f"{slow.rate / fast.rate:.0%} of the throughput with fast participants"

    for journal in plan.journals[-1:]:
        settling = 1.0 + 2 * participant_isolation.SETTLE_SECONDS
        seconds = participant_isolation.LOADS * (settling + 3 * plan.seconds)
        yield Step(f"participant isolation on {journal}", seconds, run)
