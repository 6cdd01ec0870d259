"""Lets the methods of existing gRPC services join the transaction of their caller.

`joins` turns a method into a branch. A method can also add branches with `client.joined()`. In both
cases the coordinator registers the branch durably and calls the participant's Try.

Only unary methods can join, because the end of a stream would not show the caller that all branches
were added.
"""

import functools
import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import grpc

from trypact._action import Action, SagaAction, TccAction, TypedAction
from trypact._client.async_client import Client
from trypact._client.propagation import (
    TransactionContext,
    bind_transaction,
    current_transaction,
    extract,
)
from trypact._client.sync_client import SyncClient
from trypact._concurrency.threads import in_own_thread
from trypact._enums import Kind
from trypact.errors import (
    BranchRefused,
    CoordinatorUnavailable,
    InvalidRequest,
    NoTransaction,
    OutcomeUnknown,
    Overloaded,
    RequestRefused,
    TransactionCancelled,
    TransactionFailed,
    TrypactError,
    TryUnsettled,
)


def joins[MethodT: Callable[..., Any]](
    client: Client | SyncClient,
    action: TccAction[Any, Any] | SagaAction[Any, Any] | Action[Any, Any],
    *,
    kind: Kind | str | None = None,
    required: bool = True,
) -> Callable[[MethodT], MethodT]:
    """Make a gRPC service method a branch of its caller's transaction.

        class Inventory(InventoryServicer):
            @trypact.joins(client, RESERVE)
            async def Reserve(self, request, context): ...

    A call that carries a transaction becomes a branch of the action: the request is its payload,
    and the result of Try is the response. A call without a transaction is rejected, because its
    caller may have lost the transaction, and no rollback would undo the method's writes.

    The caller gets a TrypactError as a gRPC status whose details begin with its code:
    "BRANCH_REFUSED: ...".

    Args:
        client: registers the branch; a SyncClient for methods that are not coroutines.
        action: an Action whose request and result are the method's messages.
        kind: "tcc" or "saga". The default is "tcc", except for a SagaAction.
        required: reject calls without a transaction, with FAILED_PRECONDITION. If False, the
            method itself runs for these calls.

    Raises:
        TypeError: the client has the wrong type for the method, or the action is a string.
        InvalidRequest: `kind` is neither "tcc" nor "saga".

    >>> reserve = Action("inventory.reserve", request=dict, result=dict)
    >>> @joins(client, reserve, required=False)
    ... async def Reserve(request, context):
    ...     return {"pieces": 0}  # for calls without a transaction
    """
    if not isinstance(action, TypedAction):
        raise TypeError(f"action must be an Action with the method's messages, got {action!r}")
    if kind is None:
        kind = action.kind or Kind.TCC
    if kind not in (Kind.TCC, Kind.SAGA):
        raise InvalidRequest(f"kind must be tcc or saga, got {kind!r}")

    def decorated(method: MethodT) -> MethodT:
        is_async = inspect.iscoroutinefunction(method)
        required_type = Client if is_async else SyncClient
        if not isinstance(client, required_type):
            raise TypeError(
                f"{method.__qualname__} is {'' if is_async else 'not '}async, so client must be a "
                f"{required_type.__name__}, got {type(client).__name__}"
            )
        joined = _branch_method(client, action, kind, required, method)
        return cast("MethodT", bind_incoming(functools.update_wrapper(joined, method)))

    return decorated


def _branch_method(client: Any, action: Any, kind: Any, required: bool, method: Any) -> Any:
    """Return a method that adds a branch, or calls the original without a transaction."""

    async def branch(*arguments: Any) -> Any:
        if _without_transaction(required):
            return await method(*arguments)
        async with client.joined() as tx:
            return await tx.try_(action, arguments[-2], kind=kind)

    def sync_branch(*arguments: Any) -> Any:
        if _without_transaction(required):
            return method(*arguments)
        with client.joined() as tx:
            return tx.try_(action, arguments[-2], kind=kind)

    return branch if isinstance(client, Client) else sync_branch


def _without_transaction(required: bool) -> bool:
    if current_transaction() is None and required:
        raise NoTransaction(
            "this method needs a transaction; call it inside a transaction's block, over a channel "
            "with trypact.contrib.interceptors.ClientInterceptor; in another thread, make the "
            "call with contextvars.copy_context().run; to serve calls without a transaction, use "
            "joins(..., required=False)"
        )
    return current_transaction() is None


def bind_incoming(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of (..., request, context) so that it runs in its caller's transaction."""
    bind = _bind_async if inspect.iscoroutinefunction(method) else _bind_sync
    return functools.update_wrapper(bind(method), method)


def _bind_async(method: Any) -> Any:
    async def serve_in_transaction(*arguments: Any) -> Any:
        context = arguments[-1]
        try:
            with _incoming_call(context) as transaction:
                response = await method(*arguments)
                if end := _end_of_call(transaction, context):
                    await (end() if inspect.iscoroutinefunction(end) else in_own_thread(end))
                return response
        except TrypactError as error:
            return await context.abort(*status_of(error))

    return serve_in_transaction


def _bind_sync(method: Any) -> Any:
    def serve_in_transaction(*arguments: Any) -> Any:
        context = arguments[-1]
        try:
            with _incoming_call(context) as transaction:
                response = method(*arguments)
                if end := _end_of_call(transaction, context):
                    if inspect.iscoroutinefunction(end):
                        raise InvalidRequest(
                            "a synchronous method joined with a Client; use a SyncClient"
                        )
                    end()
                return response
        except TrypactError as error:
            return context.abort(*status_of(error))

    return serve_in_transaction


@contextmanager
def _incoming_call(context: Any) -> Iterator[TransactionContext | None]:
    """Make the transaction of a call the current one, and yield it if this wrapper must end it.

    A method with `joins` can run behind the interceptor, or be called by another method. It then
    continues the run of the outer wrapper, because a second run would reuse the ids of branches.
    """
    transaction = extract(context.invocation_metadata())
    if transaction is not None and transaction.is_same_call(current_transaction()):
        yield None
        return
    try:
        with bind_transaction(transaction):
            yield transaction
    finally:
        if transaction is not None:
            transaction.has_ended = True


def _end_of_call(transaction: TransactionContext | None, context: Any) -> Callable[[], Any] | None:
    """Return the function that ends the call, if a block has joined it and its status is OK.

    Raises TryUnsettled if a Try or call of the method has no result.
    """
    if transaction is None:
        return None
    transaction.has_ended = True
    if reasons := transaction.obstacles():
        raise TryUnsettled(
            f"call {transaction.call_id} of transaction {transaction.xid}: {reasons}"
        )
    # A synchronous method of a `grpc.aio` server has a context without `code`.
    status = context.code() if hasattr(context, "code") else None
    return transaction.end if status in (None, grpc.StatusCode.OK) else None


# The first match applies. After UNKNOWN, UNAVAILABLE and DEADLINE_EXCEEDED the caller's transaction
# cannot be confirmed, because the call may have added branches.
_CODES: tuple[tuple[tuple[type[TrypactError], ...], grpc.StatusCode], ...] = (
    ((TryUnsettled,), grpc.StatusCode.UNKNOWN),
    ((TransactionFailed,), grpc.StatusCode.INTERNAL),
    ((RequestRefused, BranchRefused, TransactionCancelled), grpc.StatusCode.FAILED_PRECONDITION),
    ((Overloaded,), grpc.StatusCode.RESOURCE_EXHAUSTED),
    ((CoordinatorUnavailable,), grpc.StatusCode.UNAVAILABLE),
    ((OutcomeUnknown,), grpc.StatusCode.DEADLINE_EXCEEDED),
    ((TrypactError,), grpc.StatusCode.INTERNAL),
)


def status_of(error: TrypactError) -> tuple[grpc.StatusCode, str]:
    """Return the gRPC status and details for an error."""
    code = next(code for kinds, code in _CODES if isinstance(error, kinds))
    name = error.code or re.sub(r"(?<=[a-z])(?=[A-Z])", "_", type(error).__name__).upper()
    return code, f"{name}: {error}"
