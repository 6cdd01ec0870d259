"""The parameters and the steps of a benchmark run."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.bench.processes import JOURNALS, Processes
from tests.bench.results import BenchmarkResults

# Approximate time to start and stop the processes of a step.
STARTUP_SECONDS = 2.0


@dataclass(frozen=True)
class Plan:
    """The parameters of a run."""

    clients: tuple[int, ...] = (1, 8, 16, 64, 256)
    journals: tuple[str, ...] = JOURNALS
    # The time of each load before the measurement, and the measured time.
    warm_up_seconds: float = 1.0
    seconds: float = 4.5
    soak_seconds: float = 30.0
    # The time of each load of the overload case, which outlasts a transaction's deadline.
    overload_seconds: float = 75.0
    # How long a participant is ten times slower.
    slowdown_seconds: float = 30.0
    # Open transactions when the coordinator is killed.
    in_flight: tuple[int, ...] = (100, 10_000)

    @property
    def clients_reduced(self) -> tuple[int, ...]:
        """The lowest number of clients and the one closest to 64, for all cases but the first."""
        return tuple(sorted({self.clients[0], min(self.clients, key=lambda n: abs(n - 64))}))

    @property
    def load_seconds(self) -> float:
        """The approximate duration of a step with one load."""
        return STARTUP_SECONDS + self.warm_up_seconds + self.seconds


@dataclass(frozen=True)
class Step:
    """One measurement."""

    name: str
    # The approximate duration, for the progress bar.
    seconds: float
    # Adds to the results and returns a summary line.
    run: Callable[[Processes, BenchmarkResults], str]
