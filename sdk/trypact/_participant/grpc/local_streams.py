"""CallStream between an embedded coordinator and a participant of its process, without a socket.

Both sides run their usual code for a stream, on one event loop or on two. So timeouts, late answers
and the end of a stream work as they do over gRPC. No call key is needed within a process.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from grpc.aio import EOF  # type: ignore[attr-defined]

from trypact._client.routes import Embedded
from trypact._concurrency.loop_calls import LoopCalls
from trypact._participant.grpc.call_stream import CallStreamHandler, HandleCall
from trypact._shared.protocol.channels import Stream
from trypact.v1.participant_pb2 import CallStreamRequest


class LocalStreams:
    """The streams of one participant server. Create it on that server's event loop.

    Args:
        coordinator: the embedded coordinator of this process.
        handle_call: runs one call.
    """

    def __init__(self, coordinator: Embedded, handle_call: HandleCall) -> None:
        self._offered = coordinator.endpoints
        self._handle_call = handle_call
        self._calls = LoopCalls()
        # Handlers get the context variables of their server, and not those of the coordinator.
        self._context = copy_context()
        self._handlers: set[CallStreamHandler] = set()
        self._is_closed = False

    def offer(self, endpoint: str) -> None:
        """Let the coordinator call an endpoint through this object."""
        self._offered[endpoint] = self._open

    def _open(self) -> Stream:
        """Open a stream for the running event loop, which may be that of another thread."""
        requests: asyncio.Queue[Any] = asyncio.Queue()
        responses: asyncio.Queue[Any] = asyncio.Queue()
        respond = _sender(asyncio.get_running_loop(), responses)
        send = _sender(self._calls.loop, requests)
        serving = self._context.copy().run(
            self._calls.submit, lambda: self._serve(requests, respond)
        )
        if serving is None:
            respond(EOF)
        else:
            serving.add_done_callback(lambda _: respond(EOF))

        async def write(data: bytes) -> None:
            send(data)

        async def done_writing() -> None:
            send(EOF)

        async def read() -> Any:
            try:
                return await responses.get()
            except asyncio.CancelledError:
                cancel()
                raise

        def cancel() -> bool:
            send(EOF)
            return True

        return Stream(read, write, done_writing, cancel)

    async def close(self, grace: float) -> None:
        """End each stream once its running calls are answered, or after `grace` seconds."""
        self._is_closed = True
        for endpoint in [key for key, each in self._offered.items() if each == self._open]:
            del self._offered[endpoint]
        for handler in self._handlers:
            handler.drain()
        await self._calls.close(grace)

    async def _serve(self, requests: asyncio.Queue[Any], respond: Callable[[Any], None]) -> None:
        async def decoded() -> AsyncIterator[CallStreamRequest]:
            while (data := await requests.get()) is not EOF:
                yield CallStreamRequest.FromString(data)

        if self._is_closed:
            return
        handler = CallStreamHandler(self._handle_call)
        self._handlers.add(handler)
        try:
            async for response in handler.serve(decoded()):
                respond(response.SerializeToString())
        finally:
            self._handlers.discard(handler)


def _sender(loop: asyncio.AbstractEventLoop, queue: asyncio.Queue[Any]) -> Callable[[Any], None]:
    """Return a function that adds to the queue of an event loop from any thread."""

    def send(item: Any) -> None:
        # The other side may have stopped, and closed its event loop.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(queue.put_nowait, item)

    return send
