"""A participant that crashes in each call, after its handler and before the commit.

This separates effects inside the fence's local transaction, which are rolled back with the fence
row, from external effects, which remain without a row.
"""

import asyncio
import copy
from collections.abc import Sequence
from typing import Any, NoReturn, cast

from trypact.call import Answer, FenceRequest, IncomingCall
from trypact.fence.protocols import AsyncFence, AsyncHandler, CallResult, Fence, Handler
from trypact.participant.participant import Participant


class Killed(asyncio.CancelledError):
    """Simulates the end of the process. Fences do not handle it like an error of the handler."""


class CrashBeforeCommit:
    """A `CallHandler` that raises Killed after each handler.

    Calls that the fence answers without a handler, such as duplicates, are answered normally.
    """

    # One call at a time, so that a crash affects no other call.
    workers = batch_size = 1
    batch_delay = 0.0

    def __init__(self, participant: Participant) -> None:
        self.is_async = participant.is_async
        self._participant = copy.copy(participant)
        if self.is_async:
            self._participant.fence = _AsyncCrashingFence(cast("AsyncFence", participant.fence))
        else:
            self._participant.fence = _CrashingFence(cast("Fence", participant.fence))

    def batch_key(self, call: IncomingCall) -> None:
        """Give each call a local transaction of its own."""

    def answer(self, call: IncomingCall) -> Answer:
        """Run the handler, and raise Killed before the commit."""
        return self._participant.answer(call)

    async def answer_async(self, call: IncomingCall) -> Answer:
        """Run the handler, and raise Killed before the commit."""
        return await self._participant.answer_async(call)

    def answer_many(self, calls: Sequence[IncomingCall]) -> Sequence[CallResult]:
        """Never called, because nothing is batched."""
        raise TypeError("calls that crash are not batched")

    async def answer_many_async(self, calls: Sequence[IncomingCall]) -> Sequence[CallResult]:
        """Not called either."""
        return self.answer_many(calls)

    def report_overdue_handlers(self) -> None:
        self._participant.report_overdue_handlers()


class _CrashingFence:
    """A fence whose handlers all end with Killed, after a refusal too."""

    def __init__(self, fence: Fence) -> None:
        self._fence = fence

    def run(self, call: FenceRequest, handler: Handler, /) -> Answer:

        def crashing(connection: Any, try_result: bytes) -> NoReturn:
            try:
                handler(connection, try_result)
            except Exception as error:
                raise Killed from error
            raise Killed

        return self._fence.run(call, crashing)


class _AsyncCrashingFence:
    """The same for an async fence."""

    def __init__(self, fence: AsyncFence) -> None:
        self._fence = fence

    async def run(self, call: FenceRequest, handler: AsyncHandler, /) -> Answer:

        async def crashing(connection: Any, try_result: bytes) -> NoReturn:
            try:
                await handler(connection, try_result)
            except Exception as error:
                raise Killed from error
            raise Killed

        return await self._fence.run(call, crashing)
