"""Rejects a transaction that starts inside an open transaction of Django.

The decision would be final at once, but the application's rows could still be rolled back. A
handler is exempt, because it cannot leave its local transaction, and is retried after a rollback.
"""

import asyncio
import sys
from typing import Any

lazy from asgiref.sync import AsyncToSync
lazy from django.conf import settings
lazy from django.db import connections

from trypact._diagnostics.private_names import private_attribute
from trypact._replays import is_handling
from trypact.errors import InvalidRequest


def reject_open_transaction(name: str) -> None:
    """Raise InvalidRequest if this thread is inside a transaction of Django."""
    if _needs_check():
        _check_thread(name)


async def reject_open_transaction_async(name: str) -> None:
    """Raise InvalidRequest if the code that runs this coroutine is in a transaction of Django."""
    if not _needs_check():
        return
    # Django hides a thread's connections from its event loop, such as that of `asyncio.run`.
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(None)  # noqa: SLF001
    try:
        _check_thread(name)
    finally:
        asyncio._set_running_loop(loop)  # noqa: SLF001
    # With `async_to_sync`, the connections belong to the thread that waits for this coroutine.
    if waiting_thread := getattr(AsyncToSync.executors, "current", None):
        try:
            checked = waiting_thread.submit(_check_thread, name)
        except RuntimeError:  # that thread no longer waits
            return
        await asyncio.wrap_future(checked)


def _needs_check() -> bool:
    return "django.db" in sys.modules and not is_handling()


def _check_thread(name: str) -> None:
    for connection in connections.all(initialized_only=True) if settings.configured else ():
        if _is_in_transaction(connection):
            raise InvalidRequest(
                f"{name!r} would be decided inside an open transaction of Django's database "
                f"{connection.alias!r}, whose rollback would undo your rows but not the decision. "
                "Leave atomic() first, and exempt the view from ATOMIC_REQUESTS with "
                "@transaction.non_atomic_requests. Then write your rows in "
                "execute(..., store=function), or in a branch. If no row depends on the decision, "
                "pass independent=True. See docs/how-to/local-writes.md"
            )


def _is_in_transaction(connection: Any) -> bool:
    if not connection.atomic_blocks:
        return connection.connection is not None and not connection.autocommit
    # The blocks with which Django's `TestCase` surrounds a test do not exist in production.
    consequence = "the transaction of a TestCase is rejected too"
    return not private_attribute(connection.atomic_blocks[-1], "_from_testcase", consequence)
