"""The cases with a closed-loop load on no-op participants."""

from collections.abc import Iterator
from functools import partial

from tests.bench.client import LoadSpec
from tests.bench.plan import Plan, Step
from tests.bench.processes import Processes, load_result, pids_of
from tests.bench.results import BenchmarkResults

# Case -> the kind of client.
CLIENT_KINDS = {
    "tcc": "one shot",
    "saga": "one shot",
    "rollback": "one shot",
    "interactive": "interactive",
}


def tcc(plan: Plan) -> Iterator[Step]:
    """TCC of 4 branches, all confirmed."""
    return _steps(plan, "tcc", plan.clients)


def saga(plan: Plan) -> Iterator[Step]:
    """Saga of 4 sequential steps."""
    return _steps(plan, "saga", plan.clients_reduced)


def rollback(plan: Plan) -> Iterator[Step]:
    """TCC of 4 branches; the third one refuses."""
    return _steps(plan, "rollback", plan.clients_reduced)


def interactive(plan: Plan) -> Iterator[Step]:
    """TCC of 4 branches in the interactive form."""
    return _steps(plan, "interactive", plan.clients_reduced)


def _steps(plan: Plan, case: str, every: tuple[int, ...]) -> Iterator[Step]:
    for journal in plan.journals:
        for clients in every:
            run = partial(_run, plan, case, journal, clients)
            yield Step(f"{case} on {journal}, {clients} clients", plan.load_seconds, run)


def _run(
    plan: Plan, case: str, kind: str, clients: int, processes: Processes, results: BenchmarkResults
) -> str:
    participant, _ = processes.participant("noop_participant")
    with processes.journal(kind) as journal, processes.coordinator(journal) as (process, address):
        spec = LoadSpec(
            CLIENT_KINDS[case], address, clients, plan.warm_up_seconds, plan.seconds, case
        )
        pids = pids_of({"coordinator": process, "participant": participant})
        seen, usage = processes.measure(spec, pids, journal)
    load = load_result(case, kind, clients, seen, usage, process.output)
    results.loads.append(load)
    return f"{load.rate:,.0f} tx/s, p50 {load.p50_ms:.1f} ms"
