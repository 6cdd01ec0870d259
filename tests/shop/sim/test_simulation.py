"""Runs the simulation of the shop for a few seeds; `make shop-sim` runs many."""

import os
import subprocess
import sys

import pytest

from tests.shop.sim.process import Endless, ServiceLoop
from tests.shop.sim.simulation import Simulator

pytestmark = pytest.mark.long

SEEDS = int(os.environ.get("TRYPACT_SHOP_SIM_SEEDS", "4"))


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, SEEDS + 1))]
)
def test_shop_keeps_its_invariants_under_random_faults(simulated: Simulator, seed: int) -> None:
    simulated.run(seed)


@pytest.mark.soak
@pytest.mark.processes
def test_seed_has_the_same_trace_in_another_process() -> None:
    # Not in this process: threads of earlier tests may use its random generator.
    command = (sys.executable, "-m", "tests.shop.sim", "--seed", "3", "--verbose")
    runs = [
        subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=os.environ | {"PYTHONHASHSEED": seed}
        )
        for seed in ("1", "2")
    ]
    one, other = (run.communicate()[0].partition("1 seeds in") for run in runs)
    assert one[1]
    assert one[0] == other[0]


def test_run_without_an_end_fails() -> None:
    loop = ServiceLoop(seed=1, events_max=100)

    def repeat() -> None:
        loop.call_later(1, repeat)

    repeat()
    with pytest.raises(Endless, match="after 101 callbacks"):
        loop.run_forever()
    loop.close()
