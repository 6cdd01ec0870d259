"""Probes: functions of a test that read the business state, before and after calls."""

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from trypact._enums import Kind, Operation
from trypact._shared.testing.calls import Call
from trypact._shared.testing.probe_findings import NEVER_CHANGED, OUTSIDE_THE_FENCE
from trypact.v1.transaction_pb2 import Answer

# Returns the business state as any comparable value; sync or async.
type Probe = Callable[[], Any]


async def read(probe: Probe) -> Any:
    """Call a probe or a check. A plain function runs on a thread, which Django's ORM requires."""
    state = await asyncio.to_thread(_read_and_disconnect, probe)
    return await state if inspect.isawaitable(state) else state


def _read_and_disconnect(probe: Probe) -> Any:
    try:
        return probe()
    finally:
        # An open connection of this thread would keep Django from dropping its test database.
        if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
            sys.modules["django.db"].connections.close_all()


class ProbedAction:
    """Rehearses the calls of one action in an environment, and records what its probe shows."""

    def __init__(self, probe: Probe) -> None:
        self._probe = probe
        self._violation = ""
        self._has_completed = self._has_effects = False

    @property
    def violation(self) -> str:
        """Why the action is not atomic; empty if its calls so far were."""
        is_lost = self._has_completed and not self._has_effects
        return self._violation or (NEVER_CHANGED if is_lost else "")

    async def call(self, call: Call, send: Callable[[Call], Awaitable[Answer]]) -> Answer:
        """Send a call after its rehearsal, and return its answer."""
        before = await self._read()
        await send(call.with_fields(rehearsal=True))
        if (after := await self._read()) != before and not self._violation:
            self._violation = (
                f"a rehearsal of the {call.operation.capitalize()} of {call.body.xid} changed the "
                f"probe from {before!r} to {after!r}. {OUTSIDE_THE_FENCE}"
            )
        answer = await send(call)
        # A completer writes the effects of a pending operation, between the calls.
        self._has_effects |= answer.HasField("pending") or await self._read() != before
        # Only a complete branch must have an effect, because the Try of a tcc branch may only read.
        last = {Kind.TCC.number: Operation.CONFIRM, Kind.SAGA.number: Operation.TRY}
        is_last = call.operation == last.get(call.body.kind, Operation.DELIVER)
        self._has_completed |= is_last and answer.HasField("ok")
        return answer

    async def _read(self) -> Any:
        try:
            return await read(self._probe)
        except Exception as error:  # the coordinator would only retry the call
            self._violation = self._violation or f"the probe raised {error!r}"
            return None
