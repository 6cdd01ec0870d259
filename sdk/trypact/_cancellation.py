"""Keeps the cancellation of a task from getting lost in another library."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def preserve_cancellation() -> Iterator[None]:
    """Raise CancelledError if the task was cancelled during the block, however the block ends.

    Before Python 3.12, `asyncio.wait_for` loses a cancellation that coincides with the result, and
    redis-py and older versions of psycopg wait with it. psycopg before 3.3.9 also replaces the
    cancellation with an error if the connection then breaks. A loop that retries would never stop.

    Do not run the application's code in the block's own task. Before Python 3.13, a `TaskGroup`
    with a failed child leaves that task marked as cancelled.
    """
    task = asyncio.current_task()
    before = task.cancelling() if task else 0
    try:
        yield
    finally:
        if task and task.cancelling() > before:
            raise asyncio.CancelledError
