"""After a failover that loses commits, no transaction is decided otherwise than before."""

import pytest
from trypact_coordinator.core.draft import Draft

from tests.sim.lost_commits import LostCommits
from tests.sim.mutants import assert_detected
from tests.sim.simulation import run_seed
from tests.sim.test_cluster import CHUNK, SEEDS


@pytest.mark.parametrize("first", range(1, SEEDS, CHUNK))
@pytest.mark.long
def test_lost_decisions_are_not_contradicted(first: int):
    for seed in range(first, first + CHUNK):
        run_seed(seed, LostCommits)


def test_simulator_detects_cancellation_of_a_lost_confirm(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Draft, "may_have_lost_decision", False)
    assert_detected("R9: .* is CANCEL after CONFIRM", simulation=LostCommits)
