"""Performance budgets, compared with the results of a run."""

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from tests.bench.participant_isolation import TWO_FAST, TWO_SLOW
from tests.bench.results import BenchmarkResults, Load, Recovery
from tests.bench.transfer.loads import HANDLERS, describe

REFERENCE_RATIO_MIN = 0.8
INSTANCES_RATIO_MIN = 0.7
# Statement handlers share commits, and two instances halve the calls of each commit.
STATEMENT_INSTANCES_RATIO_MIN = 0.5
JOURNAL_RATIO_MIN = 0.7
HTTP_CPU_RATIO_MAX = 5.0
RECORDS_MAX = 3.0
P99_GROWTH_MAX = 4.0
BURST_RATIO_MIN = 0.9
OVERLOAD_RATIOS_MIN = {"coordinator": 0.8, "slow participant": 0.9}
SERVING_RATIO_MAX = 1.5
CLOSED_RATIO_MAX = 4.0
# Allowed differences, within the noise of a run.
ISOLATION_RATIO_MIN = 0.97
ISOLATION_P50_RATIO_MAX = 1.1
IDLE_MIB_MAX = 120.0
IN_FLIGHT_MIB_MAX = 300.0
MEMORY_GROWTH_MAX = 1.1
MANY, FEW = 64, 8
_JOURNAL = "postgresql"


class Budget(NamedTuple):
    """One budget and its measured value."""

    name: str
    budget: str
    measured: str
    # The relative deviation from the budget; 0 or less if it is met.
    excess: float

    @property
    def verdict(self) -> str:
        """Return "met", or by how much the budget is missed."""
        return "met" if self.excess <= 0 else f"missed by {self.excess:.0%}"


def at_most(name: str, measured: float, limit: float, form: str) -> Budget:
    """Return an upper limit; `form` is the format of both values."""
    return Budget(
        name, f"at most {form.format(limit)}", form.format(measured), measured / limit - 1
    )


def at_least(name: str, measured: float, limit: float, form: str) -> Budget:
    """Return a lower limit."""
    return Budget(
        name, f"at least {form.format(limit)}", form.format(measured), 1 - measured / limit
    )


def budgets(results: BenchmarkResults) -> list[Budget]:
    """Return every budget for which the run has results."""
    return [budget for check in _ALL for budget in check(results)]


def _tcc(results: BenchmarkResults, system: str, clients: int) -> Load | None:
    return results.load("tcc", system, clients)


def _transfers(results: BenchmarkResults) -> Iterator[Budget]:
    rates = {one.load: one.rate for one in results.transfers}
    cpu_ms = {one.load: one.cpu_ms["coordinator"] for one in results.transfers}
    for load, rate in rates.items():
        handler = HANDLERS[load.handler]
        if load.reference:
            name = f"transfer, {handler} / its reference, {describe(load)}"
            ratio = rates[replace(load, reference=False)] / rate
            yield at_least(name, ratio, REFERENCE_RATIO_MIN, "{:.0%}")
        if load.instances > 1:
            name = f"transfer, {handler}, {describe(load)} / 1 instance"
            ratio = rate / rates[replace(load, instances=1)]
            is_statement = load.handler == "statement"
            limit = STATEMENT_INSTANCES_RATIO_MIN if is_statement else INSTANCES_RATIO_MIN
            yield at_least(name, ratio, limit, "{:.0%}")
        if load.journal != _JOURNAL:
            name = f"transfer, {handler}, {describe(load)} / on PostgreSQL"
            ratio = rate / rates[replace(load, journal=_JOURNAL)]
            yield at_least(name, ratio, JOURNAL_RATIO_MIN, "{:.0%}")
        if load.http:
            name = f"coordinator's CPU per transfer, {handler}, {describe(load)} / gRPC"
            ratio = cpu_ms[load] / cpu_ms[replace(load, http=False)]
            yield at_most(name, ratio, HTTP_CPU_RATIO_MAX, "{:.1f} x")


def _records(results: BenchmarkResults) -> Iterator[Budget]:
    load = _tcc(results, _JOURNAL, MANY)
    if load is not None and load.records is not None:
        yield at_most("records per transaction", load.records, RECORDS_MAX, "{:.2f}")


def _tail(results: BenchmarkResults) -> Iterator[Budget]:
    few, many = _tcc(results, _JOURNAL, FEW), _tcc(results, _JOURNAL, MANY)
    if few is not None and many is not None:
        name = f"p99 at {MANY} clients / p99 at {FEW} clients"
        yield at_most(name, many.p99_ms / few.p99_ms, P99_GROWTH_MAX, "{:.1f} x")


def _bursts(results: BenchmarkResults) -> Iterator[Budget]:
    for small, large in pairwise(results.bursts):
        if small.journal == large.journal:
            name = f"burst of {large.size:,} / burst of {small.size:,}, {large.journal}"
            yield at_least(name, large.rate / small.rate, BURST_RATIO_MIN, "{:.0%}")


def _overload(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.overloads:
        if one.times == 3:
            where = f"{one.subject}, {one.seconds:.0f} s at three times its capacity"
            ratio, least = one.rate / one.capacity, OVERLOAD_RATIOS_MIN[one.subject]
            yield at_least(f"{where}: throughput / capacity", ratio, least, "{:.0%}")
            mib = one.coordinator_mib
            name = f"{where}: memory at the end / after {one.seconds / len(mib):.0f} s"
            yield at_most(name, mib[-1] / mib[0], MEMORY_GROWTH_MAX, "{:.2f} x")


def _isolation(results: BenchmarkResults) -> Iterator[Budget]:
    """Compare slow with fast participants: their transactions have a cost in both cases."""
    found = {(one.journal, one.load, one.other_load): one for one in results.isolation}
    for (journal, load, beside), one in found.items():
        fast = found.get((journal, load, TWO_FAST))
        if beside == TWO_SLOW and fast is not None and fast.rate:
            where = f"{load}, with {TWO_SLOW} / with {TWO_FAST} participants"
            yield at_least(
                f"throughput: {where}", one.rate / fast.rate, ISOLATION_RATIO_MIN, "{:.0%}"
            )
            growth = one.p50_ms / fast.p50_ms
            yield at_most(f"p50: {where}", growth, ISOLATION_P50_RATIO_MAX, "{:.2f} x")


def _recovery(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.recoveries:
        where = f"{one.journal}, {one.in_flight:,} open transactions"
        name = f"recovery, {where}: time until all are closed / until serving"
        yield at_most(name, one.closed_s / one.serving_s, CLOSED_RATIO_MAX, "{:.1f} x")
    for few, many in pairwise(results.recoveries):
        if few.journal == many.journal:
            where = f"{many.in_flight:,} / with {few.in_flight:,} open transactions"
            name = f"recovery, {few.journal}: time until serving with {where}"
            yield at_most(name, many.serving_s / few.serving_s, SERVING_RATIO_MAX, "{:.1f} x")


def _memory(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.recoveries:
        if one is _largest(results, one.journal):
            name = f"idle memory, {one.journal}"
            yield at_most(name, one.idle_mib, IDLE_MIB_MAX, "{:.0f} MiB")
            if one.in_flight >= 10_000:
                name = f"memory with {one.in_flight:,} open transactions, {one.journal}"
                yield at_most(name, one.in_flight_mib, IN_FLIGHT_MIB_MAX, "{:.0f} MiB")


def _largest(results: BenchmarkResults, journal: str) -> Recovery:
    return max(
        (one for one in results.recoveries if one.journal == journal),
        key=lambda one: one.in_flight,
    )


def _soak(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.soaks:
        # The first tenth includes the warm-up.
        first, last = one.samples[len(one.samples) // 10], one.samples[-1]
        if first.coordinator_mib:
            growth = last.coordinator_mib / first.coordinator_mib
            name = f"soak test: memory after {one.seconds:.0f} s / after {one.seconds / 10:.0f} s"
            yield at_most(name, growth, MEMORY_GROWTH_MAX, "{:.2f} x")


_ALL: tuple[Callable[[BenchmarkResults], Iterator[Budget]], ...] = (
    _transfers,
    _records,
    _tail,
    _bursts,
    _overload,
    _isolation,
    _recovery,
    _memory,
    _soak,
)
