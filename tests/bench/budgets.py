"""Performance budgets of the coordinator, compared with the results of a run."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from tests.bench.participant_isolation import TWO_FAST, TWO_SLOW
from tests.bench.results import BenchmarkResults, Load, Recovery

COORDINATOR_US_MAX = 150.0
ORDER_MS_MAX = 12.0
RECORDS_MAX = 3.0
BASELINE_RATIO_MIN = 0.5
BASELINE_P50_RATIO_MAX = 1.5
P99_GROWTH_MAX = 4.0
RECOVERY_SECONDS_MAX = 2.0
CAPACITY_RATIO_MIN = 0.9
# Allowed differences, within the noise of a run.
ISOLATION_RATIO_MIN = 0.97
ISOLATION_P50_RATIO_MAX = 1.1
IDLE_MIB_MAX = 120.0
IN_FLIGHT_MIB_MAX = 300.0
SOAK_GROWTH_MAX = 1.1
MANY, SOME, FEW, ONE = 64, 16, 8, 1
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


def _cpu(results: BenchmarkResults) -> Iterator[Budget]:
    if (load := _tcc(results, _JOURNAL, MANY)) is not None:
        name = f"coordinator CPU per transaction, {MANY} clients"
        yield at_most(name, load.cpu_ms["coordinator"], COORDINATOR_US_MAX, "{:.0f} µs")


def _order_cpu(results: BenchmarkResults) -> Iterator[Budget]:
    if (load := results.load("shop", _JOURNAL, MANY)) is not None:
        order_ms = sum(cpu for name, cpu in load.cpu_ms.items() if name != "client") / 1_000
        name = f"CPU of all servers per order of the shop, {MANY} buyers"
        yield at_most(name, order_ms, ORDER_MS_MAX, "{:.1f} ms")


def _records(results: BenchmarkResults) -> Iterator[Budget]:
    load = _tcc(results, _JOURNAL, MANY)
    if load is not None and load.records is not None:
        yield at_most("records per transaction", load.records, RECORDS_MAX, "{:.2f}")


def _throughput(results: BenchmarkResults) -> Iterator[Budget]:
    for baseline in ("baseline (protobuf)", "baseline"):
        for clients in (SOME, MANY, 256):
            product, limit = _tcc(results, _JOURNAL, clients), _tcc(results, baseline, clients)
            if product is not None and limit is not None:
                name = f"throughput / {baseline}, {clients} clients"
                yield at_least(name, product.rate / limit.rate, BASELINE_RATIO_MIN, "{:.0%}")


def _latency(results: BenchmarkResults) -> Iterator[Budget]:
    for baseline in ("baseline (protobuf)", "baseline"):
        product, limit = _tcc(results, _JOURNAL, ONE), _tcc(results, baseline, ONE)
        if product is not None and limit is not None:
            name = f"p50 / {baseline}, 1 client"
            yield at_most(name, product.p50_ms / limit.p50_ms, BASELINE_P50_RATIO_MAX, "{:.2f} x")


def _tail(results: BenchmarkResults) -> Iterator[Budget]:
    few, many = _tcc(results, _JOURNAL, FEW), _tcc(results, _JOURNAL, MANY)
    if few is not None and many is not None:
        name = f"p99 at {MANY} clients / p99 at {FEW} clients"
        yield at_most(name, many.p99_ms / few.p99_ms, P99_GROWTH_MAX, "{:.1f} x")


def _overload(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.overloads:
        if one.capacity_ratio:
            name = "overload: throughput / capacity"
            yield at_least(name, one.capacity_ratio, CAPACITY_RATIO_MIN, "{:.0%}")
            name = "overload: p99 / p99 of 8 clients"
            yield at_most(name, one.p99_ratio, P99_GROWTH_MAX, "{:.1f} x")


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
        yield at_most(
            f"recovery: serving, {where}", one.serving_s, RECOVERY_SECONDS_MAX, "{:.2f} s"
        )
        yield at_most(
            f"recovery: all closed, {where}", one.closed_s, RECOVERY_SECONDS_MAX, "{:.2f} s"
        )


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
            yield at_most(name, growth, SOAK_GROWTH_MAX, "{:.2f} x")


_ALL: tuple[Callable[[BenchmarkResults], Iterator[Budget]], ...] = (
    _cpu,
    _order_cpu,
    _records,
    _throughput,
    _latency,
    _tail,
    _overload,
    _isolation,
    _recovery,
    _memory,
    _soak,
)
