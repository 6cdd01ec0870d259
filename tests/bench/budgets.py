"""Performance budgets, compared with the results of a run.

Each budget guards a promise to users. Prefer a count to a time, which needs many rounds.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import comb
from typing import Literal, NamedTuple

from msgspec.structs import replace

from tests.bench.basket.loads import FORMS_WITH_EACH, USUAL_LINES
from tests.bench.checkout import loads as checkout_loads
from tests.bench.features import names
from tests.bench.misses import reason_for
from tests.bench.overload import JUDGED_TIMES
from tests.bench.results import BenchmarkResults
from tests.bench.transfer.loads import USUAL, describe, title

# Against the last release.
COUNT_RATIO_MAX = 1.05
RATE_RATIO_MIN = 0.97
# For a load and the last release, the multiple of that release's rate that the next has to reach.
RATE_GAINS_MIN = {("plain, 64 clients", "0.9.0"): 1.1, ("plain, saga, 1 client", "0.9.0"): 1.1}
# An order on PostgreSQL with any share of refusals.
BASKET_ROUND_TRIPS_MAX = 1.5
# The rate of a checkout with a `def` view, as a multiple of the rate of each other system.
CHECKOUT_RATIOS_MIN = {
    "64 clients": {"DBOS": 2.0, "unprotected": 0.8},
    "64 clients, sold out": {"DBOS": 3.0, "unprotected": 0.9},
    "1 client": {"DBOS": 1.0, "unprotected": 0.5},
}
# The rate of a shop in one process, as a multiple of the rate of that shop on DBOS.
ONE_PROCESS_RATIO_MIN = 1.15
# The loads and baselines whose budget also applies to the checkout with an async view.
ASYNC_CHECKOUTS = {("64 clients", "DBOS")}
# The loads of Go and Spring on PostgreSQL that must be as fast as in the last release.
LIBRARY_FORMS = ("", "hot", "saga")
# The lowest rate of sold-out batches, as a ratio. A sold-out batch runs its refused calls twice, to
# prove that none has caused another's refusal.
SOLD_OUT_BATCH_RATIO_MIN = 0.6
# Below this multiple of today's plain handlers, batches on MySQL would not be worth their code.
MYSQL_BATCH_RATIO_MIN = 1.5
TYPESCRIPT_BATCH_RATIO_MIN = 2.5
# Plain handlers on a hot row and in a lone saga, as a multiple of the rate of 0.8.0.
PLAIN_RATIO_MIN = 1.15
# The CPU for an item at ten times the usual size, as a multiple of that at the usual size.
SCALING_RATIO_MAX = 1.5
_SEARCH_MS_MAX = {names.FREQUENT_LABEL: 200.0, names.OLD_LABEL: 200.0, names.ORDER_NUMBER: 300.0}
# For a feature and its larger size, the most CPU that one item may take at that size.
FEATURE_CPU_MS_MAX = {
    (names.TENANTS, 200): 15.0,
    (names.BULK, 3_000): 5.0,
    # This allows 0.1 s for the longest chain, which has 256 steps.
    (names.CORE, 250): 100 / 256,
    **{
        (f"{name}{server}", 500_000): most
        for name, most in _SEARCH_MS_MAX.items()
        for server in ("", ", on MySQL")
    },
}
BLOCK_LOG_MB_MAX = 10.0
BULK_RATIO_MIN = 3.0
# The rates of plain handlers without `after`, as multiples of those of 0.7.0.
SOLD_OUT_RATIOS_MIN = {"go": 1.5, "plain": 1.3}
# No loss, with the tolerance of the counts. Equal rates would miss a limit of 1 by chance.
NO_LOSS_RATIO_MIN = 0.95
RECORDS_MAX = 3.0
# The most CPU for one event, in the relay and the coordinator together.
EVENT_CPU_MS_MAX = 5.0
OVERLOAD_RATIOS_MIN = {"coordinator": 0.8, "slow participant": 0.9}
# The open transactions for which the memory has a budget.
MANY_OPEN = 10_000
IDLE_MIB_MAX = 120.0
IN_FLIGHT_MIB_MAX = 300.0
MEMORY_GROWTH_MAX = 1.1
MANY = 64
_JOURNAL = "postgresql"
# The chance with which noise alone may put so many rounds on one side of a limit.
_SIGNIFICANCE = 0.05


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
        if is_inconclusive(self.limit, self.rounds):
            return "inconclusive"
        is_met = self.value <= self.limit if self.bound == "at most" else self.value >= self.limit
        return "met" if is_met else "missed"

    @property
    def is_unexplained(self) -> bool:
        return self.verdict == "missed" and not reason_for(self.name)


def is_inconclusive(limit: float, rounds: Sequence[float]) -> bool:
    """Return whether the rounds lie on both sides of a limit, and a sign test cannot decide."""
    below = sum(value < limit for value in rounds)
    above = sum(value > limit for value in rounds)
    minority = min(below, above)
    chance = sum(comb(below + above, n) for n in range(minority + 1)) / (1 << (below + above))
    return minority > 0 and chance > _SIGNIFICANCE


def at_most(name: str, measured: float, limit: float, form: str) -> Budget:
    return Budget(name, "at most", limit, measured, form)


def at_least(name: str, measured: float, limit: float, form: str) -> Budget:
    return Budget(name, "at least", limit, measured, form)


def budgets(results: BenchmarkResults, *, with_releases: bool = True) -> list[Budget]:
    """Return the budgets for which the run has results, by default also those against releases."""
    checks = (*(_AGAINST_RELEASES if with_releases else ()), *_AGAINST_PEERS_AND_LIMITS)
    rounds = {name: values for case in results.rounds.values() for name, values in case.items()}
    found = (budget for check in checks for budget in check(results))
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
        if one.is_count:
            name = f"{one.load}: {one.figure} / in {results.last_release}"
            budget = at_most(name, one.now / one.released, COUNT_RATIO_MAX, "{:.2f} x")
            yield budget._replace(is_count=True)


def _rates(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.rates:
        name = f"{one.load}: rate / in {one.release}"
        yield at_least(name, one.ratio, RATE_RATIO_MIN, "{:.2f} x")
        if gain := RATE_GAINS_MIN.get((one.load, one.release)):
            yield at_least(f"{one.load}: gain over {one.release}", one.ratio, gain, "{:.2f} x")


def _baskets(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.baskets:
        load = one.load
        has_budget = load.database == USUAL.database and load.handler in FORMS_WITH_EACH
        if has_budget and load.refused_percent and load.lines == USUAL_LINES:
            name = f"basket, {load.handler}, {load.refused_percent} % refused"
            yield at_most(f"{name}: round trips", one.round_trips, BASKET_ROUND_TRIPS_MAX, "{:.2f}")


def _checkouts(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.checkouts:
        load = checkout_loads.describe(one.load)
        form = ", async view" if one.load.view == "async" else ""
        form += ", wallet as a saga step" if one.load.wallet == "saga" else ""
        for system, ratio in one.ratios.items():
            if one.load.view == "def" or (load, system) in ASYNC_CHECKOUTS:
                name = f"checkout, {load}: rate / {system}{form}"
                yield at_least(name, ratio, CHECKOUT_RATIOS_MIN[load][system], "{:.2f} x")


def _one_process_checkouts(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.one_process_checkouts:
        form = ", wallet as a saga step" if one.load.wallet == "saga" else ""
        for system, ratio in one.ratios.items():
            name = f"one process, {checkout_loads.describe(one.load)}: rate / {system}{form}"
            yield at_least(name, ratio, ONE_PROCESS_RATIO_MIN, "{:.2f} x")


def _libraries(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.libraries:
        load = one.plain.load
        if load.database != USUAL.database and load.clients > 1 and not load.form:
            name = f"{title(load)}, {describe(load)}: batch / plain"
            yield at_least(name, one.batch_to_plain, MYSQL_BATCH_RATIO_MIN, "{:.2f} x")


def _typescript(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.typescript:
        load = one.plain.load
        least = (
            TYPESCRIPT_BATCH_RATIO_MIN if load.database == USUAL.database else MYSQL_BATCH_RATIO_MIN
        )
        name = f"{title(load)}, {describe(load)}: batch / plain"
        yield at_least(name, one.batch_to_plain, least, "{:.2f} x")


def _plain_handlers(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.plain_handlers:
        name = f"{title(one.now.load)}, {describe(one.now.load)}: rate / 0.8.0"
        yield at_least(name, one.ratio, PLAIN_RATIO_MIN, "{:.2f} x")


def scaling_budgets(results: BenchmarkResults) -> Iterator[Budget]:
    # The core alone has no budget, because the feature "cancelled chain" includes its work.
    for one in (each for each in results.features if each.feature != names.CORE):
        name = f"{one.feature}, {one.interface}: CPU at the larger size / at the usual size"
        most = 1.0 if one.feature == names.METRICS else SCALING_RATIO_MAX
        yield at_most(name, one.ratio, most, "{:.2f} x")


def _features(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.features:
        size = 10 * one.size
        where = f"{one.feature}, {one.interface}, size {size:,}"
        if most := FEATURE_CPU_MS_MAX.get((one.feature, size)):
            yield at_most(f"{where}: CPU for one {one.item}", one.large.cpu_ms, most, "{:.2f} ms")
        if one.feature == names.BLOCK:
            written = one.large.log_bytes * size / 1e6
            budget = at_most(f"{where}: write-ahead log", written, BLOCK_LOG_MB_MAX, "{:.1f} MB")
            yield budget._replace(is_count=True)


def _bulk_gain(results: BenchmarkResults) -> Iterator[Budget]:
    if results.bulk_gain:
        yield at_least(f"{names.BULK}: rate / 0.8.0", results.bulk_gain, BULK_RATIO_MIN, "{:.2f} x")


def _library_comparisons(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.library_comparisons:
        load = one.plain.now.load
        if load.database == USUAL.database and load.form in LIBRARY_FORMS:
            for handlers, compared in (("plain", one.plain), ("batch", one.batch)):
                name = f"{title(load)}, {describe(load)}: {handlers} / in {one.release}"
                yield at_least(name, compared.ratio, RATE_RATIO_MIN, "{:.2f} x")
        elif load.form == "sold_out":
            name = f"{title(load)}, {describe(load)}: batch / in {one.release}"
            yield at_least(name, one.batch.ratio, SOLD_OUT_BATCH_RATIO_MIN, "{:.2f} x")


def _refusals(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.refusals:
        load = one.now.load
        least = SOLD_OUT_RATIOS_MIN[load.handler] if load.form else NO_LOSS_RATIO_MIN
        name = f"{title(load)}, {describe(load)}: rate / 0.7.0"
        yield at_least(name, one.ratio, least, "{:.2f} x")


def _blocks(results: BenchmarkResults) -> Iterator[Budget]:
    counted = {one.transfer.load: one for one in results.blocks}
    for load, spring in counted.items():
        if load.handler == "spring":
            python = counted[replace(load, handler="plain")]
            for figure in ("requests", "statements"):
                name = f"{title(load)}: {figure}, compared with Python"
                budget = at_most(name, getattr(spring, figure), getattr(python, figure), "{}")
                yield budget._replace(is_count=True)


def _records(results: BenchmarkResults) -> Iterator[Budget]:
    load = results.load("tcc", _JOURNAL, MANY)
    if load is not None and load.records is not None:
        yield at_most("records per transaction", load.records, RECORDS_MAX, "{:.2f}")


def _backlogs(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.backlogs:
        name = f"{one.events:,} events of {one.keys:,} keys: CPU of relay and coordinator"
        yield at_most(name, one.relay_ms + one.coordinator_ms, EVENT_CPU_MS_MAX, "{:.2f} ms")


def _overload(results: BenchmarkResults) -> Iterator[Budget]:
    for one in results.overloads:
        if one.times == JUDGED_TIMES:
            where = f"{one.subject}, {one.seconds:.0f} s at three times its capacity"
            ratio, least = one.rate / one.capacity, OVERLOAD_RATIOS_MIN[one.subject]
            yield at_least(f"{where}: throughput / capacity", ratio, least, "{:.0%}")
            mib = one.coordinator_mib
            name = f"{where}: memory at the end / after {one.seconds / len(mib):.0f} s"
            yield at_most(name, mib[-1] / mib[0], MEMORY_GROWTH_MAX, "{:.2f} x")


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


type _Checks = tuple[Callable[[BenchmarkResults], Iterator[Budget]], ...]

_AGAINST_RELEASES: _Checks = (
    release_budgets,
    _rates,
    _library_comparisons,
    _refusals,
    _plain_handlers,
    _bulk_gain,
)
_AGAINST_PEERS_AND_LIMITS: _Checks = (
    _baskets,
    _checkouts,
    _one_process_checkouts,
    _libraries,
    _typescript,
    _blocks,
    _records,
    _backlogs,
    scaling_budgets,
    _features,
    _overload,
    _memory,
    _soak,
)
