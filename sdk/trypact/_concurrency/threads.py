"""Runs blocking functions on threads of trypact.

The default executor of an event loop belongs to the application. Its threads may all wait in a
`SyncClient` for the very work that trypact would queue behind them.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import cache

# As many as FastAPI has for blocking views. With Python's default, which follows the number of
# cores, a few functions that wait for one locked row would delay all others.
_THREADS_MAX = 40


async def in_own_thread[ResultT](function: Callable[[], ResultT]) -> ResultT:
    """Do the same as `asyncio.to_thread`, without the default executor."""
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(_executor_of(os.getpid()), copy_context().run, function)


@cache
def _executor_of(process_id: int) -> ThreadPoolExecutor:
    """Return one executor for each process, because threads do not survive a fork."""
    return ThreadPoolExecutor(_THREADS_MAX, thread_name_prefix="trypact")


def are_threads_greenlets() -> bool:
    """Return whether gevent has patched the module `threading`."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
