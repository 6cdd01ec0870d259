"""CoordinatorClock: the difference between two clocks, measured by round trips."""

import pytest
from trypact._participant.calls import coordinator_clock
from trypact._participant.calls.coordinator_clock import CoordinatorClock

SECOND = 1_000_000


@pytest.fixture
def local(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The time of this machine's clock, which the test changes."""
    time = [100 * SECOND]
    monkeypatch.setattr(coordinator_clock, "now_us", lambda: time[0])
    return time


def test_clock_converts_instants_in_both_directions(local: list[int]) -> None:
    clock = CoordinatorClock()
    clock.observe(local[0], 94 * SECOND)

    assert clock.to_local(95 * SECOND) == 101 * SECOND
    assert clock.from_local(101 * SECOND) == 95 * SECOND
    assert (clock.to_local(0), clock.from_local(0)) == (0, 0)


def test_slow_heartbeat_does_not_change_an_accurate_difference(local: list[int]) -> None:
    clock = CoordinatorClock()
    clock.observe(local[0], 94 * SECOND)
    local[0] += 10 * SECOND
    # The answer took 4 s, and was sent at any time within them.
    clock.observe(local[0] - 4 * SECOND, 102 * SECOND)

    assert clock.ahead_us == -6 * SECOND


def test_difference_follows_a_clock_that_is_set(local: list[int]) -> None:
    clock = CoordinatorClock()
    clock.observe(local[0], 94 * SECOND)
    local[0] -= 6 * SECOND
    clock.observe(local[0], 94 * SECOND)

    assert clock.ahead_us == 0
