"""The policy for errors of background jobs, and the order in which they stop."""

import asyncio
import random
from collections.abc import Coroutine

import pytest
from trypact_coordinator.core.errors import InvariantViolated, JournalUnavailable, OwnershipLost
from trypact_coordinator.runtime.jobs import Jobs, Stage

from tests.support.virtual_loop import StandaloneLoop

pytestmark = pytest.mark.long


class Job:
    def __init__(self, error: Exception | None = None) -> None:
        self.error, self.steps = error, 0

    async def step(self) -> None:
        self.steps += 1
        if self.error:
            raise self.error


def run_virtual(test: Coroutine[None, None, None]) -> None:
    with asyncio.Runner(loop_factory=lambda: StandaloneLoop(random.Random(1))) as runner:
        runner.run(test)


@pytest.mark.parametrize(
    ("error", "vital", "fatal"),
    [
        (JournalUnavailable(), True, None),
        (JournalUnavailable(), False, None),
        (ZeroDivisionError(), True, InvariantViolated),
        (ZeroDivisionError(), False, None),
        (OwnershipLost(), True, OwnershipLost),
        (OwnershipLost(), False, OwnershipLost),
    ],
)
def test_job_continues_after_an_error_unless_it_ends_the_term(
    error: Exception, vital: bool, fatal: type[Exception] | None
) -> None:
    async def scenario() -> None:
        jobs, job = Jobs(), Job(error)
        jobs.every(1, job.step, vital=vital)

        await asyncio.sleep(2.5)

        assert (type(jobs.fatal.result()) if jobs.fatal.done() else None) is fatal
        assert job.steps == (1 if fatal else 3)

    run_virtual(scenario())


def test_jobs_of_later_stages_continue_during_a_shutdown() -> None:
    async def scenario() -> None:
        jobs, by_stage = Jobs(), {stage: Job() for stage in Stage}
        for stage, job in by_stage.items():
            jobs.every(1, job.step, stage)
        await asyncio.sleep(0.5)

        for stage in (Stage.SERVER, Stage.RUNTIME, Stage.LEASE):
            await jobs.stop(stage)
            await asyncio.sleep(1)

        assert [job.steps for job in by_stage.values()] == [1, 2, 3]

    run_virtual(scenario())
