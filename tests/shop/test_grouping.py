"""`Grouped`: which items run together, and what a failing item does to the others."""

import asyncio
from collections.abc import Sequence

import pytest
from trypact_shop.runtime.persistence import grouping
from trypact_shop.runtime.persistence.grouping import Grouped

from tests.support.stopped_clock import StoppedClock

pytestmark = pytest.mark.long


class Doubler:
    """Doubles numbers and records the groups. Waits in the first call until `release` is set."""

    def __init__(self) -> None:
        self.groups: list[list[int]] = []
        self.inside = asyncio.Event()
        self.release = asyncio.Event()

    async def double(self, numbers: Sequence[int]) -> list[int | Exception]:
        self.groups.append(list(numbers))
        if len(self.groups) == 1:
            self.inside.set()
            await self.release.wait()
        if 0 in numbers:
            raise ZeroDivisionError
        return [LookupError(number) if number < 0 else number * 2 for number in numbers]


@pytest.fixture
def doubler() -> Doubler:
    return Doubler()


async def test_grouped_runs_items_that_arrive_during_a_group_together(doubler: Doubler) -> None:
    double = Grouped(doubler.double, size=3)
    first = asyncio.create_task(double(1))
    await doubler.inside.wait()
    others = [asyncio.create_task(double(number)) for number in (2, 3, 4, 5)]
    await asyncio.sleep(0)
    doubler.release.set()

    assert await asyncio.gather(first, *others) == [2, 4, 6, 8, 10]
    assert doubler.groups == [[1], [2, 3, 4], [5]]


@pytest.mark.parametrize(("first", "groups"), [([1], [[1], [3], [4]]), ([1, 2], [[1, 2], [3, 4]])])
async def test_grouped_accumulates_items_after_group_of_several(
    doubler: Doubler, clock: StoppedClock, first: list[int], groups: list[list[int]]
) -> None:
    double = Grouped(doubler.double)
    tasks = [asyncio.create_task(double(number)) for number in first]
    await doubler.inside.wait()
    clock.now_s += 0.02
    doubler.release.set()
    await asyncio.gather(*tasks)
    for number in (3, 4):
        tasks.append(asyncio.create_task(double(number)))
        for _ in range(10):
            await asyncio.sleep(0)
    clock.now_s += 0.06

    assert await asyncio.gather(*tasks) == [2 * number for group in groups for number in group]
    assert doubler.groups == groups


async def test_grouped_starts_full_group_without_accumulation(
    doubler: Doubler, clock: StoppedClock
) -> None:
    double = Grouped(doubler.double, size=2)
    doubler.release.set()
    clock.now_s += 0.02

    assert await asyncio.gather(*map(double, (1, 2, 3, 4))) == [2, 4, 6, 8]
    assert doubler.groups == [[1, 2], [3, 4]]


async def test_grouped_raises_returned_exception_for_its_item_only(doubler: Doubler) -> None:
    doubler.release.set()
    double = Grouped(doubler.double)

    good, bad = await asyncio.gather(double(1), double(-1), return_exceptions=True)

    assert good == 2
    assert isinstance(bad, LookupError)
    assert doubler.groups == [[1, -1]]


async def test_grouped_runs_items_of_failed_group_individually(doubler: Doubler) -> None:
    doubler.release.set()
    double = Grouped(doubler.double)

    results = await asyncio.gather(*map(double, (1, 0, 2)), return_exceptions=True)

    assert [results[0], results[2]] == [2, 4]
    assert isinstance(results[1], ZeroDivisionError)
    assert doubler.groups == [[1, 0, 2], [1], [0], [2]]


async def test_grouped_starts_next_group_beside_a_slow_one(
    doubler: Doubler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grouping, "GROUP_WAIT_MAX_S", 0.0)
    double = Grouped(doubler.double)
    slow = asyncio.create_task(double(1))
    await doubler.inside.wait()

    assert await double(2) == 4
    assert not slow.done()
    doubler.release.set()
    assert await slow == 2


async def test_grouped_answers_other_items_when_a_caller_is_cancelled(doubler: Doubler) -> None:
    double = Grouped(doubler.double)
    cancelled, other = asyncio.create_task(double(1)), asyncio.create_task(double(2))
    await doubler.inside.wait()
    cancelled.cancel()
    doubler.release.set()

    assert await other == 4
    assert cancelled.cancelled()


async def test_grouped_cancels_callers_when_its_function_is_cancelled() -> None:
    async def cancelled(items: Sequence[int]) -> list[int]:
        raise asyncio.CancelledError

    call = Grouped(cancelled)

    # An item after a cancelled group runs too.
    for _ in range(2):
        with pytest.raises(asyncio.CancelledError):
            await call(1)
