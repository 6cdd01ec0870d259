"""The plugin of tests/timeouts.py finds the timeouts of the product."""

import inspect

import pytest
import trypact
from trypact_coordinator.runtime.api import registration
from trypact_coordinator.server.admin import coordinator_status

from tests.timeouts import SCALE


@pytest.mark.parametrize("scale", [SCALE, pytest.param(1, marks=pytest.mark.default_timeouts)])
def test_scale_applies_to_constants_their_imports_and_defaults(scale: int) -> None:
    def default(function, name: str) -> float:
        return inspect.signature(function).parameters[name].default

    assert 2_000 * scale == registration.PING_TIMEOUT_MS == coordinator_status.PING_TIMEOUT_MS
    assert default(registration.Registration.ping, "timeout_ms") == 2_000 * scale
    assert default(trypact.Client, "request_timeout") == 20 * scale
