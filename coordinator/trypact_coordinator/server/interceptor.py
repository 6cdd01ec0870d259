"""The steps around every call: access control, forwarding and the conversion of errors.

Only this module aborts RPCs.
"""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from typing import Any, NamedTuple, NoReturn

import grpc
from google.protobuf.message import DecodeError
from google.rpc import code_pb2, status_pb2
from trypact._shared.protocol.streams import discard_first_request

from trypact_coordinator.core.errors import (
    CoordinatorError,
    HeldElsewhere,
    InvalidArgument,
    LimitExceeded,
)
from trypact_coordinator.server.access import Caller
from trypact_coordinator.server.errors import DETAILS_KEY, EXECUTE_STREAM, status_of_exception
from trypact_coordinator.server.field_count import check_field_count, parts_of_batch

# The tokens of open streams and of waiting calls are checked at this interval.
RECHECK_SECONDS = 2.0

# Generic for the type checker only.
type _Handler = "grpc.RpcMethodHandler[Any, Any]"

_CODES = {code.value[0]: code for code in grpc.StatusCode}
_ACCESS_ENDED = status_pb2.Status(
    code=code_pb2.UNAVAILABLE,
    message="The token of this call was revoked, has expired or has other scopes. Call again.",
)


class _AccessEnded(Exception):
    """The caller of a call in progress has lost its rights."""


class UndecodableRequest(NamedTuple):
    """Replaces a request that cannot be decoded."""

    error: InvalidArgument


# Sends a request of a method to another coordinator, and returns the encoded response.
Forward = Callable[[str, Any, HeldElsewhere, Any], Awaitable[bytes]]


class CallSteps:
    """The steps around a method, for calls over gRPC and over HTTP.

    The context of a call is that of gRPC, or has its methods `invocation_metadata`, `peer` and
    `time_remaining`.

    Args:
        admit: returns the caller for the full name of a method, the call's context and its request,
            which is None if it is not known yet; raises to reject the call.
        serving: returns the context manager around an admitted call of a method; it raises to
            reject or to end the call.
        is_valid: whether a stream or a call in progress may continue.
        on_failed: called with the method, the context, the error and the request of a failed call.
        forward: see `Forwarder.forward`.
    """

    def __init__(
        self,
        admit: Callable[[str, Any, object], Awaitable[Caller]],
        serving: Callable[[str], AbstractAsyncContextManager[None]],
        is_valid: Callable[[Caller], bool],
        on_failed: Callable[[str, Any, Exception, object], None],
        forward: Forward,
    ) -> None:
        self.admit = admit
        self.serving = serving
        self.watching = _AccessWatch(is_valid).call
        self._forward = forward
        self._on_failed = on_failed

    async def run(self, method: str, serve: Any, request: object, context: Any) -> Any:
        """Return the response of a unary method; as bytes if another coordinator has sent it."""
        caller = await self.admit(method, context, request)
        if isinstance(request, UndecodableRequest):
            raise request.error
        async with self.serving(method), self.watching(caller):
            try:
                return await serve(request, context)
            except HeldElsewhere as held:
                return await self._forward(method, request, held, context)

    def on_error(
        self, method: str, context: Any, error: Exception, request: object = None
    ) -> status_pb2.Status:
        """Return the status of a failed call, count a rejection, and audit a denial."""
        if isinstance(error, _AccessEnded):
            return _ACCESS_ENDED
        self._on_failed(method, context, error, request)
        return status_of_exception(method, error)


class CallInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Runs each gRPC call within the steps, and ends a failed call with its status."""

    def __init__(self, steps: CallSteps) -> None:
        self._steps = steps
        self._wrapped: dict[str, _Handler] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """Return the method's handler, wrapped once."""
        method = handler_call_details.method
        wrapped = self._wrapped.get(method)
        if wrapped is not None:
            return wrapped
        handler = await continuation(handler_call_details)
        # None means an unknown method. It is not cached, so that callers cannot fill the cache.
        if handler is None:
            return handler
        if handler.unary_unary is not None:
            wrapped = self._wrap_unary(method, handler)
        elif handler.stream_stream is not None:
            wrapped = self._wrap_stream(method, handler)
        else:
            # The health service's Watch, which every caller may use.
            wrapped = handler
        self._wrapped[method] = wrapped
        return wrapped

    def _wrap_stream(self, method: str, handler: _Handler) -> _Handler:
        """Admit the stream when it opens, and end it when it may not continue.

        The stream reports errors of its requests itself.
        """
        serve: Any = handler.stream_stream
        deserialize: Any = handler.request_deserializer

        async def decoded(requests: AsyncIterable[bytes]) -> AsyncIterator[object]:
            async for data in requests:
                try:
                    parts = (
                        parts_of_batch(data) if method == EXECUTE_STREAM else [deserialize(data)]
                    )
                    for number, part in enumerate(parts):
                        if number:
                            # Other calls run between the parts, which together could block them for
                            # seconds.
                            await asyncio.sleep(0)
                        yield part
                except DecodeError:
                    raise _undecodable(method) from None

        async def wrapped(requests: AsyncIterable[bytes], context: Any) -> None:
            responses = None
            try:
                caller = await self._steps.admit(method, context, None)
                await _send_headers(context)
                async with (
                    self._steps.serving(method),
                    self._steps.watching(caller),
                    aclosing(serve(decoded(requests), context)) as responses,
                ):
                    async for response in responses:
                        await context.write(response)
            except _AccessEnded:
                await _abort(context, _ACCESS_ENDED)
            except CoordinatorError as error:
                status = self._steps.on_error(method, context, error)
                if responses is None:
                    await discard_first_request(requests)
                await _abort(context, status)

        return grpc.stream_stream_rpc_method_handler(
            wrapped, response_serializer=handler.response_serializer
        )

    def _wrap_unary(self, method: str, handler: _Handler) -> _Handler:
        serve: Any = handler.unary_unary
        deserialize: Any = handler.request_deserializer
        serialize: Any = handler.response_serializer
        descriptor = deserialize(b"").DESCRIPTOR

        def read(data: bytes) -> object:
            try:
                check_field_count(data, descriptor)
                return deserialize(data)
            except DecodeError:
                return UndecodableRequest(_undecodable(method))
            except LimitExceeded as error:
                # The error's traceback is dropped, because it would keep the request in memory.
                return UndecodableRequest(error.with_traceback(None))

        def write(response: object) -> object:
            return response if isinstance(response, bytes) else serialize(response)

        async def wrapped(request: object, context: Any) -> object:
            try:
                return await self._steps.run(method, serve, request, context)
            except grpc.aio.AbortError:
                raise
            except Exception as error:  # converted to a status
                status = self._steps.on_error(method, context, error, request)
            # The error that `context.abort` raises and the context would reference each other, and
            # keep the request, up to 4 MiB, in memory until the next garbage collection.
            context.set_code(_CODES[status.code])
            context.set_details(status.message)
            context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
            return None

        return grpc.unary_unary_rpc_method_handler(
            wrapped, request_deserializer=read, response_serializer=write
        )


class _AccessWatch:
    """Ends the calls in progress whose caller has lost its rights.

    One timer checks all calls, because a timer for each would cost more than the other checks of a
    call together.
    """

    def __init__(self, is_valid: Callable[[Caller], bool]) -> None:
        self._is_valid = is_valid
        self._calls: dict[asyncio.Timeout, Caller] = {}
        self._is_scheduled = False

    @asynccontextmanager
    async def call(self, caller: Caller) -> AsyncIterator[None]:
        """Run the block of one call. Raises _AccessEnded."""
        interruption = asyncio.timeout(None)
        try:
            async with interruption:
                self._calls[interruption] = caller
                self._schedule()
                yield
        except TimeoutError:
            if interruption.expired():
                raise _AccessEnded from None
            raise
        finally:
            self._calls.pop(interruption, None)

    def _schedule(self) -> None:
        if self._calls and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_later(RECHECK_SECONDS, self._check)

    def _check(self) -> None:
        self._is_scheduled = False
        for interruption, caller in list(self._calls.items()):
            if not self._is_valid(caller):
                del self._calls[interruption]
                interruption.reschedule(0)
        self._schedule()


def _undecodable(method: str) -> InvalidArgument:
    return InvalidArgument("request", f"is not a valid message of {method}")


async def _send_headers(context: Any) -> None:
    """Send the headers of a stream before its work can be interrupted.

    gRPC would otherwise send them with the first response. If that write is cancelled, grpc.aio
    sends the headers again with the status, which fails. The stream then stays open without a
    handler, and all further requests of its client time out.
    """
    # The admission may have sent them already, to name the installation.
    with suppress(grpc.aio.UsageError):
        await context.send_initial_metadata(())


async def _abort(context: Any, status: status_pb2.Status) -> NoReturn:
    await context.abort(
        _CODES[status.code], status.message, ((DETAILS_KEY, status.SerializeToString()),)
    )
    raise RuntimeError("gRPC's abort returned")
