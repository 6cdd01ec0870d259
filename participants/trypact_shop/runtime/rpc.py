"""gRPC between the shop's services: channels, and synchronous methods of grpc.aio servers.

Database access is synchronous, so each call of a query service runs in a thread.
"""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import grpc.aio

from trypact_shop.runtime.endpoints import endpoint_of

# By default, gRPC waits up to two minutes between attempts to connect. Meanwhile, all calls fail.
_CHANNEL_OPTIONS = (("grpc.max_reconnect_backoff_ms", 1_000),)

ServiceT = TypeVar("ServiceT")
RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")


def channel_to(participant: str, *interceptors: Any) -> grpc.aio.Channel:
    """Return a channel to a participant, which reconnects within a second of its restart."""
    return grpc.aio.insecure_channel(
        endpoint_of(participant), _CHANNEL_OPTIONS, interceptors=interceptors
    )


def threaded(
    method: Callable[[ServiceT, RequestT], ResponseT],
) -> Callable[[ServiceT, RequestT, Any], Awaitable[ResponseT]]:
    """Run a synchronous method of a servicer in a thread."""

    @functools.wraps(method)
    async def served(service: ServiceT, request: RequestT, context: Any) -> ResponseT:
        return await asyncio.to_thread(method, service, request)

    return served
