"""A gRPC channel to one of several coordinators."""

from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from trypact.protocol.channels import AsyncChannel, Connector
from trypact.protocol.connection_faults import NO_RESPONSE

# A coordinator that is cut off from its journal returns these statuses too. The call is not
# repeated, because it has used its time, but the next call goes elsewhere.
_STALLED = frozenset({"DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"})


class FailoverChannel:
    """Sends unary calls to one coordinator, and to the next one without a response.

    Args:
        connector: of the channels.
        server: HOST:PORT or another gRPC target; several with commas.
    """

    def __init__(self, connector: Connector, server: str) -> None:
        self._channels = [AsyncChannel(connector, each.strip()) for each in server.split(",")]

    def unary_unary(self, *arguments: Any, **named: Any) -> Callable[..., Awaitable[Any]]:
        """Return a method, like `grpc.aio.Channel.unary_unary`."""

        async def call(request: Any, **options: Any) -> Any:
            for channel in list(self._channels):
                try:
                    return await channel.unary_unary(*arguments, **named)(request, **options)
                except grpc.aio.AioRpcError as error:
                    unavailable, status = error, error.code().name
                    if status in NO_RESPONSE | _STALLED:
                        self._leave(channel)
                    if status not in NO_RESPONSE:
                        raise
            raise unavailable

        return call

    def _leave(self, channel: AsyncChannel) -> None:
        # A name or a load balancer may lead a new connection to another coordinator.
        channel.reconnect()
        if channel is self._channels[0]:
            self._channels.append(self._channels.pop(0))

    async def close(self) -> None:
        """Close all connections."""
        for channel in self._channels:
            await channel.close()
