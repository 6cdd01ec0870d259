"""The bulk commands of one console, from their previews to their results, in memory."""

import asyncio
import secrets
from collections.abc import Sequence
from dataclasses import dataclass

from trypact_coordinator.console.bulk import Run

# Above this number, the oldest job of the same user that is not running is dropped.
_JOBS_OF_USER_MAX = 10


@dataclass
class Job:
    """A bulk command. It is a preview until it has a task."""

    id: str
    # The name of the token; "" without a sign-in.
    owner: str
    # The filter of the transactions; "" for selected rows.
    filter: str
    # The parameters of the job's preview that select the transactions, without the error filter.
    selection: Sequence[tuple[str, str]]
    run: Run
    task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether commands are being sent."""
        return self.task is not None and not self.task.done()


class BulkJobs:
    """Keeps jobs for their owners. A job continues when its page is closed."""

    def __init__(self) -> None:
        self._jobs: dict[str, Job] = {}

    def add(self, owner: str, filter_: str, selection: Sequence[tuple[str, str]], run: Run) -> Job:
        """Keep a preview."""
        idle = [job for job in self.of(owner) if not job.is_running]
        if len(idle) >= _JOBS_OF_USER_MAX:
            del self._jobs[idle[0].id]
        job = Job(secrets.token_urlsafe(12), owner, filter_, selection, run)
        self._jobs[job.id] = job
        return job

    def of(self, owner: str) -> list[Job]:
        """Return the jobs of a user, oldest first."""
        return [job for job in self._jobs.values() if job.owner == owner]

    def find(self, owner: str, job_id: str) -> Job | None:
        """Return a job of a user, or None."""
        return next((job for job in self.of(owner) if job.id == job_id), None)

    async def close(self) -> None:
        """End all running jobs."""
        tasks = [job.task for job in self._jobs.values() if job.task]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
