"""A closed-loop load on no-op participants, which shows the capacity of one coordinator."""

from collections.abc import Iterator

from tests.bench.budgets import record_rounds
from tests.bench.client import LoadSpec
from tests.bench.plan import Plan, Step, by_round, in_turns, median_turn
from tests.bench.processes import Processes, load_result, pids_of
from tests.bench.results import BenchmarkResults, Load


def tcc(plan: Plan) -> Iterator[Step]:
    """One table, whose journals and numbers of clients take turns."""
    cells = [(journal, clients) for journal in plan.journals for clients in plan.clients]

    def run(processes: Processes, results: BenchmarkResults) -> str:
        turns = in_turns(cells, lambda cell: _turn(processes, plan, *cell), plan.rounds)
        loads = [median_turn(each) for each in turns]
        results.loads += loads
        record_rounds(results, "tcc", (BenchmarkResults(loads=each) for each in by_round(turns)))
        return f"up to {max(load.rate for load in loads):,.0f} tx/s"

    yield Step("tcc", len(cells) * plan.rounds * plan.load_seconds, run)


def _turn(processes: Processes, plan: Plan, kind: str, clients: int) -> Load:
    participant, _ = processes.participant("noop_participant")
    with processes.journal(kind) as journal, processes.coordinator(journal) as (process, address):
        spec = LoadSpec("one shot", address, clients, plan.warm_up_seconds, plan.seconds)
        pids = pids_of({"coordinator": process, "participant": participant})
        seen, usage = processes.measure(spec, pids, journal)
    return load_result("tcc", kind, clients, seen, usage, process.output)
