"""Gives SQLite's write lock to the connections of an engine in the order of their requests.

SQLite has no queue. A connection that finds the database locked polls it at intervals that grow to
100 ms, so under constant load newer connections overtake it until its busy timeout ends. Here only
the first waiting connection polls. A fence stays at the head of the queue until it has committed,
so that the next thread need not poll at all.
"""

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Dialect
from sqlalchemy.util import await_only

# Shorter than the coordinator's call timeout.
BUSY_TIMEOUT_MS = 4_000
# A fence's wait in the queue, after which SQLite's own timeout begins.
TURN_TIMEOUT_MS = 2_000
# A longer time in the queue is subtracted from the busy timeout, which takes three statements.
_NOTABLE_WAIT_MS = 250

# The queue of each engine. An async engine's queue is stored with its event loop.
_threads: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
_tasks: WeakKeyDictionary[Dialect, tuple[object, asyncio.Lock]] = WeakKeyDictionary()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_threads.clear)


def begin_immediate(connection: Connection) -> None:
    """Begin a transaction with the write lock. Raises OperationalError after the busy timeout."""
    queue = _first_task if connection.dialect.is_async else first_thread
    queued_at = time.monotonic()
    with queue(connection.dialect):
        waited_ms = round((time.monotonic() - queued_at) * 1_000)
        if waited_ms < _NOTABLE_WAIT_MS:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            return
        timeout_ms = connection.exec_driver_sql("PRAGMA busy_timeout").scalar_one()
        try:
            connection.exec_driver_sql(f"PRAGMA busy_timeout = {max(timeout_ms - waited_ms, 0)}")
            connection.exec_driver_sql("BEGIN IMMEDIATE")
        finally:
            if not connection.invalidated:
                connection.exec_driver_sql(f"PRAGMA busy_timeout = {timeout_ms}")


@contextmanager
def first_thread(database: object, timeout_ms: int = BUSY_TIMEOUT_MS) -> Iterator[None]:
    """Wait until no earlier thread is in this block for the same database, or for the timeout."""
    lock = _threads.setdefault(database, threading.RLock())
    is_first = lock.acquire(timeout=timeout_ms / 1_000)
    try:
        yield
    finally:
        if is_first:
            lock.release()


@contextmanager
def _first_task(dialect: Dialect) -> Iterator[None]:
    """Wait until no earlier task is in this block, for at most BUSY_TIMEOUT_MS."""
    loop = asyncio.get_running_loop()
    owner, lock = _tasks.get(dialect) or (None, asyncio.Lock())
    if owner is not loop:
        lock = asyncio.Lock()
        _tasks[dialect] = loop, lock
    is_first = await_only(_acquire(lock))
    try:
        yield
    finally:
        if is_first:
            lock.release()


async def _acquire(lock: asyncio.Lock) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(BUSY_TIMEOUT_MS / 1_000):
            return await lock.acquire()
    return False
