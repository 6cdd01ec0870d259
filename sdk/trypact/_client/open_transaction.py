"""Warns of a decision that is requested inside an open transaction of Django.

The decision is final at once, but the application's rows can still be rolled back. This is only a
warning, because the transaction may have no writes, as in many views with `ATOMIC_REQUESTS`.
"""

import asyncio
import logging
import sys
import threading
from contextlib import suppress
from typing import Any

from trypact._private_names import private_attribute

logger = logging.getLogger("trypact.client")

# Acquired for the warning and never released, so that a process logs it once.
_warned = threading.Lock()


def warn_of_open_transaction(name: str) -> None:
    """Log a warning if the caller is inside a transaction of Django."""
    if "django.db" not in sys.modules or _warned.locked():
        return
    from asgiref.sync import AsyncToSync

    # Django hides a thread's connections from its event loop, such as that of `asyncio.run`.
    loop = asyncio._get_running_loop()  # noqa: SLF001
    asyncio._set_running_loop(None)  # noqa: SLF001
    try:
        _check_thread(name)
    finally:
        asyncio._set_running_loop(loop)  # noqa: SLF001
    # With `async_to_sync`, the connections belong to the thread that waits for this coroutine.
    if loop and (waiting_thread := getattr(AsyncToSync.executors, "current", None)):
        with suppress(RuntimeError):  # that thread no longer waits
            waiting_thread.submit(_check_thread, name)


def _check_thread(name: str) -> None:
    from django.conf import settings
    from django.db import connections

    for connection in connections.all(initialized_only=True) if settings.configured else ():
        if _is_in_transaction(connection) and _warned.acquire(blocking=False):
            logger.warning(
                "the decision of %r is requested inside an open transaction of Django's database "
                "%r, whose rollback would undo your rows but not the decision. Leave atomic() "
                "first, and exempt the view from ATOMIC_REQUESTS with non_atomic_requests; see "
                "docs/how-to/own-rows.md",
                name,
                connection.alias,
            )


def _is_in_transaction(connection: Any) -> bool:
    if not connection.atomic_blocks:
        return connection.connection is not None and not connection.autocommit
    # The blocks with which Django's `TestCase` surrounds a test do not exist in production.
    consequence = "the transaction of a TestCase causes a warning"
    return not private_attribute(connection.atomic_blocks[-1], "_from_testcase", consequence)
