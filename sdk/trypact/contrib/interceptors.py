"""gRPC interceptors that propagate transactions over ordinary calls.

    channel = grpc.aio.insecure_channel(target, interceptors=[ClientInterceptor()])
    server = grpc.aio.server(interceptors=[ServerInterceptor()])

    channel = grpc.intercept_channel(grpc.insecure_channel(target), SyncClientInterceptor())
    server = grpc.server(executor, interceptors=[SyncServerInterceptor()])

Inside a transaction's block, the client interceptors add the metadata `trypact-xid` and
`trypact-call`, the call's id, to unary calls. With tokens they also add `trypact-secret`, which
lets the called service join. To make a call repeatable, pass your own id:
`stub.Reserve(request, metadata=[("trypact-call", "first")])`. After UNAVAILABLE, DEADLINE_EXCEEDED
and other ambiguous statuses the block does not commit unless the call is repeated successfully.
Calls outside of a block are not changed, but in a participant's handler they raise NoTransaction.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import grpc
import grpc.aio

from trypact.client._propagation import (
    CALL_ID_KEY,
    SECRET_KEY,
    XID_KEY,
    Metadata,
    TransactionContext,
    current_transaction,
    reject_in_handler,
)
from trypact.contrib.joining import bind_incoming
from trypact.errors import InvalidRequest

_Handler = Any


class ClientInterceptor(grpc.aio.UnaryUnaryClientInterceptor):  # type: ignore[type-arg]
    """Adds the current transaction to calls; for channels of `grpc.aio`."""

    async def intercept_unary_unary(
        self,
        continuation: Callable[[Any, Any], Awaitable[Any]],
        client_call_details: Any,
        request: Any,
    ) -> Any:
        """Send one call with the transaction's metadata."""
        transaction = current_transaction()
        if transaction is None:
            reject_in_handler()
            return await continuation(client_call_details, request)
        # Before Begin, whose replies come in any order: each run must give a call the same id.
        call_id = _register_call(transaction, client_call_details)
        if transaction.begin is not None:
            begun = transaction.begin()
            if inspect.isawaitable(begun):
                await begun
        metadata = _outgoing_metadata(transaction, call_id, client_call_details)
        details = client_call_details._replace(metadata=grpc.aio.Metadata(*metadata))
        call = await continuation(details, request)
        try:
            status = await call.code()
        except asyncio.CancelledError:
            call.cancel()
            raise
        transaction.set_call_status(call_id, status.name)
        return call


class SyncClientInterceptor(grpc.UnaryUnaryClientInterceptor):  # type: ignore[type-arg]
    """Adds the current transaction to calls; for `grpc.intercept_channel`."""

    def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        """Send one call with the transaction's metadata."""
        transaction = current_transaction()
        if transaction is None:
            reject_in_handler()
            return continuation(client_call_details, request)
        call_id = _register_call(transaction, client_call_details)
        _begin(transaction)
        metadata = _outgoing_metadata(transaction, call_id, client_call_details)
        call = continuation(_Details.of(client_call_details, metadata), request)
        transaction.track_call(call_id, call)
        return call


class ServerInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Runs handlers in the transaction of their caller; for `grpc.aio.server`."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """Return the wrapped handler of one call."""
        return _wrap_handler(await continuation(handler_call_details))


class SyncServerInterceptor(grpc.ServerInterceptor):  # type: ignore[type-arg]
    """Runs handlers in the transaction of their caller; for `grpc.server`."""

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], _Handler],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """Return the wrapped handler of one call."""
        return _wrap_handler(continuation(handler_call_details))


def _wrap_handler(handler: _Handler) -> _Handler:
    if handler is None or handler.unary_unary is None:
        return handler
    return grpc.unary_unary_rpc_method_handler(
        bind_incoming(handler.unary_unary),
        request_deserializer=handler.request_deserializer,
        response_serializer=handler.response_serializer,
    )


def _begin(transaction: TransactionContext) -> None:
    begun = transaction.begin() if transaction.begin is not None else None
    if inspect.iscoroutine(begun):
        begun.close()
        raise InvalidRequest(
            f"transaction {transaction.xid} was opened by a Client, and this call is synchronous; "
            "open it with SyncClient, or use a grpc.aio channel"
        )


def _register_call(transaction: TransactionContext, details: Any) -> str:
    """Return the id of an outgoing call."""
    method = details.method.decode() if isinstance(details.method, bytes) else details.method
    own_id = next((str(value) for key, value in details.metadata or () if key == CALL_ID_KEY), "")
    return transaction.register_call(method, own_id)


def _outgoing_metadata(
    transaction: TransactionContext, call_id: str, details: Any
) -> list[tuple[str, str | bytes]]:
    """Return the metadata of an outgoing call, with the transaction."""
    metadata: Metadata = details.metadata or ()
    kept = [
        (key, value) for key, value in metadata if key not in (XID_KEY, CALL_ID_KEY, SECRET_KEY)
    ]
    return [*kept, *transaction.headers(call_id).items()]


class _Details(NamedTuple):
    """The details of a synchronous call, with replaced metadata."""

    method: str
    timeout: float | None
    metadata: list[tuple[str, str | bytes]]
    credentials: Any
    wait_for_ready: bool | None
    compression: Any

    @classmethod
    def of(cls, details: Any, metadata: list[tuple[str, str | bytes]]) -> "_Details":
        return cls(
            details.method,
            details.timeout,
            metadata,
            details.credentials,
            getattr(details, "wait_for_ready", None),
            getattr(details, "compression", None),
        )
