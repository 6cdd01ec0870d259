"""Calls the shop's services from the command line."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from trypact_shop.cli.errors import USE_KEYS, Failure, from_rpc_error
from trypact_shop.runtime.endpoints import endpoint_of

# How long a command waits for an answer, in seconds: longer than a transaction may take.
TIMEOUT_S = 60.0


def call(service: str, method: str, request: Any, what: str) -> Any:
    """Call one method of a participant's own service.

    Args:
        service: "order" for OrderService. The participant has the same name, except for "return".
        method: "GetOrder".
        request: its request.
        what: what did not work if it fails, as "order 17 cannot be shown".

    Raises Failure.
    """
    participant = "order" if service == "return" else service
    request_id = getattr(request, "request_id", "")
    with connected(participant, endpoint_of(participant), what, request_id) as channel:
        return getattr(_stub(service, channel), method)(request, timeout=TIMEOUT_S)


@contextmanager
def connected(participant: str, endpoint: str, what: str, request_id: str = "") -> Iterator[Any]:
    """Open a channel with the operator's key. Raises Failure, also for failed calls."""
    import grpc

    from trypact_shop.access import OPERATOR
    from trypact_shop.contracts.errors import Invalid
    from trypact_shop.credentials.keys import load_keys, with_key

    try:
        keys = load_keys(OPERATOR)
    except Invalid as error:
        raise Failure(what, f"the operator's keys cannot be read: {error.why}", USE_KEYS) from None
    with grpc.insecure_channel(endpoint) as channel:
        try:
            yield with_key(channel, keys, participant)
        except grpc.RpcError as error:
            raise from_rpc_error(error, what, participant, endpoint, request_id) from None


def _stub(service: str, channel: Any) -> Any:
    from importlib import import_module

    module = import_module(f"trypact_shop.v1.{service}_pb2_grpc")
    return getattr(module, f"{service.capitalize()}ServiceStub")(channel)
