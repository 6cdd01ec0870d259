"""Runs a participant in the test's process: real fence, handlers and threads, no socket."""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Sequence
from concurrent.futures import Executor
from typing import Any

from trypact._enums import Operation
from trypact._participant.calls.fence_service import FenceService
from trypact._participant.calls.runner import Runner
from trypact._participant.calls.scheduler import ContextFactory, Scheduler
from trypact._participant.grpc.server import ParticipantServicer
from trypact._shared.testing.calls import Call
from trypact.v1.transaction_pb2 import Answer

logger = logging.getLogger("trypact.testing")

# Real seconds that running handlers have to return when the participant is closed.
SHUTDOWN_TIMEOUT_S = 5.0


class InProcessParticipant:
    """Handles calls like a participant process. Create it in a running event loop.

    Args:
        runner: runs the participant's calls.
        context: surrounds each use of its fence.
        instances: the number of simulated instances, which receive the calls in turn. An instance
            runs the calls of a branch one after another, so one alone cannot test the fence's
            locks.
        threads: runs blocking handlers; by default, a pool for each instance.
    """

    def __init__(
        self,
        runner: Runner,
        context: ContextFactory,
        instances: int = 1,
        threads: Executor | None = None,
    ) -> None:
        self._runner = runner
        loop = asyncio.get_running_loop()
        self._schedulers = [Scheduler(runner, loop, threads, context) for _ in range(instances)]
        self._servicers = itertools.cycle(map(ParticipantServicer, self._schedulers))
        self._fence_service = FenceService(runner, threads, context)
        self._calls = 0
        self._idle = asyncio.Event()
        self._idle.set()

    async def call(self, call: Call) -> Answer:
        """Answer one call. Its handler continues if the caller is cancelled."""
        (answer,) = await self.call_together([call])
        return answer

    async def call_together(self, calls: Sequence[Call]) -> list[Answer]:
        """Answer calls that reach one instance at once, as those of one message do."""
        servicer = next(self._servicers)
        replies = [self._submit(servicer, call) for call in calls]
        return [await reply for reply in replies]

    def _submit(self, servicer: ParticipantServicer, call: Call) -> asyncio.Future[Answer]:
        reply: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def on_reply(answer: Answer) -> None:
            self._calls -= 1
            if not self._calls:
                self._idle.set()
            if not reply.done():
                reply.set_result(answer)

        self._calls += 1
        self._idle.clear()
        servicer.handle_call(call.body, Operation(call.operation), call.decision, on_reply)
        return reply

    async def call_fence(self, request: Any) -> Any:
        """Return the response to a request that runs no handler, such as an `InspectRequest`."""
        return await self._fence_service.answer(request)

    async def close(self, grace: float = SHUTDOWN_TIMEOUT_S) -> None:
        """Wait for running handlers. A thread that does not return is abandoned."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace):
                await self._idle.wait()
        if self._idle.is_set() or self._runner.is_async:
            for scheduler in self._schedulers:
                await scheduler.close()
            await self._fence_service.close()
        else:
            logger.warning(
                "a handler of %s does not return; its thread is abandoned",
                self._runner.actions.participant,
            )
