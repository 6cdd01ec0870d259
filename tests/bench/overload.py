"""Confirmed against offered load, for an overloaded coordinator and an overloaded participant.

Closed-loop clients measure the capacity. An open-loop client then offers multiples of it, and three
times as much for longer than a transaction's deadline. This offers that load to a participant:

    python -m tests.bench.overload slow|fast grpc|http COORDINATORS SECONDS

A coordinator's capacity depends on the speed of its core, which on a virtual machine can change by
a third within minutes. So a reference coordinator measures the capacity during each load: it has
closed-loop clients and its own journal, and shares one core with the overloaded coordinator. The
comparison is fair only while the CPU limits both, so that each gets half of the core.
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import PARTICIPANTS, elapse
from tests.bench.degrading_participant import NAME, WORKERS
from tests.bench.open_loop_client import StreamInitiator, capacity_of
from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes, start_module
from tests.bench.resource_usage import resident_mib
from tests.bench.results import BenchmarkResults, Overload
from tests.support.servers.process import ServerProcess

COORDINATOR = "coordinator"
# The offered loads, as multiples of the capacity.
TIMES = (0.5, 1.0, 3.0, 5.0)
# The load that has budgets. The others last a fifth of its time.
JUDGED_TIMES = 3.0
# The memory is read after each of so many parts of a load.
PARTS = 5
# This many closed-loop clients saturate a coordinator.
CLIENTS = 256

Coordinators = Sequence[tuple[ServerProcess, str]]


def overload(plan: Plan) -> Iterator[Step]:
    """Throughput, latency and memory at up to five times the capacity."""

    def step(subject: str, processes: Processes, results: BenchmarkResults) -> str:
        results.overloads += measure(processes, plan, subject, TIMES)
        last = results.overloads[-1]
        return f"{last.rate / last.capacity:.0%} of the capacity at {last.times:g} times as much"

    for subject in (COORDINATOR, "slow participant"):
        seconds = 3 * plan.load_seconds + sum(_seconds(plan, times) for times in TIMES)
        yield Step(f"overloaded {subject}", seconds, partial(step, subject))


def measure(
    processes: Processes,
    plan: Plan,
    subject: str,
    times: Sequence[float],
    transport: str = "grpc",
    count: int = 1,
) -> list[Overload]:
    """Offer multiples of a subject's capacity, through a number of coordinators."""
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(processes.journal(plan.journals[-1]))
        coordinators = [
            stack.enter_context(processes.coordinator(url, ("--owner", f"c{number}")))
            for number in range(count)
        ]
        reference = None
        if subject == COORDINATOR:
            other_url = stack.enter_context(processes.journal(plan.journals[-1]))
            process, reference = stack.enter_context(processes.coordinator(other_url))
            _pin_to_one_core(coordinators[0][0], process)
        else:
            participant, _ = start_module("degrading_participant", coordinators[0][1], transport)
            stack.callback(participant.kill)
            if subject.startswith("slow"):
                participant.signal(signal.SIGUSR1)
        return run(_rows(plan, subject, coordinators, reference, times))


def _pin_to_one_core(*processes: ServerProcess) -> None:
    core = max(os.sched_getaffinity(0))
    for process in processes:
        for thread in Path(f"/proc/{process.pid}/task").iterdir():
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), {core})


async def _rows(
    plan: Plan,
    subject: str,
    coordinators: Coordinators,
    reference: str | None,
    times: Sequence[float],
) -> list[Overload]:
    """Offer each multiple of the latest capacity, which a reference coordinator may update."""
    names, clients = (PARTICIPANTS, CLIENTS) if subject == COORDINATOR else ((NAME,), 4 * WORKERS)
    process, first = coordinators[0]

    async def reference_capacity(seconds: float) -> float | None:
        return await capacity_of(reference, CLIENTS, 0, seconds) if reference else None

    # The first capacity must be that of half a core too, so the reference is already busy.
    closed_loop, _ = await asyncio.gather(
        StreamInitiator(first, names).run_closed_loop(
            clients, plan.warm_up_seconds, 3 * plan.seconds
        ),
        reference_capacity(plan.warm_up_seconds + 3 * plan.seconds),
    )
    capacity = closed_loop.rate
    rows = []
    for multiple in times:
        offered, seconds = multiple * capacity, _seconds(plan, multiple)
        open_loops = (
            StreamInitiator(address, names).run_open_loop(offered / len(coordinators), 0, seconds)
            for _, address in coordinators
        )
        loads, current_capacity, mib = await asyncio.gather(
            asyncio.gather(*open_loops), reference_capacity(seconds), _memory(process, seconds)
        )
        capacity = current_capacity or capacity
        rows.append(
            Overload(
                subject=subject,
                capacity=capacity,
                times=multiple,
                offered=offered,
                seconds=loads[0].seconds,
                rate=sum(each.rate for each in loads),
                failed=sum(each.failed for each in loads),
                p50_ms=max(each.quantile(0.50) for each in loads),
                p99_ms=max(each.quantile(0.99) for each in loads),
                rejection_ms=max(each.slowest_rejection_ms for each in loads),
                coordinator_mib=mib,
            )
        )
    return rows


async def _memory(process: ServerProcess, seconds: float) -> tuple[float, ...]:
    """Return the MiB of a process after each part of a load."""
    mib = []
    for _ in range(PARTS):
        await elapse(seconds / PARTS)
        mib.append(resident_mib(process.pid))
    return tuple(mib)


def _seconds(plan: Plan, times: float) -> float:
    return plan.overload_seconds / (1 if times == JUDGED_TIMES else 5)


def main(speed: str, transport: str, coordinators: str, seconds: str) -> None:
    plan, subject = Plan(overload_seconds=float(seconds)), f"{speed} participant"
    with Processes() as processes:
        print(*measure(processes, plan, subject, [JUDGED_TIMES], transport, int(coordinators)))


if __name__ == "__main__":
    main(*sys.argv[1:])
