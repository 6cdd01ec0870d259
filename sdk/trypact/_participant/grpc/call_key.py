"""Checks that a call comes from the coordinator with which the participant is registered."""

import asyncio
import hmac
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import aclosing, suppress
from typing import Any, NoReturn

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc.aio import ServicerContext

from trypact._shared.protocol.metadata import CALL_KEY
from trypact._shared.protocol.streams import discard_first_request
from trypact._shared.protocol.text import shorten

RpcContext = ServicerContext[Message, Message]

# The coordinator may call an instance before it has received the response to its registration.
# Such calls wait for this time.
REGISTRATION_TIMEOUT_S = 1.0

_NOT_REGISTERED = "the participant is not registered with its coordinator"
_WRONG_KEY = (
    "the call key is missing or wrong; only the coordinator with which the participant is "
    "registered can call it"
)


class CallKey:
    """The key that the coordinator sends with each call.

    The participant receives it in each response to a registration or heartbeat.

    Args:
        is_registering: whether the participant registers with a coordinator. Otherwise, every call
            is accepted, so the server listens only on a loopback address.
    """

    def __init__(self, *, is_registering: bool) -> None:
        self._is_required = is_registering
        self._key = b""
        self._is_known = asyncio.Event()
        if not is_registering:
            self._is_known.set()

    def set(self, key: str) -> None:
        """Accept only calls with this key from now on; no calls if it is empty."""
        self._key = key.encode()
        self._is_known.set()

    def matches(self, presented: bytes) -> bool:
        """Return whether a call with these keys, which spaces separate, is accepted."""
        if not self._is_required:
            return True
        return any(hmac.compare_digest(self._key, key) for key in presented.split())

    async def authenticate(
        self, context: RpcContext, requests: AsyncIterable[bytes] | None = None
    ) -> bytes:
        """Return the key of a call, or of a stream of `requests`. Aborts it if it is rejected."""
        if not await self._wait_until_known():
            await _reject(context, requests, grpc.StatusCode.UNAVAILABLE, _NOT_REGISTERED)
        presented = str(dict(context.invocation_metadata() or {}).get(CALL_KEY, "")).encode()
        if not self.matches(presented):
            await _reject(context, requests, grpc.StatusCode.UNAUTHENTICATED, _WRONG_KEY)
        return presented

    async def _wait_until_known(self) -> bool:
        """Return whether the key is known, after `REGISTRATION_TIMEOUT_S` at the latest."""
        if not self._is_known.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(REGISTRATION_TIMEOUT_S):
                    await self._is_known.wait()
        return self._is_known.is_set()


def guarded_handler(method: Any, serve: Any, call_key: CallKey) -> Any:
    """Return gRPC's handler for the descriptor of a method, which checks the key before it decodes.

    4 MB from an unknown caller could otherwise become 100 MiB of objects.
    """
    decode = GetMessageClass(method.input_type).FromString
    encode = GetMessageClass(method.output_type).SerializeToString

    async def unary(request: bytes, context: RpcContext) -> Any:
        await call_key.authenticate(context)
        return await serve(decode(request), context)

    async def stream(requests: AsyncIterable[bytes], context: RpcContext) -> AsyncIterator[Any]:
        await call_key.authenticate(context, requests)
        async with aclosing(serve((decode(data) async for data in requests), context)) as responses:
            async for response in responses:
                yield response

    if method.client_streaming:
        return grpc.stream_stream_rpc_method_handler(stream, response_serializer=encode)
    return grpc.unary_unary_rpc_method_handler(unary, response_serializer=encode)


async def _reject(
    context: RpcContext,
    requests: AsyncIterable[bytes] | None,
    status: grpc.StatusCode,
    message: str,
) -> NoReturn:
    if requests is not None:
        await discard_first_request(requests)
    await context.abort(status, shorten(message))
    raise RuntimeError("gRPC's abort returned")
