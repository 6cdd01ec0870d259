"""A clock of the event loop that a test moves."""

import asyncio

import pytest


class StoppedClock:
    """The time of the event loop, also for its timers."""

    def __init__(self, now_s: float) -> None:
        self.now_s = now_s


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch) -> StoppedClock:
    """Replaces the clock of the test's event loop."""
    loop = asyncio.get_running_loop()
    clock = StoppedClock(loop.time())
    monkeypatch.setattr(loop, "time", lambda: clock.now_s)
    return clock
