"""The cases with a closed-loop load on no-op participants."""

from collections.abc import Iterator

from tests.bench.client import LoadSpec
from tests.bench.plan import Plan, Step, median_turns
from tests.bench.processes import Processes, load_result, pids_of
from tests.bench.results import BenchmarkResults, Load


def closed_loops(case: str, plan: Plan) -> Iterator[Step]:
    """One table, whose journals and numbers of clients take turns."""
    every = plan.clients if case == "tcc" else plan.clients_reduced
    cells = [(journal, clients) for journal in plan.journals for clients in every]

    def run(processes: Processes, results: BenchmarkResults) -> str:
        loads = median_turns(cells, lambda cell: _turn(processes, plan, case, *cell), plan.rounds)
        results.loads += loads
        return f"up to {max(load.rate for load in loads):,.0f} tx/s"

    yield Step(case, len(cells) * plan.rounds * plan.load_seconds, run)


def _turn(processes: Processes, plan: Plan, case: str, kind: str, clients: int) -> Load:
    form = "interactive" if case == "interactive" else "one shot"
    participant, _ = processes.participant("noop_participant")
    with processes.journal(kind) as journal, processes.coordinator(journal) as (process, address):
        spec = LoadSpec(form, address, clients, plan.warm_up_seconds, plan.seconds, case)
        pids = pids_of({"coordinator": process, "participant": participant})
        seen, usage = processes.measure(spec, pids, journal)
    return load_result(case, kind, clients, seen, usage, process.output)
