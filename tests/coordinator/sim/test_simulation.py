"""Runs the simulation for many seeds.

`python -m tests.coordinator.sim --seed N --verbose` prints the trace of one seed.
"""

import os

import pytest

from tests.coordinator.sim.mutants import missing_from_traces
from tests.coordinator.sim.simulation import Simulation, run_seed

SEEDS = int(os.environ.get("TRYPACT_SIM_SEEDS", "200"))
CHUNK = 20
CHUNKS = range(1, SEEDS, CHUNK)


@pytest.mark.parametrize(
    "first",
    [
        CHUNKS[0],
        *(pytest.param(first, marks=pytest.mark.long) for first in CHUNKS[1:3]),
        *(pytest.param(first, marks=pytest.mark.soak) for first in CHUNKS[3:]),
    ],
)
def test_coordinator_keeps_the_invariants_under_random_faults(first: int):
    for seed in range(first, first + CHUNK):
        run_seed(seed)


@pytest.mark.long
def test_simulation_is_deterministic():
    for seed in (3, 27):
        one, other = Simulation(seed), Simulation(seed)
        assert one.run() == other.run()
        assert one.trace == other.trace


@pytest.mark.long
def test_simulation_depends_on_the_seed():
    assert len({Simulation(seed).run() for seed in range(1, 6)}) == 5


@pytest.mark.soak
def test_simulation_covers_every_fault_and_outcome():
    expected = (
        "crashed between two events",
        "crashed before a commit",
        "crashed after a commit",
        "crashed after a send",
        "crashed after its stop",
        "fatal error OwnershipLost",
        "a second coordinator takes over",
        "the database's clock jumps",
        ": down",
        "connection reset",
        "connection refused",
        "garbage",
        "no answer within",
        "LateAnswer(",
        "Retry(",
        "Pending(",
        "Refused(",
        "pivot sent",
        "TRY x0/pivot",
        "forward0",
        "TRY mixed/charge takes effect",
        "holds mixed/seat for",
        "no paper",
        "operator: PivotSent",
        "given up after",
        "comes after its Cancel",
        "comes before its Try",
        "not today",
        "poison",
        "vanishes",
        "PauseCommand",
        "DecideCommand",
        "SkipCommand",
        "epoch 4",
        "UNDELIVERED",
        "SKIPPED",
        "NOT_NEEDED",
        "is CONFIRMED",
        "is CANCELLED",
        "CANCEL x",
        "DELIVER x",
        "closed True",
    )
    assert not missing_from_traces(expected)
