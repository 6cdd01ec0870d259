"""AdmissionController: the limit on records for a burst, a slow journal and a lack of CPU."""

from typing import Any

import pytest
from trypact_coordinator.runtime.admission.controller import CALM_SECONDS, AdmissionController
from trypact_coordinator.runtime.load import Load
from trypact_coordinator.runtime.settings import RuntimeSettings


@pytest.mark.parametrize("lacks_cpu", [True, False])
def test_limit_falls_to_one_batch_only_while_the_cpu_stays_overloaded(lacks_cpu: bool) -> None:
    load, now = Load(), 0.0
    no_dispatcher: Any = None
    admission = AdmissionController(load, RuntimeSettings(), no_dispatcher, lambda: now)

    def admits(records: int) -> bool:
        load.records_in_flight = records
        if lacks_cpu:
            load.lacked_cpu_at = now
        return admission.overload() is None

    assert [admits(each) for each in (2_047, 2_048, 511, 512)] == [True, False, True, not lacks_cpu]
    now += CALM_SECONDS
    assert admits(2_047)
