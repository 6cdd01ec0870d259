"""Converts exceptions of service methods to gRPC statuses.

The status of a CoordinatorError has a google.rpc.ErrorInfo with its reason, a BadRequest for an
invalid field, and a RetryInfo for a retry delay. Other exceptions become INTERNAL with a reference
id, under which the log has the traceback. Only this module aborts RPCs.
"""

import asyncio
import secrets
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import aclosing
from typing import Any, NoReturn, TypeAlias

import grpc
import structlog
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError, Message
from google.rpc import code_pb2, error_details_pb2, status_pb2
from trypact.protocol.streams import discard_first_request
from trypact.protocol.text import shorten

from trypact_coordinator.core.errors import (
    CoordinatorError,
    HeldElsewhere,
    InvalidArgument,
    InvariantViolated,
    Overloaded,
)
from trypact_coordinator.server.access import Caller, NotAllowed, Unauthenticated

DOMAIN = "trypact"
EXECUTE_STREAM = "/trypact.v1.TransactionService/ExecuteStream"
DETAILS_KEY = "grpc-status-details-bin"
# gRPC limits HTTP/2 trailers to 8 KiB. They contain the message twice: in the details, and escaped,
# where one byte may take three.
MESSAGE_BYTES_MAX = 1024
FIELD_BYTES_MAX = 256

# The tokens of open streams are checked at this interval.
RECHECK_SECONDS = 2.0

# Generic for the type checker only.
_Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"

_log = structlog.get_logger(__name__)

_DENIALS = (NotAllowed, Unauthenticated)


class RelayedError(Exception):
    """An error that another coordinator has returned for a forwarded request."""

    def __init__(self, status: status_pb2.Status) -> None:
        super().__init__(status.message)
        self.status = status


class Starting(CoordinatorError):
    """The coordinator is starting and rejects requests. Retry later."""

    status = "UNAVAILABLE"
    reason = "STARTING"


def status_of(error: CoordinatorError) -> status_pb2.Status:
    """Return the google.rpc.Status of a coordinator error."""
    message = shorten(str(error), MESSAGE_BYTES_MAX)
    status = status_pb2.Status(code=code_pb2.Code.Value(error.status), message=message)
    _add(status, error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN))
    if isinstance(error, InvalidArgument):
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=shorten(error.field, FIELD_BYTES_MAX),
            description=shorten(error.why, FIELD_BYTES_MAX),
        )
        _add(status, error_details_pb2.BadRequest(field_violations=[violation]))
    if isinstance(error, Overloaded | HeldElsewhere):
        delay = Duration()
        delay.FromMilliseconds(error.retry_after_ms)
        _add(status, error_details_pb2.RetryInfo(retry_delay=delay))
    return status


def status_bytes(method: str, error: Exception) -> bytes:
    """Return the serialized google.rpc.Status for an exception of a method."""
    data: bytes = _status(method, error).SerializeToString()
    return data


def _status(method: str, error: Exception) -> status_pb2.Status:
    if isinstance(error, InvariantViolated):
        _log.error("invariant violated", method=method, exc_info=error)
    if isinstance(error, CoordinatorError):
        return status_of(error)
    if isinstance(error, RelayedError):
        return error.status
    return _internal_error(method, error)


def _add(status: status_pb2.Status, detail: Message) -> None:
    status.details.add().Pack(detail)


def _internal_error(method: str, error: Exception) -> status_pb2.Status:
    reference = secrets.token_hex(4)
    _log.error("unexpected error", method=method, reference=reference, exc_info=error)
    status = status_pb2.Status(
        code=code_pb2.INTERNAL,
        message=f"Unexpected error in the coordinator; see reference {reference} in its log.",
    )
    info = error_details_pb2.ErrorInfo(
        reason="INTERNAL", domain=DOMAIN, metadata={"reference": reference}
    )
    _add(status, info)
    return status


async def _abort(context: Any, status: status_pb2.Status) -> NoReturn:
    await context.abort(
        _CODES[status.code], status.message, ((DETAILS_KEY, status.SerializeToString()),)
    )
    raise RuntimeError("gRPC's abort returned")


_ACCESS_ENDED = status_pb2.Status(
    code=code_pb2.UNAVAILABLE,
    message="The token of this stream was revoked or has expired. Open a new stream.",
)


class UndecodableRequest:
    """Replaces a request that cannot be decoded."""


# Sends a request of a method to another coordinator, and returns the encoded response.
Forward = Callable[[str, Any, HeldElsewhere, Any], Awaitable[bytes]]


class ErrorInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Rejects calls that are not admitted, and converts exceptions to gRPC statuses.

    It forwards a unary call whose transaction is driven by another coordinator.

    Args:
        admit: returns the caller for the full name of a method and the call's context; raises to
            reject the call.
        is_valid: whether a caller may continue to use a stream.
        on_denied: called with the method, the call's context and the error of a call that its
            caller is not allowed to make.
        forward: see `Forwarder.forward`.
    """

    def __init__(
        self,
        admit: Callable[[str, Any], Awaitable[Caller]],
        is_valid: Callable[[Caller], bool],
        on_denied: Callable[[str, Any, CoordinatorError], None],
        forward: Forward,
    ) -> None:
        self._admit = admit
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
        """Admit the stream when it opens, and end it when its token becomes invalid.

        The stream reports errors of its requests itself.
        """
        serve: Any = handler.stream_stream

        async def wrapped(requests: AsyncIterable[object], context: Any) -> None:
            try:
                caller = await self._admit(method, context)
            except CoordinatorError as error:
                if isinstance(error, _DENIALS):
                    self._on_denied(method, context, error)
                await discard_first_request(requests)
                await _abort(context, status_of(error))
            try:
                async with (
                    _EndedUnless(lambda: self._is_valid(caller)),
                    aclosing(serve(requests, context)) as responses,
                ):
                    async for response in responses:
                        await context.write(response)
            except TimeoutError:
                await _abort(context, _ACCESS_ENDED)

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
            await self._admit(method, context)
            if isinstance(request, UndecodableRequest):
                raise InvalidArgument("request", f"is not a valid message of {method}")
            try:
                return await serve(request, context)
            except HeldElsewhere as held:
                return await self._forward(method, request, held, context)

        async def wrapped(request: object, context: Any) -> object:
            try:
                return await process(request, context)
            except grpc.aio.AbortError:
                raise
            except Exception as error:  # converted to a status
                if isinstance(error, _DENIALS):
                    self._on_denied(method, context, error)
                status = _status(method, error)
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
    """Ends an `async with` block with TimeoutError when a condition becomes false."""

    def __init__(self, condition: Callable[[], bool]) -> None:
        self._condition = condition
        self._timeout = asyncio.timeout(None)
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(RECHECK_SECONDS, self._check)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()

    async def __aexit__(self, *error: Any) -> None:
        self._timer.cancel()
        # Raises TimeoutError if `_check` has ended the block.
        await self._timeout.__aexit__(*error)

    def _check(self) -> None:
        if self._condition():
            self._timer = self._loop.call_later(RECHECK_SECONDS, self._check)
        else:
            self._timeout.reschedule(self._loop.time())


_CODES = {code.value[0]: code for code in grpc.StatusCode}
