"""Divides the rate of one limit among the coordinators of a journal.

A row of the journal has the first instant that no coordinator has reserved. Before a coordinator
sends, it reserves a block of time with a compare-and-set on that row. It holds at most one future
block, so the coordinators with waiting calls take turns, and an idle one takes nothing.

Equal parts would halve the rate of a relay, which sends all events to one coordinator. Parts that
follow the demand in each heartbeat come too late for a burst at several coordinators.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from trypact_coordinator.core.errors import JournalError
from trypact_coordinator.core.policy import MILLISECOND, SECOND
from trypact_coordinator.core.transaction import NEVER
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Clock, ObjectStore, RateSchedule
from trypact_coordinator.runtime.dispatch.pacer import Pacer, Rank, duration_us

log = Logger(__name__)

# A call may leave at most this long after its time, or it would come too close to the calls of the
# next block.
LATE_US = 100 * MILLISECOND
# A block has at least one call, and otherwise lasts at most this long. Calls that a caller waits
# for get longer blocks, so that they precede the backlog of another coordinator.
_BLOCK_US = 100 * MILLISECOND
_AWAITED_BLOCK_US = 500 * MILLISECOND
# A slow commit delays and lengthens the next block, by at most this time.
_LATENCY_US_MAX = 1 * SECOND
# The clocks of coordinators differ by less.
_CLOCK_ERROR_US = 1 * SECOND
_RETRY_S = 1.0


@dataclass(slots=True)
class _Block:
    begins_at: int
    # The instant after which the block's last call may no longer be sent.
    expires_at: int
    # The requests that are left.
    requests: int


class SharedRate:
    """The blocks that this coordinator has reserved for one limit.

    Args:
        pacer: has the rate and the waiting calls.
        objects: has the row.
        clock: the journal's time.
        on_reserved: called after each attempt to reserve a block.
    """

    def __init__(
        self,
        pacer: Pacer[Any],
        objects: ObjectStore,
        clock: Clock,
        on_reserved: Callable[[], None],
    ) -> None:
        self._pacer = pacer
        self._objects = objects
        self._clock = clock
        self._on_reserved = on_reserved
        self._blocks: list[_Block] = []
        self._reserving: asyncio.Task[None] | None = None
        self._latency_us = 0

    def available(self, now: int) -> int:
        """Return the requests that may be sent now."""
        self._blocks = [block for block in self._blocks if now <= block.expires_at]
        return sum(block.requests for block in self._blocks if block.begins_at <= now)

    def use(self, requests: int) -> None:
        """Subtract requests that were available."""
        for block in self._blocks:
            used = min(requests, block.requests)
            block.requests -= used
            requests -= used

    def discard(self) -> None:
        """Give up the blocks, because the rate has changed."""
        self._blocks = []

    def prepare(self, now: int) -> int:
        """Reserve a further block if waiting calls need one; return when to call this again."""
        available = self.available(now)
        if self._blocks and now < self._blocks[-1].begins_at:
            return self._blocks[-1].begins_at
        # The reservation begins before the current block is used up, so that no gap follows it.
        left_us = duration_us(available, self._pacer.per_second)
        is_ending = available < self._pacer.next_requests() or left_us <= self._block_us()
        if is_ending and self._reserving is None and self._wanted(available):
            self._reserving = asyncio.create_task(self._reserve())
        return NEVER

    async def close(self) -> None:
        """Cancel a running reservation."""
        if self._reserving:
            self._reserving.cancel()
            await asyncio.wait([self._reserving])

    def _block_us(self) -> int:
        return max(_BLOCK_US, 2 * self._latency_us)

    def _wanted(self, available: int) -> int:
        """Return the requests of the next block."""
        pacer = self._pacer
        lacking = sum(map(pacer.requests, Rank)) - available
        if lacking <= 0 or not pacer.per_second:
            return 0
        usual = min(lacking, pacer.per_second * self._block_us() / SECOND)
        awaited = pacer.requests(Rank.AWAITED) - available
        awaited_max = pacer.per_second * _AWAITED_BLOCK_US / SECOND
        size = pacer.next_requests()
        return max(int(max(usual, min(awaited, awaited_max)) // size), 1) * size

    async def _reserve(self) -> None:
        try:
            while not await self._try_to_reserve():
                pass
        except JournalError:
            await asyncio.sleep(_RETRY_S)
        except Exception:
            # No call of this limit is sent until a reservation succeeds.
            log.exception("the time for calls was not reserved", limit=self._pacer.name)
            await asyncio.sleep(_RETRY_S)
        self._reserving = None
        self._on_reserved()

    async def _try_to_reserve(self) -> bool:
        """Return False if another coordinator has changed the row meanwhile."""
        name = self._pacer.name
        found = await self._objects.all(RateSchedule, name)
        old = next((each for each in found if each.key == name), None)
        now, per_second = self._clock.now(), self._pacer.per_second
        if not (requests := self._wanted(self.available(now))):
            return True
        # A block that began long before the end of its commit would be too late to use.
        begins_at = max(_free_at(old, per_second, now), now + self._latency_us - LATE_US // 2, now)
        ends_at = begins_at + duration_us(requests, per_second)
        last_at = ends_at - duration_us(self._pacer.next_requests(), per_second)
        new = replace(
            old or RateSchedule(name), free_at=ends_at, per_second=per_second, reserved_at=now
        )
        if not await self._objects.compare_and_set(old, new):
            return False
        self._latency_us = min(self._clock.now() - now, _LATENCY_US_MAX)
        if per_second == self._pacer.per_second:
            self._blocks.append(_Block(begins_at, last_at + LATE_US, requests))
        return True


def _free_at(schedule: RateSchedule | None, per_second: float, now: int) -> int:
    """Return the first free instant, even after a higher rate or a clock that was set back."""
    if schedule is None:
        return now
    is_set_back = schedule.reserved_at > now + _CLOCK_ERROR_US
    wait_us = schedule.free_at - (schedule.reserved_at if is_set_back else now)
    return now + round(wait_us * min(schedule.per_second / per_second, 1))
