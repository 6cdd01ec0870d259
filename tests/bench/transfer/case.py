"""A transfer between two banks, for each kind of handler and database. All loads take turns."""

import contextlib
from collections.abc import Iterator

from tests.bench.plan import Plan, Step, in_turns, median_turn
from tests.bench.processes import Processes
from tests.bench.results import BenchmarkResults, Transfer, TransferLoad
from tests.bench.transfer.loads import LOADS, installed
from tests.bench.transfer.system import System


def transfer(plan: Plan) -> Iterator[Step]:
    loads, rounds = installed(LOADS), 2 * plan.rounds - 1

    def run(processes: Processes, results: BenchmarkResults) -> str:
        def turn(load: TransferLoad) -> Transfer:
            # A single client has no queue to fill and to drain, so a shorter turn is enough.
            return systems[load.journal].turn(load, plan.seconds / (4 if load.clients > 1 else 12))

        with contextlib.ExitStack() as stack:
            journals = {load.journal for load in loads}
            systems = {journal: System(processes, stack, journal) for journal in journals}
            for load in loads:
                systems[load.journal].prepare(load, plan.warm_up_seconds / 2)
            turns = in_turns(loads, turn, rounds)
        results.transfers += map(median_turn, turns)
        return f"{len(loads)} loads, all audited"

    yield Step("transfer", len(loads) * (1.2 + rounds * plan.seconds / 4), run)
