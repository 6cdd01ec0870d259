"""A gRPC server whose clients are in the same process, on the same event loop.

Stubs and servicers are the generated ones. Messages are serialised, so that no side can change an
object of the other one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NoReturn

import grpc
from grpc.aio import AioRpcError, Metadata

Call = Callable[[Awaitable[Any]], Awaitable[Any]]


class Aborted(Exception):
    """The servicer has ended the call with an error."""

    def __init__(self, code: grpc.StatusCode, details: str, trailing: Metadata) -> None:
        self.error = AioRpcError(code, Metadata(), trailing, details)


class Context:
    """The servicer's side of a call."""

    def __init__(self, metadata: Sequence[tuple[str, str]]) -> None:
        self._metadata = metadata

    def invocation_metadata(self) -> Sequence[Any]:
        return self._metadata

    async def abort(
        self,
        code: grpc.StatusCode,
        details: str = "",
        trailing_metadata: Sequence[tuple[str, str | bytes]] = (),
    ) -> NoReturn:
        raise Aborted(code, details, Metadata(*trailing_metadata))


class InProcessServer:
    """Both sides of a connection: pass it to `add_...Servicer_to_server`, and to the stubs."""

    def __init__(self) -> None:
        self._methods: dict[str, Any] = {}

    # ------------------------------------------------------------ grpc.aio.Server

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        """Do nothing: the methods are registered too."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        self._methods |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    # ------------------------------------------------------------ grpc.aio.Channel

    def unary_unary(
        self,
        path: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
        _registered_method: bool = False,
    ) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, timeout: float | None = None, metadata: Any = ()) -> Any:
            method = self._methods[path]
            received = method.request_deserializer(request_serializer(request))
            try:
                async with asyncio.timeout(timeout):
                    response = await self.run(method.unary_unary(received, Context(metadata)))
            except Aborted as aborted:
                raise aborted.error from None
            except TimeoutError:
                raise error_of(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time") from None
            return response_deserializer(method.response_serializer(response))

        return call

    async def run(self, work: Awaitable[Any]) -> Any:
        """Run a method of the servicer."""
        return await work


def error_of(code: grpc.StatusCode, details: str) -> AioRpcError:
    """Return the error of a call that no servicer has answered."""
    return AioRpcError(code, Metadata(), Metadata(), details)
