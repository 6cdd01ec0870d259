"""A clock of the event loop that a test moves."""

import asyncio

import pytest

from tests.unit.stopped_clock import StoppedClock


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch) -> StoppedClock:
    """Replaces the clock of the test's event loop."""
    loop = asyncio.get_running_loop()
    clock = StoppedClock(loop.time())
    monkeypatch.setattr(loop, "time", lambda: clock.now_s)
    return clock
