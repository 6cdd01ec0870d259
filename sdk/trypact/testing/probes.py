"""Reads the business state with the functions of a test, which may block."""

import asyncio
import inspect
import sys
from collections.abc import Callable
from typing import Any, TypeAlias

from trypact.testing.virtual_loop import VirtualLoop

# Returns the business state as any comparable value; sync or async.
Probe: TypeAlias = Callable[[], Any]

_REMEDY = "Write through the connection, session or transaction that the handler receives."
OUTSIDE_THE_FENCE = (
    "The handler's effects remain after a rollback, so they are outside of the fence's local "
    f"transaction, and a retry repeats them. {_REMEDY}"
)
NEVER_CHANGED = (
    "The calls succeeded, but the probe never changed: either it does not read the action's "
    f"effects, or the handlers' writes are never committed. {_REMEDY}"
)


async def read(probe: Probe) -> Any:
    """Call a probe or a check. A plain function runs on a thread, which Django's ORM requires."""
    # A virtual loop cannot wait for threads.
    is_virtual = isinstance(asyncio.get_running_loop(), VirtualLoop)
    state = probe() if is_virtual else await asyncio.to_thread(_read_and_disconnect, probe)
    return await state if inspect.isawaitable(state) else state


def _read_and_disconnect(probe: Probe) -> Any:
    try:
        return probe()
    finally:
        # An open connection of this thread would keep Django from dropping its test database.
        if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
            sys.modules["django.db"].connections.close_all()
