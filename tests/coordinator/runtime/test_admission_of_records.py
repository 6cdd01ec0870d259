"""AdmissionController: the limit on records for a burst, a slow journal and a lack of CPU."""

from typing import Any

import pytest
from structlog.testing import capture_logs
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


@pytest.mark.parametrize(
    ("since_rejection_s", "since_saturation_s", "admits"),
    [
        # Measured on a fifth of a core, at three times its capacity.
        pytest.param(4.6, 1.5, False, id="slow CPU"),
        pytest.param(0.1, 2.5, True, id="slow journal"),
    ],
)
def test_lower_limit_lasts_with_a_slow_cpu_but_not_with_a_slow_journal(
    since_rejection_s: float, since_saturation_s: float, admits: bool
) -> None:
    load, now = Load(), 0.0
    no_dispatcher: Any = None
    admission = AdmissionController(load, RuntimeSettings(), no_dispatcher, lambda: now)
    load.records_in_flight = 2_048
    assert admission.overload()

    now += since_rejection_s
    load.records_in_flight = 512
    load.lacked_cpu_at = now - since_saturation_s

    assert (admission.overload() is None) == admits


def test_admission_logs_its_rejections_once_a_minute() -> None:
    load, settings, times = Load(), RuntimeSettings(), iter((0, 1, 59, 60))
    load.active_transactions = settings.max_active_transactions
    no_dispatcher: Any = None
    admission = AdmissionController(load, settings, no_dispatcher, lambda: next(times))

    with capture_logs() as logs:
        assert all(admission.overload() for _ in range(4))

    assert [entry["why"] for entry in logs] == ["Too many transactions are active"] * 2
