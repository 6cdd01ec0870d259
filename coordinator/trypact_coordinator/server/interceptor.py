"""The steps around every gRPC call: access control, forwarding and the conversion of errors.

Only this module aborts RPCs.
"""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from typing import Any, NoReturn, TypeAlias

import grpc
from google.protobuf.message import DecodeError
from google.rpc import code_pb2, status_pb2
from trypact.protocol.streams import discard_first_request

from trypact_coordinator.core.errors import (
    CoordinatorError,
    HeldElsewhere,
    InvalidArgument,
    NotAllowed,
    Unauthenticated,
)
from trypact_coordinator.server.access import Caller
from trypact_coordinator.server.errors import DETAILS_KEY, status_of, status_of_exception

# The tokens of open streams and of waiting calls are checked at this interval.
RECHECK_SECONDS = 2.0

# Generic for the type checker only.
_Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"

_CODES = {code.value[0]: code for code in grpc.StatusCode}
_DENIALS = (NotAllowed, Unauthenticated)
_ACCESS_ENDED = status_pb2.Status(
    code=code_pb2.UNAVAILABLE,
    message="The token of this call was revoked, has expired or has other scopes. Call again.",
)


class _AccessEnded(Exception):
    """The caller of a call in progress has lost its rights."""


class UndecodableRequest:
    """Replaces a request that cannot be decoded."""


# Sends a request of a method to another coordinator, and returns the encoded response.
Forward = Callable[[str, Any, HeldElsewhere, Any], Awaitable[bytes]]


class CallInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Rejects calls that are not admitted, and converts exceptions to gRPC statuses.

    It forwards a unary call whose transaction is driven by another coordinator.

    Args:
        admit: returns the caller for the full name of a method and the call's context; raises to
            reject the call.
        serving: returns the context manager around an admitted call of a method; it raises to
            reject or to end the call.
        is_valid: whether a stream or a call in progress may continue.
        on_denied: called with the method, the call's context and the error of a call that its
            caller is not allowed to make.
        forward: see `Forwarder.forward`.
    """

    def __init__(
        self,
        admit: Callable[[str, Any], Awaitable[Caller]],
        serving: Callable[[str], AbstractAsyncContextManager[None]],
        is_valid: Callable[[Caller], bool],
        on_denied: Callable[[str, Any, CoordinatorError], None],
        forward: Forward,
    ) -> None:
        self._admit = admit
        self._serving = serving
        self._forward = forward
        self._on_denied = on_denied
        self._is_valid = is_valid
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

        async def wrapped(requests: AsyncIterable[object], context: Any) -> None:
            responses = None
            try:
                caller = await self._admit(method, context)
                async with (
                    self._serving(method),
                    _EndedUnless(lambda: self._is_valid(caller)),
                    aclosing(serve(requests, context)) as responses,
                ):
                    async for response in responses:
                        await context.write(response)
            except _AccessEnded:
                await _abort(context, _ACCESS_ENDED)
            except CoordinatorError as error:
                if isinstance(error, _DENIALS):
                    self._on_denied(method, context, error)
                if responses is None:
                    await discard_first_request(requests)
                await _abort(context, status_of(error))

        return grpc.stream_stream_rpc_method_handler(
            wrapped,
            request_deserializer=handler.request_deserializer,
            response_serializer=handler.response_serializer,
        )

    def _wrap_unary(self, method: str, handler: _Handler) -> _Handler:
        serve: Any = handler.unary_unary
        deserialize: Any = handler.request_deserializer
        serialize: Any = handler.response_serializer

        def read(data: bytes) -> object:
            try:
                return deserialize(data)
            except DecodeError:
                return UndecodableRequest()

        def write(response: object) -> object:
            return response if isinstance(response, bytes) else serialize(response)

        async def process(request: object, context: Any) -> object:
            caller = await self._admit(method, context)
            if isinstance(request, UndecodableRequest):
                raise InvalidArgument("request", f"is not a valid message of {method}")
            async with self._serving(method), _EndedUnless(lambda: self._is_valid(caller)):
                try:
                    return await serve(request, context)
                except HeldElsewhere as held:
                    return await self._forward(method, request, held, context)

        async def wrapped(request: object, context: Any) -> object:
            try:
                return await process(request, context)
            except grpc.aio.AbortError:
                raise
            except _AccessEnded:
                status = _ACCESS_ENDED
            except Exception as error:  # converted to a status
                if isinstance(error, _DENIALS):
                    self._on_denied(method, context, error)
                status = status_of_exception(method, error)
            # The error that `context.abort` raises and the context would reference each other, and
            # keep the request, up to 4 MiB, in memory until the next garbage collection.
            context.set_code(_CODES[status.code])
            context.set_details(status.message)
            context.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
            return None

        return grpc.unary_unary_rpc_method_handler(
            wrapped, request_deserializer=read, response_serializer=write
        )


class _EndedUnless:
    """Ends an `async with` block with _AccessEnded when a condition becomes false."""

    def __init__(self, condition: Callable[[], bool]) -> None:
        self._condition = condition
        self._timeout = asyncio.timeout(None)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(RECHECK_SECONDS, self._check)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()

    async def __aexit__(self, *error: Any) -> None:
        self._timer.cancel()
        try:
            await self._timeout.__aexit__(*error)
        except TimeoutError:
            raise _AccessEnded from None

    def _check(self) -> None:
        if self._condition():
            self._timer = self._loop.call_later(RECHECK_SECONDS, self._check)
        else:
            self._timeout.reschedule(self._loop.time())


async def _abort(context: Any, status: status_pb2.Status) -> NoReturn:
    await context.abort(
        _CODES[status.code], status.message, ((DETAILS_KEY, status.SerializeToString()),)
    )
    raise RuntimeError("gRPC's abort returned")
