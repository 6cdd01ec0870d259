"""The log of an outage has each cause once a minute."""

import logging

import pytest
from trypact._diagnostics.outage_log import CAUSES_MAX, INTERVAL_S, OutageLog


def test_outage_log_repeats_a_cause_only_after_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    times = iter([0.0, 1.0, INTERVAL_S - 1, INTERVAL_S])
    log = OutageLog(logging.getLogger("test"), lambda: next(times))

    for subject, cause in zip("abcd", ["lost", "refused", "refused", "refused"], strict=True):
        log.warn(subject, cause)

    logged = [message.removesuffix(" (logged once a minute)") for message in caplog.messages]
    assert logged == ["a: lost", "b: refused", "d: refused"]


def test_outage_log_limits_the_causes_of_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    outage = OutageLog(logging.getLogger("test"), lambda: 0.0)

    for number in range(CAUSES_MAX + 1):
        outage.warn("relay", f"order {number} is unknown")

    assert len(caplog.messages) == CAUSES_MAX
