"""Keeps the cancellation of a task from getting lost in another library."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def preserve_cancellation() -> Iterator[None]:
    """Raise CancelledError if the task was cancelled during the block, however the block ends.

    A driver can replace the cancellation with an error if its connection breaks at that moment. A
    loop that retries after errors would then never stop.
    """
    task = asyncio.current_task()
    before = task.cancelling() if task else 0
    try:
        yield
    finally:
        if task and task.cancelling() > before:
            raise asyncio.CancelledError
