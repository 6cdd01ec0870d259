"""JournalClock and uuid7."""

import re

from trypact._shared.protocol.ids import uuid7
from trypact_coordinator.runtime.clock import JournalClock


class Monotonic:
    """A monotonic clock that the test advances."""

    def __init__(self) -> None:
        self.us = 5

    def __call__(self) -> int:
        return self.us * 1000 + 999


def test_journal_clock_advances_between_replies() -> None:
    monotonic = Monotonic()
    clock = JournalClock(monotonic)
    clock.observe(1_000_000)
    monotonic.us += 250
    assert clock.now() == 1_000_250


def test_journal_clock_runs_slower_until_database_clock_has_caught_up() -> None:
    monotonic = Monotonic()
    clock = JournalClock(monotonic)
    clock.observe(1_000_000)
    assert clock.now() == 1_000_000
    clock.observe(900_000)
    # Frequent calls must not lose time by rounding.
    for _ in range(100):
        monotonic.us += 1
        clock.now()
    assert clock.now() == 1_000_090
    monotonic.us += 899_900
    assert clock.now() == 1_810_000
    monotonic.us += 100_000
    assert clock.now() == 1_900_000
    monotonic.us += 100_000
    assert clock.now() == 2_000_000


def test_ids_are_version_7_uuids() -> None:
    pattern = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
    ids = {uuid7() for _ in range(1000)}
    assert len(ids) == 1000
    assert all(pattern.fullmatch(id_) for id_ in ids)
