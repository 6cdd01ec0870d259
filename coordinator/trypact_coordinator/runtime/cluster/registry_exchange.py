"""Exchanges registrations with the other coordinators of a journal, at intervals and on request."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.runtime.periodic_task import repeat

# The minimum interval, which limits the reads for requests that name unknown participants.
_INTERVAL_MIN_S = 0.1


class RegistryExchange:
    """Repeats an exchange.

    Args:
        exchange: saves and loads the registrations.
        interval_s: the interval in seconds.
        on_fatal: called with an error after which this coordinator must stop.
    """

    def __init__(
        self,
        exchange: Callable[[], Awaitable[None]],
        interval_s: float,
        on_fatal: Callable[[CoordinatorError], None],
    ) -> None:
        self._exchange = exchange
        self._interval_s = interval_s
        self._on_fatal = on_fatal
        self._requested = asyncio.Event()
        # Has the result of the next exchange.
        self._next: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        """Run until cancelled."""
        try:
            await repeat(self._run_once, _INTERVAL_MIN_S, self._on_fatal)
        finally:
            _set_result(self._next, None)

    def request(self) -> None:
        """Start an exchange soon."""
        self._requested.set()

    async def next(self) -> None:
        """Return after an exchange that starts now or later. Raises its JournalError."""
        self.request()
        current = self._next
        # A cancelled caller must not cancel the future.
        await asyncio.wait([current])
        current.result()

    async def _run_once(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._interval_s):
                await self._requested.wait()
        self._requested.clear()
        current, self._next = self._next, asyncio.get_running_loop().create_future()
        error: CoordinatorError | None = None
        try:
            await self._exchange()
        except CoordinatorError as failure:
            error = failure
            raise
        finally:
            _set_result(current, error)


def _set_result(future: asyncio.Future[None], error: CoordinatorError | None) -> None:
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)
        # Marks the exception as retrieved, because there may be no caller.
        future.exception()
