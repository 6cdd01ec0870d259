"""Serves the requests of the application's clients without a socket.

They pass through the same `CallSteps` as a call over gRPC, so they need the same token, wait for
the same readiness, and are forwarded to the worker that drives their transaction.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from typing import NamedTuple, cast

from google.protobuf.message import Message
from google.rpc import code_pb2, status_pb2
from trypact._shared.protocol.metadata import Metadata

from trypact_coordinator.server.grpc_server import Server

_TIMED_OUT: Message = status_pb2.Status(
    code=code_pb2.DEADLINE_EXCEEDED, message="Deadline Exceeded"
)
_ENDED: Message = status_pb2.Status(
    code=code_pb2.UNAVAILABLE, message="the coordinator of this process has stopped"
)

# The response, the encoded response of another coordinator, or the Status of a failure.
type Reply = Message | bytes


class LocalCall(NamedTuple):
    """A request, with the methods of gRPC's context that the coordinator uses."""

    # The full name of the method.
    path: str
    request: Message
    metadata: Metadata
    timeout_s: float
    on_headers: Callable[[Metadata], None]

    def invocation_metadata(self) -> Metadata:
        """Return the metadata of the request."""
        return self.metadata

    def peer(self) -> str:
        """Return the caller's address for the audit log."""
        return "inproc:application"

    def time_remaining(self) -> float:
        """Return the timeout in seconds."""
        return self.timeout_s

    async def send_initial_metadata(self, headers: Metadata) -> None:
        """Pass the headers of the response to the client."""
        self.on_headers(headers)


class LocalRequests:
    """The local requests of one term. Create it on the coordinator's event loop."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[Reply]] = set()
        self._is_closed = False

    def submit(self, call: LocalCall) -> Future[Reply]:
        """Start a request from any thread. Cancelling the future cancels the request."""
        reply: Future[Reply] = Future()
        try:
            # A new context keeps the caller's context variables out of the coordinator's timers.
            self._loop.call_soon_threadsafe(self._start, call, reply, context=Context())
        except RuntimeError:  # the event loop is closed
            reply.set_result(_ENDED)
        return reply

    async def close(self) -> None:
        """Fail the remaining requests, so that their clients retry them."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, call: LocalCall, reply: Future[Reply]) -> None:
        def finish(task: asyncio.Task[Reply]) -> None:
            self._tasks.discard(task)
            if reply.set_running_or_notify_cancel():
                reply.set_result(_ENDED if task.cancelled() else task.result())

        def cancel_with(reply: Future[Reply]) -> None:
            if reply.cancelled() and not task.done():
                self._loop.call_soon_threadsafe(task.cancel)

        task = self._loop.create_task(self._answer(call))
        self._tasks.add(task)
        task.add_done_callback(finish)
        reply.add_done_callback(cancel_with)

    async def _answer(self, call: LocalCall) -> Reply:
        if self._is_closed:
            return _ENDED
        steps, method = self._server.steps, self._server.method(call.path)
        try:
            async with asyncio.timeout(call.timeout_s) as deadline:
                return cast("Reply", await steps.run(call.path, method, call.request, call))
        except Exception as error:  # converted to a status
            if deadline.expired():
                return _TIMED_OUT
            return cast("Reply", steps.on_error(call.path, call, error))
