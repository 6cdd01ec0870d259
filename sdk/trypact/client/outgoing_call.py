"""Calls that propagate the current transaction to another service, through any client.

The interceptors of `trypact.contrib.interceptors` use these names for gRPC.
"""

import inspect
from collections.abc import MutableMapping
from contextlib import AbstractContextManager
from typing import Any, Self

import grpc

from trypact.client._propagation import (
    CALL_ID_KEY,
    KEYS,
    XID_KEY,
    ExplicitId,
    Scope,
    TransactionContext,
    bind_scope,
    current_scope,
    reject_in_handler,
)
from trypact.errors import InvalidRequest


class OutgoingCall:
    """The headers and the status of a call to a service that joins the transaction.

    `begin` and `Transaction.outgoing` return it. The block commits only if the call has a status,
    and after a success only if the service has joined. To repeat the call, use `write_headers` for
    each request: the service then adds the same branches.

    >>> async with client.transaction("order", xid="order-41"):
    ...     call = await OutgoingCall.begin("inventory/reserve")
    ...     print(sorted(call.headers), call.headers["trypact-call"])
    ...     # ... response = await http.post(url, headers=call.headers) ...
    ...     call.set_status(404)
    ['trypact-call', 'trypact-run', 'trypact-xid'] reserve
    """

    def __init__(self, transaction: TransactionContext | None, name: str) -> None:
        scope = current_scope()
        if not scope.is_outside:
            reject_in_handler()
        self._transaction = transaction
        self._name = name
        self._id = ""
        if transaction is None:
            return
        if not _is_id(name.rpartition("/")[2]):
            raise InvalidRequest(
                f"name: is {name!r}; allowed: visible ASCII after the last slash, such as "
                "'inventory/reserve'"
            )
        # Before Begin, whose replies come in any order: each run must give a call the same id.
        # A worker thread has no current transaction, and passes that of its block.
        if scope.explicit_id is not None and scope.transaction in (transaction, None):
            self._id = _register_with_id(transaction, name, scope.explicit_id)
        else:
            self._id = transaction.register_call(name)

    @classmethod
    async def begin(cls, name: str = "call") -> Self:
        """Begin a call in the current transaction. Outside of one, the call carries nothing.

        Begin it outside of the client's retries, so that they are one call.

        Args:
            name: the called method, "inventory/reserve". The last part becomes the call's id, with
                a number if an earlier call has the same name.

        Raises NoTransaction in a participant's handler, InvalidRequest after the end of the block,
        and the errors of beginning the transaction.
        """
        transaction = current_scope().transaction
        call = cls(transaction, name)
        if inspect.isawaitable(begun := _begin(transaction)):
            await begun
        return call

    @classmethod
    def begin_sync(cls, name: str = "call") -> Self:
        """Begin a call of a synchronous client; see `begin`."""
        transaction = current_scope().transaction
        call = cls(transaction, name)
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
        return f"<OutgoingCall {self._id} of {self._transaction.xid}>"

    @property
    def headers(self) -> dict[str, str]:
        """The headers to send, as a new dict. With tokens, `trypact-secret` is one of them."""
        return {} if self._transaction is None else self._transaction.headers(self._id)

    def write_headers(self, headers: MutableMapping[str, Any]) -> None:
        """Add the call's headers to those of a request, in place of any others of trypact.

        A service may have copied such headers from its incoming request. They are removed even
        outside of a transaction, so that the incoming call cannot travel on. The call then needs a
        status for this request, even if an earlier request has had one.

        Raises InvalidRequest after the end of the block, or if the request tries to choose its id
        with the header `trypact-call`.
        """
        if self._transaction is not None:
            self._transaction.start_request(self._id, self._name)
        present = {name.lower() for name in headers}
        if self._transaction is not None and CALL_ID_KEY in present and XID_KEY not in present:
            raise InvalidRequest(
                f"headers: {CALL_ID_KEY} cannot choose the id of a call, because it may come from "
                "an incoming request; to repeat a call, make it inside `trypact.call_id(...)`"
            )
        for name in [name for name in headers if name.lower() in KEYS]:
            del headers[name]
        headers.update(self.headers)

    def set_status(self, status: int | grpc.StatusCode) -> None:
        """Record the HTTP or gRPC status of the response, after its body has arrived.

        After 408, 5xx, UNAVAILABLE and similar statuses the call may or may not have run, so the
        block does not commit. Record no status if a fallback replaces the response, and 0 if its
        body has broken off after you have recorded a status.
        """
        if self._transaction is not None:
            status_or_name = status.name if isinstance(status, grpc.StatusCode) else status
            self._transaction.set_call_status(self._id, status_or_name)

    def track(self, future: Any) -> None:
        """Record the status of a synchronous gRPC call or its future, as soon as it is done."""
        if self._transaction is not None:
            self._transaction.track_call(self._id, future)


def outside() -> AbstractContextManager[None]:
    """Return a context in which calls carry no transaction.

    Use it for a service that does not join, such as a price list or a third party. It also works in
    a participant's handler. No Cancel undoes the effects of these calls.

    >>> async with client.transaction("order"):
    ...     with trypact.outside():
    ...         call = await OutgoingCall.begin("prices/get")
    >>> call.headers
    {}
    """
    return bind_scope(Scope(is_outside=True))


def call_id(id: str) -> AbstractContextManager[None]:  # noqa: A002
    """Return a context whose calls have one id, so that they are one call and its repetitions.

    The service adds its branches once, however often the call arrives. Also give a call an id if
    its position among the calls of the same name can differ between two runs. After a
    successful response, a further call in the same context raises InvalidRequest.

    Args:
        id: visible ASCII without a slash. Never take it from an incoming request.

    >>> async with client.transaction("order"):
    ...     with trypact.call_id("payment"):
    ...         calls = [await OutgoingCall.begin("wallet/debit") for _ in range(2)]
    ...     calls[1].set_status(404)
    >>> [call.headers["trypact-call"] for call in calls]
    ['payment', 'payment']
    """
    if not isinstance(id, str) or not _is_id(id):
        raise InvalidRequest(f"id: is {id!r}; allowed: visible ASCII without a slash")
    return bind_scope(current_scope()._replace(explicit_id=ExplicitId(id)))


def _register_with_id(transaction: TransactionContext, name: str, explicit: ExplicitId) -> str:
    """Register a call or its repetition. If it is rejected, it prevents the commit."""
    follows_success = transaction.has_succeeded(explicit.taken)
    explicit.taken = transaction.register_call(name, explicit.value)
    if follows_success:
        raise InvalidRequest(
            f"call_id: the call {explicit.value!r} has succeeded, and a further call in its "
            "context would count as a repetition; allowed: a context and an id for each call"
        )
    return explicit.taken


def _is_id(text: str) -> bool:
    """Return whether a text can be a part of a call's id, which is the value of a header."""
    return text.isascii() and text.isprintable() and text.split() == [text] and "/" not in text


def _begin(transaction: TransactionContext | None) -> Any:
    """Begin the transaction at the coordinator if necessary. The result may be awaitable."""
    if transaction is None or transaction.begin is None:
        return None
    return transaction.begin()
