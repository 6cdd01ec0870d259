"""Performance budgets, compared with the results of a run."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

from msgspec.structs import replace

from tests.bench.basket.loads import FORMS_WITH_EACH, USUAL_LINES
from tests.bench.checkout import loads as checkout_loads
from tests.bench.misses import reason_for
from tests.bench.overload import JUDGED_TIMES
from tests.bench.results import BenchmarkResults, Load
from tests.bench.transfer.loads import HANDLERS, USUAL, describe, title

# Against the last release.
CPU_RATIO_MAX = 1.1
COUNT_RATIO_MAX = 1.05
# A count that a release has raised above its budget keeps the value of the release before, so
# that the next baseline does not hide the miss. Load and figure -> each release and its count.
EARLIER_COUNTS = {
    ("statement, 1 client, banks on MariaDB", "banks' Python calls"): {"0.3.0": 4112},
    ("statement, 1 client", "banks' Python calls"): {"0.3.0": 1920},
}
# For concurrent clients only: decision 0055 has the reason.
REFERENCE_RATIO_MIN = 0.8
# A counter is as fast as statements, within the noise of a rate.
COUNTER_RATIO_MIN = 0.9
# The CPU of a single client with a counter, as a multiple of that with statements.
SINGLE_CPU_RATIO_MAX = 1.05
# An order on PostgreSQL with any share of refusals; its CPU as a multiple of that without any.
BASKET_ROUND_TRIPS_MAX = 1.5
REFUSALS_CPU_RATIO_MAX = 2.0
# The CPU for a line of a long order, as a multiple of that of a usual order.
LINE_CPU_RATIO_MAX = 1.0
# The rate of a checkout with a `def` view, as a multiple of the rate of each other system.
CHECKOUT_RATIOS_MIN = {
    "64 clients": {"DBOS": 2.0, "unprotected": 0.8},
    "64 clients, sold out": {"DBOS": 3.0, "unprotected": 0.9},
    "1 client": {"DBOS": 1.2, "unprotected": 0.5},
}
# The rates of Go and Spring on PostgreSQL, as multiples of those of plain handlers in 0.5.0.
PLAIN_RATIO_MIN = 1.15
BATCH_RATIOS_MIN = {"": 2.3, "hot": 3.0, "saga": 1.8}
SINGLE_CLIENT_RATIO_MIN = 1.0
# Below this multiple of today's plain handlers, batches on MySQL would not be worth their code.
MYSQL_BATCH_RATIO_MIN = 1.5
# The rate of an interactive block in Spring, as a multiple of that of a one-shot transaction.
BLOCK_RATIO_MIN = 0.8
INSTANCES_RATIO_MIN = 0.7
# Statements and batch handlers share commits, and two instances halve the calls of each commit.
SHARED_INSTANCES_RATIO_MIN = 0.5
JOURNAL_RATIO_MIN = 0.7
HTTP_CPU_RATIO_MAX = 5.0
RECORDS_MAX = 3.0
# In a closed loop the median grows with the clients, so the p99 is compared with it.
TAIL_RATIO_MAX = 2.0
BURST_RATIO_MIN = 0.9
OVERLOAD_RATIOS_MIN = {"coordinator": 0.8, "slow participant": 0.9}
SERVING_RATIO_MAX = 1.5
# Half of the recovered transactions need only their Confirms, so they cost less than new ones.
RECOVERY_RATIO_MIN = 1.0
# With fewer open transactions, the times of a start dominate a recovery.
MANY_OPEN = 10_000
# Allowed differences, within the noise of a run.
ISOLATION_RATIO_MIN = 0.97
ISOLATION_P50_RATIO_MAX = 1.1
IDLE_MIB_MAX = 120.0
IN_FLIGHT_MIB_MAX = 300.0
MEMORY_GROWTH_MAX = 1.1
MANY = 64
_JOURNAL = "postgresql"


class Budget(NamedTuple):
    """One budget and its measured value."""

    name: str
    bound: Literal["at most", "at least"]
    limit: float
    value: float
    # The format of the limit and of the values.
    form: str
    # A count hardly depends on the machine, so the run fails at a miss without a reason.
    is_count: bool = False
    # The value in each round; empty if the results have no rounds for this figure.
    rounds: Sequence[float] = ()

    @property
    def target(self) -> str:
        return f"{self.bound} {self.form.format(self.limit)}"

    @property
    def measured(self) -> str:
        return self.form.format(self.value)

    @property
    def verdict(self) -> Literal["met", "missed", "inconclusive"]:
        if is_inconclusive(self.value, self.limit, self.rounds):
            return "inconclusive"
        is_met = self.value <= self.limit if self.bound == "at most" else self.value >= self.limit
        return "met" if is_met else "missed"

    @property
    def is_unexplained(self) -> bool:
        return self.verdict == "missed" and not reason_for(self.name)


def is_inconclusive(value: float, limit: float, rounds: Sequence[float]) -> bool:
    """Return whether the rounds differ by more than the margin between a value and its limit."""
    return bool(rounds) and max(rounds) - min(rounds) > abs(value - limit)


def at_most(name: str, measured: float, limit: float, form: str) -> Budget:
    return Budget(name, "at most", limit, measured, form)


def at_least(name: str, measured: float, limit: float, form: str) -> Budget:
    return Budget(name, "at least", limit, measured, form)


def budgets(results: BenchmarkResults) -> list[Budget]:
    """Return every budget for which the run has results."""
    rounds = {name: values for case in results.rounds.values() for name, values in case.items()}
    found = (budget for check in _ALL for budget in check(results))
    return [budget._replace(rounds=rounds.get(budget.name, ())) for budget in found]


def record_rounds(results: BenchmarkResults, case: str, rounds: Iterable[BenchmarkResults]) -> None:
    """Add the value that each budget of a case has in each round to the results.

    A round has the form of a whole run, so that one formula gives a budget's value in both.
    """
    values = results.rounds.setdefault(case, {})
    for each in rounds:
        for budget in budgets(each):
            values.setdefault(budget.name, []).append(budget.value)


def release_budgets(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.comparisons:
        limit = COUNT_RATIO_MAX if one.is_count else CPU_RATIO_MAX
        baselines = {results.last_release: one.released}
        for version, count in EARLIER_COUNTS.get((one.load, one.figure), {}).items():
            baselines.setdefault(version, count)
        for version, value in baselines.items():
            name = f"{one.load}: {one.figure} / in {version}"
            yield at_most(name, one.now / value, limit, "{:.2f} x")._replace(is_count=one.is_count)


def _tcc(results: BenchmarkResults, system: str, clients: int) -> Load | None:
    return results.load("tcc", system, clients)


def _transfers(results: BenchmarkResults) -> Iterator[Budget]:
    rates = {one.load: one.rate for one in results.transfers}
    cpu_ms = {one.load: one.cpu_ms["coordinator"] for one in results.transfers}
    for load, rate in rates.items():
        handler = HANDLERS[load.handler]
        if load.reference and load.clients > 1:
            name = f"{handler}, {describe(load)} / its reference"
            ratio = rates[replace(load, reference=False)] / rate
            yield at_least(name, ratio, REFERENCE_RATIO_MIN, "{:.0%}")
        if load.instances > 1:
            name = f"{handler}, {describe(load)} / 1 instance"
            ratio = rate / rates[replace(load, instances=1)]
            has_batches = load.handler in ("statement", "batch")
            limit = SHARED_INSTANCES_RATIO_MIN if has_batches else INSTANCES_RATIO_MIN
            yield at_least(name, ratio, limit, "{:.0%}")
        if load.journal != _JOURNAL:
            name = f"{handler}, {describe(load)} / on PostgreSQL"
            ratio = rate / rates[replace(load, journal=_JOURNAL)]
            yield at_least(name, ratio, JOURNAL_RATIO_MIN, "{:.0%}")
        if load.http:
            name = f"coordinator's CPU per transfer, {handler}, {describe(load)} / gRPC"
            ratio = cpu_ms[load] / cpu_ms[replace(load, http=False)]
            yield at_most(name, ratio, HTTP_CPU_RATIO_MAX, "{:.1f} x")


def _handlers(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.ratios:
        load = one.load
        name = f"{title(load)}, {describe(load)}"
        if load.clients > 1:
            yield at_least(f"{name}: rate / statement", one.rate, COUNTER_RATIO_MIN, "{:.2f} x")
        else:
            yield at_most(f"{name}: CPU / statement", one.cpu, SINGLE_CPU_RATIO_MAX, "{:.2f} x")


def _baskets(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.baskets:
        load = one.load
        has_budget = load.database == USUAL.database and load.handler in FORMS_WITH_EACH
        if not has_budget or one.cpu_ratio is None:
            continue
        if load.lines == USUAL_LINES:
            name = f"basket, {load.handler}, {load.refused_percent} % refused"
            yield at_most(f"{name}: round trips", one.round_trips, BASKET_ROUND_TRIPS_MAX, "{:.2f}")
            name = f"{name}: CPU / without refusals"
            yield at_most(name, one.cpu_ratio, REFUSALS_CPU_RATIO_MAX, "{:.2f} x")
        else:
            name = f"basket, {load.handler}: CPU per line with {load.lines} / {USUAL_LINES} lines"
            yield at_most(name, one.cpu_ratio, LINE_CPU_RATIO_MAX, "{:.2f} x")


def _checkouts(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.checkouts:
        if one.load.view == "def":
            load = checkout_loads.describe(one.load)
            for system, ratio in one.ratios.items():
                least = CHECKOUT_RATIOS_MIN[load][system]
                yield at_least(f"checkout, {load}: rate / {system}", ratio, least, "{:.2f} x")


def _libraries(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.libraries:
        load = one.plain.load
        # The figure, its value, and its limit for each form that has a budget.
        figures: list[tuple[str, float, dict[str, float]]] = []
        if load.database == USUAL.database:
            single = {"": SINGLE_CLIENT_RATIO_MIN} if load.clients == 1 else None
            figures.append(("plain / 0.5.0", one.plain_ratio, single or {"": PLAIN_RATIO_MIN}))
            figures.append(("batch / 0.5.0", one.batch_ratio, single or BATCH_RATIOS_MIN))
        elif load.clients > 1:
            figures.append(("batch / plain", one.batch_to_plain, {"": MYSQL_BATCH_RATIO_MIN}))
        for figure, ratio, limits in figures:
            if load.form in limits:
                name = f"{title(load)}, {describe(load)}: {figure}"
                yield at_least(name, ratio, limits[load.form], "{:.2f} x")


def _blocks(results: BenchmarkResults) -> Iterator[Budget]:
    for ratio in results.block_ratios:
        if ratio.load.handler == "spring":
            name = f"{title(ratio.load)}, {describe(ratio.load)}: rate / one-shot"
            yield at_least(name, ratio.rate, BLOCK_RATIO_MIN, "{:.2f} x")
    counted = {one.transfer.load: one for one in results.blocks}
    for load, spring in counted.items():
        if load.handler == "spring":
            python = counted[replace(load, handler="plain")]
            for figure in ("requests", "statements"):
                name = f"{title(load)}: {figure}, compared with Python"
                budget = at_most(name, getattr(spring, figure), getattr(python, figure), "{}")
                yield budget._replace(is_count=True)


def _records(results: BenchmarkResults) -> Iterator[Budget]:
    load = _tcc(results, _JOURNAL, MANY)
    if load is not None and load.records is not None:
        yield at_most("records per transaction", load.records, RECORDS_MAX, "{:.2f}")


def _tail(results: BenchmarkResults) -> Iterator[Budget]:
    if load := _tcc(results, _JOURNAL, MANY):
        name = f"p99 / p50 at {MANY} clients"
        yield at_most(name, load.p99_ms / load.p50_ms, TAIL_RATIO_MAX, "{:.1f} x")


def _bursts(results: BenchmarkResults) -> Iterator[Budget]:
    for small, large in pairwise(results.bursts):
        if small.journal == large.journal:
            name = f"burst of {large.size:,} / burst of {small.size:,}, {large.journal}"
            yield at_least(name, large.rate / small.rate, BURST_RATIO_MIN, "{:.0%}")


def _overload(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.overloads:
        if one.times == JUDGED_TIMES:
            where = f"{one.subject}, {one.seconds:.0f} s at three times its capacity"
            ratio, least = one.rate / one.capacity, OVERLOAD_RATIOS_MIN[one.subject]
            yield at_least(f"{where}: throughput / capacity", ratio, least, "{:.0%}")
            mib = one.coordinator_mib
            name = f"{where}: memory at the end / after {one.seconds / len(mib):.0f} s"
            yield at_most(name, mib[-1] / mib[0], MEMORY_GROWTH_MAX, "{:.2f} x")


def _isolation(results: BenchmarkResults) -> Iterator[Budget]:
    """Compare slow with fast participants: their transactions have a cost in both cases."""
    for fast, slow in pairwise(results.isolation):
        where = f"beside {slow.others} / {fast.others} participants"
        yield at_least(f"throughput {where}", slow.rate / fast.rate, ISOLATION_RATIO_MIN, "{:.0%}")
        yield at_most(
            f"p50 {where}", slow.p50_ms / fast.p50_ms, ISOLATION_P50_RATIO_MAX, "{:.2f} x"
        )


def _recovery(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.recoveries:
        if one.in_flight >= MANY_OPEN:
            name = f"recovery, {one.journal}: recovered transactions per second / capacity"
            yield at_least(name, one.rate / one.capacity, RECOVERY_RATIO_MIN, "{:.0%}")
    for few, many in pairwise(results.recoveries):
        if few.journal == many.journal:
            where = f"{many.in_flight:,} / with {few.in_flight:,} open transactions"
            name = f"recovery, {few.journal}: time until serving with {where}"
            yield at_most(name, many.serving_s / few.serving_s, SERVING_RATIO_MAX, "{:.1f} x")


def _memory(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.recoveries:
        if one.in_flight >= MANY_OPEN:
            yield at_most(f"idle memory, {one.journal}", one.idle_mib, IDLE_MIB_MAX, "{:.0f} MiB")
            name = f"memory with {one.in_flight:,} open transactions, {one.journal}"
            yield at_most(name, one.in_flight_mib, IN_FLIGHT_MIB_MAX, "{:.0f} MiB")


def _soak(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.soaks:
        # The first tenth includes the warm-up.
        first, last = one.samples[len(one.samples) // 10], one.samples[-1]
        if first.coordinator_mib:
            growth = last.coordinator_mib / first.coordinator_mib
            name = f"soak test: memory after {one.seconds:.0f} s / after {one.seconds / 10:.0f} s"
            yield at_most(name, growth, MEMORY_GROWTH_MAX, "{:.2f} x")


_ALL: tuple[Callable[[BenchmarkResults], Iterator[Budget]], ...] = (
    release_budgets,
    _transfers,
    _handlers,
    _baskets,
    _checkouts,
    _libraries,
    _blocks,
    _records,
    _tail,
    _bursts,
    _overload,
    _isolation,
    _recovery,
    _memory,
    _soak,
)
