"""Outgoing calls over HTTP, or another protocol with headers, that propagate a transaction.

For gRPC, `trypact.contrib.interceptors` does this automatically.
"""

from trypact.client._propagation import TransactionContext
from trypact.errors import InvalidRequest


class OutgoingCall:
    """The headers and the status of a call to a service that joins the transaction.

    Returned by `Transaction.outgoing`. The block does not commit without a status. To repeat the
    call, send the same headers again: the service then adds the same branches.

    >>> async with client.transaction("order", xid="order-41") as tx:
    ...     call = await tx.outgoing("inventory/reserve")
    ...     print(call.headers)
    ...     # ... response = await http.post(url, headers=call.headers) ...
    ...     call.set_status(200)
    {'trypact-xid': 'order-41', 'trypact-call': 'reserve'}
    """

    def __init__(self, transaction: TransactionContext, name: str) -> None:
        last = name.rpartition("/")[2]
        # It becomes the value of a header.
        if not (last.isascii() and last.isprintable() and last.split() == [last]):
            raise InvalidRequest(
                f"name: is {name!r}; allowed: visible ASCII after the last slash, such as "
                "'inventory/reserve'"
            )
        self._transaction = transaction
        self._id = transaction.register_call(name)

    def __repr__(self) -> str:
        return f"<OutgoingCall {self._id} of {self._transaction.xid}>"

    @property
    def headers(self) -> dict[str, str]:
        """The headers to send, as a new dict. With tokens, `trypact-secret` is one of them."""
        return self._transaction.headers(self._id)

    def set_status(self, status: int) -> None:
        """Record the HTTP status of the response.

        After 408 and 5xx the call may or may not have run, so the block does not commit.
        """
        self._transaction.set_call_status(self._id, status)
