"""Runs the periodic background work of one term of a coordinator, with one policy for errors."""

import asyncio
import contextlib
import enum
from collections.abc import Awaitable, Callable

from trypact_coordinator.core.errors import (
    CoordinatorError,
    InvariantViolated,
    JournalError,
    NotReady,
    OwnershipLost,
)
from trypact_coordinator.logs import Logger

log = Logger(__name__)

Step = Callable[[], Awaitable[None]]


class Stage(enum.IntEnum):
    """The groups of jobs, in the order in which a shutdown stops them."""

    # When the server announces the shutdown to its clients.
    SERVER = enum.auto()
    # Before the wait for the active transactions, so that no further ones are loaded.
    RUNTIME = enum.auto()
    # After the last write, because each write needs the lease.
    LEASE = enum.auto()


class Jobs:
    """Repeats steps until they are stopped. Create it inside a running event loop.

    Attributes:
        fatal: set to the first error after which this coordinator must stop.
    """

    def __init__(self) -> None:
        self.fatal: asyncio.Future[CoordinatorError] = asyncio.get_running_loop().create_future()
        self._tasks: dict[asyncio.Task[None], Stage] = {}

    def every(
        self,
        interval_s: float,
        step: Step,
        stage: Stage = Stage.RUNTIME,
        *,
        vital: bool = False,
        wake: asyncio.Event | None = None,
        delay_s: float = 0.0,
    ) -> None:
        """Start a job. It outlasts an unavailable journal, but the loss of the lease is fatal.

        Args:
            interval_s: the pause between two steps.
            step: the method to repeat.
            stage: when the job is stopped.
            vital: a bug in the step is fatal, because transactions would be lost silently without
                the job. Other jobs log a bug and continue.
            wake: when it is set, the next step begins at once.
            delay_s: the pause before the first step.
        """
        repeating = self._repeat(step, interval_s, vital, wake, delay_s)
        self._tasks[asyncio.create_task(repeating, name=step.__qualname__)] = stage

    def fail(self, error: CoordinatorError) -> None:
        """End the term. The other jobs continue until the owner of the coordinator stops it."""
        if self.fatal.done():
            return
        if isinstance(error, NotReady):
            log.warning("coordinator hands its transactions over", why=str(error))
        else:
            log.critical("coordinator must stop", error=str(error))
        self.fatal.set_result(error)

    async def stop(self, stage: Stage) -> None:
        """Cancel the jobs of a stage and of all earlier stages, and wait for them. Idempotent."""
        tasks = [task for task in reversed(self._tasks) if self._tasks[task] <= stage]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _repeat(
        self, step: Step, interval_s: float, vital: bool, wake: asyncio.Event | None, delay_s: float
    ) -> None:
        name = step.__qualname__
        # The kinds of errors that were logged since the last success.
        logged: set[type[Exception]] = set()
        if delay_s:
            await asyncio.sleep(delay_s)
        while True:
            try:
                await step()
                logged.clear()
            except OwnershipLost as error:
                self.fail(error)
                return
            except JournalError as error:
                if JournalError not in logged:
                    log.warning("step failed; will retry", step=name, error=str(error))
                logged.add(JournalError)
            except Exception as error:
                if vital:
                    log.critical("periodic task failed", step=name, exc_info=error)
                    self.fail(InvariantViolated(f"{type(error).__name__}: {error}"))
                    return
                if type(error) not in logged:
                    log.error("step failed; will retry", step=name, exc_info=error)
                logged.add(type(error))
            await _pause(interval_s, wake)


async def _pause(seconds: float, wake: asyncio.Event | None) -> None:
    if wake is None:
        # This is cheaper than a timeout, which cancels the task and raises two exceptions.
        await asyncio.sleep(seconds)
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await wake.wait()
    wake.clear()
