"""A deterministic event loop on virtual time, without sockets, threads or a clock.

When no callback is ready, time advances to the next timer. Callbacks that are ready at the same
time run in random order, determined by the seed. Times are integer microseconds internally, and
seconds for asyncio.

The loop runs inside another loop, which calls `run_ready` and `advance_to_next_timer`.
"""

import asyncio
import heapq
import random
from collections.abc import Callable
from typing import Any, NoReturn


class VirtualLoop(asyncio.BaseEventLoop):
    """Runs callbacks in virtual time.

    Args:
        rng: determines the order of callbacks that are ready at the same time.
        before_event: called before each callback.
    """

    def __init__(self, rng: random.Random, before_event: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self.now_us = 0
        self.events = 0
        self._rng = rng
        self.before_event = before_event

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self.now_us / 1e6

    def run_ready(self) -> None:
        """Run all callbacks that are due now, from a callback of another loop."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            while self._due():
                self._run_once()
        finally:
            asyncio._set_running_loop(outer)

    def advance_to_next_timer(self) -> bool:
        """Set the time to that of the next timer; return False if there is none."""
        if (at_us := self._next_us()) is None:
            return False
        self.now_us = max(self.now_us, at_us)
        return True

    def _due(self) -> bool:
        ready: Any = self._ready  # type: ignore[attr-defined]
        at_us = self._next_us()
        return bool(ready) or (at_us is not None and at_us <= self.now_us)

    def _next_us(self) -> int | None:
        """Return the time of the next timer in microseconds, rounded up."""
        scheduled: Any = self._scheduled  # type: ignore[attr-defined]
        while scheduled and scheduled[0]._cancelled:
            heapq.heappop(scheduled)._scheduled = False
        if not scheduled:
            return None
        # Rounding down would run a timer early, and asyncio.sleep would set it again and again.
        at_us = int(scheduled[0]._when * 1e6)
        while at_us / 1e6 < scheduled[0]._when:
            at_us += 1
        return at_us

    def _run_once(self) -> None:
        ready: Any = self._ready  # type: ignore[attr-defined]
        scheduled: Any = self._scheduled  # type: ignore[attr-defined]
        while scheduled and scheduled[0]._when <= self.time():
            handle = heapq.heappop(scheduled)
            handle._scheduled = False
            ready.append(handle)
        batch = list(ready)
        ready.clear()
        if len(batch) > 1:
            self._rng.shuffle(batch)
        try:
            while batch and not self._stopping:  # type: ignore[attr-defined]
                if not batch[-1]._cancelled:
                    self.events += 1
                    self.before_event()
                handle = batch.pop()
                if not handle._cancelled:
                    handle._run()
        finally:
            ready.extend(batch)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: cancelled timers are dropped when they are due."""

    def _write_to_self(self) -> None:
        """Do nothing: there is no selector to wake."""


async def wait_forever() -> NoReturn:
    """Never return, like a crashed process."""
    await asyncio.get_running_loop().create_future()
    raise RuntimeError("the future was completed")
