"""Throughput and latency under overload.

An open-loop client sends transactions at increasing rates; the highest throughput is the capacity.
The last load has twice that rate.

The arrival rates are fractions of the throughput of 256 closed-loop clients. That throughput is
higher than the capacity, because closed-loop clients synchronise and form larger batches.
"""

from trypact_coordinator.bootstrap import run

from tests.bench.closed_loop_client import PARTICIPANTS
from tests.bench.open_loop_client import LoadStats, StreamInitiator
from tests.bench.processes import Processes
from tests.bench.results import Overload

MANY_CLIENTS = 256
# Arrival rates, relative to the throughput of MANY_CLIENTS.
STEPS = (0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
TIMES = 2.0


def rows(
    processes: Processes, journal: str, warm_up_seconds: float = 1.0, seconds: float = 5.0
) -> list[Overload]:
    """Measure one journal."""
    with processes.journal(journal) as url, processes.coordinator(url) as (_, address):

        def scheduled(rate: float) -> Overload:
            async def load() -> LoadStats:
                initiator = StreamInitiator(address, PARTICIPANTS)
                return await initiator.run_open_loop(rate, warm_up_seconds, seconds)

            return _row(journal, run(load()), arrivals=rate)

        async def closed() -> LoadStats:
            initiator = StreamInitiator(address, PARTICIPANTS)
            return await initiator.run_closed_loop(MANY_CLIENTS, warm_up_seconds, seconds)

        many = _row(journal, run(closed()), clients=MANY_CLIENTS)
        steps = [scheduled(share * many.rate) for share in STEPS]
        return [many, *steps, scheduled(TIMES * max(step.rate for step in steps))]


def _row(journal: str, seen: LoadStats, *, clients: int = 0, arrivals: float = 0.0) -> Overload:
    return Overload(
        journal=journal,
        clients=clients,
        arrivals=arrivals,
        rate=seen.rate,
        p50_ms=seen.quantile(0.50),
        p99_ms=seen.quantile(0.99),
        rejected_per_second=seen.rejected / seen.seconds,
    )
