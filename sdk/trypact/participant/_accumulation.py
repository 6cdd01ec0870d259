"""Delays the next batch under load, so that it contains more items."""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable


class Accumulation:
    """The time between two batches in which items are collected.

    The delay is the duration of the previous batch, because a long batch shows a high load. See
    docs/decisions/0021-accumulate-calls-under-load.md.

    Args:
        start_next: starts the next batch; called at the end of a delay.
        delay_max_s: the longest delay.
    """

    def __init__(self, start_next: Callable[[], None], delay_max_s: float) -> None:
        self._delay_max_s = delay_max_s
        self._start_next = start_next
        self._timer: TimerHandle | None = None

    @property
    def is_active(self) -> bool:
        """Whether the next batch waits for more items, unless it is full."""
        return self._timer is not None

    def begin(self, loop: AbstractEventLoop, batch_s: float) -> None:
        """Begin a delay after a batch that took `batch_s` seconds."""
        self.cancel()
        self._timer = loop.call_later(min(batch_s, self._delay_max_s), self._end)

    def cancel(self) -> None:
        """End the delay without starting a batch."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _end(self) -> None:
        self._timer = None
        self._start_next()
