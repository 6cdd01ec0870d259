"""gRPC between the shop's services: channels, synchronous methods, and errors as statuses.

Database access is synchronous, so each call of a query service runs in a thread.
"""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn, TypeVar

import grpc.aio
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2
from sqlalchemy.exc import SQLAlchemyError

from trypact_shop.contracts.errors import Invalid, NotAnswering, ShopError
from trypact_shop.runtime.endpoints import endpoint_of

ERROR_DOMAIN = "shop.trypact"
_DETAILS = "grpc-status-details-bin"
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


def answering(
    method: Callable[[ServiceT, RequestT], ResponseT],
) -> Callable[[ServiceT, RequestT, Any], Awaitable[ResponseT]]:
    """Run a synchronous method in a thread and map its errors to statuses."""

    @functools.wraps(method)
    async def served(service: ServiceT, request: RequestT, context: Any) -> ResponseT:
        try:
            return await asyncio.to_thread(method, service, request)
        except (ShopError, SQLAlchemyError) as error:
            await abort(context, error)

    return served


async def abort(context: Any, error: ShopError | SQLAlchemyError) -> NoReturn:
    """End a call with the status of an error."""
    if isinstance(error, SQLAlchemyError):
        error = NotAnswering(f"the database does not answer ({type(error).__name__})")
    details: list[Any] = [
        error_details_pb2.ErrorInfo(reason=error.reason, domain=ERROR_DOMAIN),
    ]
    if isinstance(error, Invalid):
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=error.field, description=f"{error.why}; allowed: {error.allowed}"
        )
        details.append(error_details_pb2.BadRequest(field_violations=[violation]))
    packed = []
    for detail in details:
        packed.append(any_pb2.Any())
        packed[-1].Pack(detail)
    status = status_pb2.Status(
        code=error.status.value[0], message=str(error), details=packed
    ).SerializeToString()
    await context.abort(error.status, str(error), trailing_metadata=((_DETAILS, status),))
    raise error  # not reached: abort raises


async def forward(context: Any, error: grpc.aio.AioRpcError) -> NoReturn:
    """End a call with the status that another service has returned."""
    await context.abort(
        error.code(), error.details() or "", trailing_metadata=tuple(error.trailing_metadata())
    )
    raise error  # not reached: abort raises
