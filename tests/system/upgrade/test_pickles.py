"""Values that the last release has pickled, as caches and task queues do, can still be loaded.

A pickle contains the module of each class, so these classes cannot move, even between private
modules.
"""

import pickle
from pathlib import Path

import pytest
import trypact

from tests.system.upgrade.last_release import run_python

pytestmark = pytest.mark.processes

VALUES = """
from trypact import *

branch = BranchOutcome("reserve", Kind.TCC, "inventory.reserve", BranchState.CONFIRMED, b"2")
values = [
    Outcome("order-1", "order", State.CONFIRMED, Decision.CONFIRM, branches=(branch,)),
    tcc("inventory.reserve", {"pieces": 2}),
    Action("inventory.reserve", request=dict, result=int),
    PENDING,
]
"""


def test_pickles_of_the_release_are_loaded(release: Path, tmp_path: Path) -> None:
    script = tmp_path / "write_pickle.py"
    script.write_text(f"{VALUES}import pickle, sys; pickle.dump(values, sys.stdout.buffer)")
    expected = {}
    exec(VALUES, expected)

    loaded = pickle.loads(run_python(release, script, tmp_path))

    assert loaded == expected["values"]
    assert loaded[-1] is trypact.PENDING
