"""Calls the shop's services from the command line."""

from collections.abc import Callable
from typing import Any

from trypact_shop.cli.errors import from_rpc_error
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
    import grpc

    participant = "order" if service == "return" else service
    endpoint = endpoint_of(participant)
    with grpc.insecure_channel(endpoint) as channel:
        send: Callable[..., Any] = getattr(_stub(service, channel), method)
        try:
            return send(request, timeout=TIMEOUT_S)
        except grpc.RpcError as error:
            request_id = getattr(request, "request_id", "")
            raise from_rpc_error(error, what, participant, endpoint, request_id) from None


def _stub(service: str, channel: Any) -> Any:
    from importlib import import_module

    module = import_module(f"trypact_shop.v1.{service}_pb2_grpc")
    return getattr(module, f"{service.capitalize()}ServiceStub")(channel)
