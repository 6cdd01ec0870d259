"""Calls that propagate the current transaction to another service, through any client.

The modules of `trypact.contrib` use these names for gRPC, httpx and requests.
"""

import inspect
from collections.abc import MutableMapping
from contextlib import AbstractContextManager
from typing import Any, Self

import grpc

from trypact._client.propagation import (
    CallState,
    ExplicitId,
    Scope,
    TransactionContext,
    bind_scope,
    current_scope,
    reject_in_handler,
    remove_headers,
)
from trypact.errors import InvalidRequest


class OutgoingCall:
    """The headers and the status of a call to a service that joins the transaction.

    `begin` and `Transaction.outgoing` return it. Unless the call is optional, the block commits
    only if the call has succeeded and its service has joined. To retry the call, use
    `write_headers` for each request: the service then adds the same branches.

    >>> async with client.transaction("order", xid="order-41", requires=["inventory"]):
    ...     call = await OutgoingCall.begin("inventory/reserve")
    ...     async with client.joined(call.headers.items()) as tx:  # in the called service
    ...         held = await tx.try_("inventory.reserve", {"pieces": 1})
    ...     call.set_status(200)
    >>> sorted(call.headers), call.headers["trypact-call"]
    (['trypact-call', 'trypact-run', 'trypact-xid'], 'reserve')
    """

    def __init__(
        self, transaction: TransactionContext | None, name: str, description: str = ""
    ) -> None:
        scope = current_scope()
        if not scope.is_outside:
            reject_in_handler()
        self._transaction = transaction
        if transaction is None:
            self._state = CallState("", name, is_optional=False)
            return
        if not _is_id(name.rpartition("/")[2]):
            raise InvalidRequest(
                "name must have only visible ASCII characters after its last slash, such as "
                f"'inventory/reserve', got {name!r}"
            )
        # A worker thread has no current transaction, and passes that of its block.
        if scope.transaction not in (transaction, None):
            scope = Scope()
        # The call is registered before the Begin request is awaited. Concurrent calls resume from
        # that wait in any order, and each run must give a call the same id.
        self._state = _register(transaction, scope, name, description)

    @classmethod
    async def begin(cls, name: str = "call", *, description: str = "") -> Self:
        """Begin a call in the current transaction. Outside of one, the call carries nothing.

        Begin it outside of the HTTP or gRPC client's retry loop, so that all retries count as one
        call. Use `begin` with an asynchronous client, and `begin_sync` with a blocking client.

        Args:
            name: the called method, "inventory/reserve". The last part becomes the call's id, with
                a number if an earlier call has the same name.
            description: replaces the name in errors: "POST /reservations".

        Returns:
            The call. Send its `headers`, and pass the response's status to its `set_status`.

        Raises:
            NoTransaction: it is called in a participant's handler.
            InvalidRequest: the name is invalid, the initiator's block has no `requires` or has
                ended, or `begin_sync` has to start a transaction that a `Client` opened.
            TrypactError: the transaction could not be started on the coordinator.
        """
        transaction = current_scope().transaction
        call = cls(transaction, name, description)
        if inspect.isawaitable(begun := _begin(transaction)):
            await begun
        return call

    @classmethod
    def begin_sync(cls, name: str = "call", *, description: str = "") -> Self:
        """Begin a call in the current transaction. Outside of one, the call carries nothing.

        Begin it outside of the HTTP or gRPC client's retry loop, so that all retries count as one
        call. Use `begin` with an asynchronous client, and `begin_sync` with a blocking client.

        Args:
            name: the called method, "inventory/reserve". The last part becomes the call's id, with
                a number if an earlier call has the same name.
            description: replaces the name in errors: "POST /reservations".

        Returns:
            The call. Send its `headers`, and pass the response's status to its `set_status`.

        Raises:
            NoTransaction: it is called in a participant's handler.
            InvalidRequest: the name is invalid, the initiator's block has no `requires` or has
                ended, or `begin_sync` has to start a transaction that a `Client` opened.
            TrypactError: the transaction could not be started on the coordinator.
        """
        transaction = current_scope().transaction
        call = cls(transaction, name, description)
        if transaction is not None and inspect.iscoroutine(begun := _begin(transaction)):
            begun.close()
            raise InvalidRequest(
                f"transaction {transaction.xid} was opened by a Client, and this call is "
                "synchronous; open it with SyncClient, or make the call with an asynchronous client"
            )
        return call

    def __repr__(self) -> str:
        if self._transaction is None:
            return "<OutgoingCall without a transaction>"
        return f"<OutgoingCall {self._state.id} of {self._transaction.xid}>"

    @property
    def headers(self) -> dict[str, str]:
        """The headers to send, as a new dict. With tokens, `trypact-secret` is one of them."""
        return {} if self._transaction is None else self._transaction.headers(self._state.id)

    def write_headers(self, headers: MutableMapping[str, Any]) -> None:
        """Add the call's headers to those of a request, in place of any others of trypact.

        A service may have copied such headers from its incoming request. They are removed even
        outside of a transaction, so that the incoming call is not forwarded. The call then needs a
        status for this request, even if an earlier request had a status.

        Raises:
            InvalidRequest: the transaction's block has ended.
        """
        if self._transaction is not None:
            self._transaction.start_request(self._state)
        remove_headers(headers)
        headers.update(self.headers)

    def set_status(self, status: int | grpc.StatusCode) -> None:
        """Record the HTTP or gRPC status of the response, after its body has arrived.

        The last status counts, and a status below 400 is a success. Record no status if a fallback
        replaces the response, and 0 if reading the body fails after you have recorded a status.
        """
        self._state.status = status.name if isinstance(status, grpc.StatusCode) else int(status)

    def track(self, future: Any) -> None:
        """Record the status of a synchronous gRPC call or its future, as soon as it is done."""
        self._state.future = future


def optional() -> AbstractContextManager[None]:
    """Return a context whose calls may fail without preventing the commit.

    Use it if the block is complete without the call, as an order is without its loyalty points. A
    call that succeeds still needs its receipt. The transaction is still cancelled if a participant
    refuses, or if a failed call has left branches.

    >>> async with client.transaction("order", requires=["inventory"]) as tx:
    ...     held = await tx.try_("inventory.reserve", {"pieces": 1})
    ...     with trypact.optional():
    ...         call = await OutgoingCall.begin("points/add")
    ...     call.set_status(503)
    >>> tx.outcome.confirmed
    True
    """
    return _ChangedScope(is_optional=True)


def outside() -> AbstractContextManager[None]:
    """Return a context in which calls carry no transaction.

    Use it for a service that does not join, such as a price list or a third party. It also works in
    a participant's handler. No Cancel undoes the effects of these calls.

    >>> async with client.transaction("order", requires=[]):
    ...     with trypact.outside():
    ...         call = await OutgoingCall.begin("prices/get")
    >>> call.headers
    {}
    """
    return bind_scope(Scope(is_outside=True))


def call_id(id: str) -> AbstractContextManager[None]:  # noqa: A002
    """Return a context whose calls have one id, so that they count as one call and its retries.

    The service adds its branches once, however often the call arrives. Also give a call an id if
    its position among the calls of the same name can differ between two runs. After a
    successful response, a further call in the same context raises InvalidRequest.

    Args:
        id: visible ASCII without a slash. Never take it from an incoming request.

    >>> async with client.transaction("order", requires=[]):
    ...     with trypact.call_id("points"), trypact.optional():
    ...         calls = [await OutgoingCall.begin("points/add") for _ in range(2)]
    ...     calls[1].set_status(404)
    >>> [call.headers["trypact-call"] for call in calls]
    ['points', 'points']
    """
    if not isinstance(id, str) or not _is_id(id):
        raise InvalidRequest(f"id must be visible ASCII without a slash, got {id!r}")
    return _ChangedScope(explicit_id=ExplicitId(id))


class _ChangedScope(AbstractContextManager[None]):
    """Changes fields of the scope that is current when it is entered.

    Unlike the result of `contextmanager`, it is no decorator, which would silently have no effect
    on a coroutine function.
    """

    def __init__(self, **fields: Any) -> None:
        self._fields = fields

    def __enter__(self) -> None:
        self._bound = bind_scope(current_scope()._replace(**self._fields))
        self._bound.__enter__()

    def __exit__(self, *error: object) -> None:
        self._bound.__exit__(None, None, None)


def _register(transaction: TransactionContext, scope: Scope, method: str, name: str) -> CallState:
    """Register a call, or the retry of a call with an explicit id."""
    explicit = scope.explicit_id
    if explicit is None:
        return transaction.register_call(method, name=name, is_optional=scope.is_optional)
    if explicit.call is not None and explicit.call.has_succeeded:
        transaction.reject_call(
            explicit.call.id,
            f"the call {explicit.value!r} has succeeded, and a further call in its call_id context "
            "would count as a retry; give each call its own context and id",
        )
    explicit.call = transaction.register_call(
        method, explicit.value, name=name, is_optional=scope.is_optional
    )
    return explicit.call


def _is_id(text: str) -> bool:
    """Return whether a text can be a part of a call's id, which is the value of a header."""
    return text.isascii() and text.isprintable() and text.split() == [text] and "/" not in text


def _begin(transaction: TransactionContext | None) -> Any:
    """Begin the transaction at the coordinator if necessary. The result may be awaitable."""
    if transaction is None or transaction.begin is None:
        return None
    return transaction.begin()
