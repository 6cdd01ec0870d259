"""Sends requests to the embedded coordinator of this process, without a socket.

It serves every client and participant of the process that has its address, including those that
the application creates itself. Failures have the statuses of gRPC, so `rpc.py` retries them alike.
Between two terms of that coordinator, requests go to the address, and so reach another worker.
"""

import asyncio
from concurrent.futures import Future
from typing import Any

from google.protobuf.message import Message
from google.rpc import status_pb2

from trypact._client.execute_stream import TIMED_OUT, failure_of_status
from trypact._client.routes import Embedded
from trypact._client.rpc import RpcFailure, SendRequest, failure_from_error
from trypact._shared.protocol.channels import Connector
from trypact._shared.protocol.metadata import TokenFileUnreadable, token_metadata

# The coordinator ends a request at its timeout. A caller waits this much longer, in case the
# coordinator's thread has stopped.
_MARGIN_S = 1.0


async def send_locally(coordinator: Embedded, send: SendRequest, connector: Connector) -> Any:
    """Return the response or an RpcFailure; None if the request needs a connection."""
    reply = _submit(coordinator, send, connector)
    if not isinstance(reply, Future):
        return reply
    try:
        async with asyncio.timeout(send.timeout + _MARGIN_S):
            return _decoded(send, await asyncio.wrap_future(reply))
    except TimeoutError:
        return TIMED_OUT


def send_locally_blocking(coordinator: Embedded, send: SendRequest, connector: Connector) -> Any:
    """Do the same as `send_locally` on a thread without an event loop."""
    reply = _submit(coordinator, send, connector)
    if not isinstance(reply, Future):
        return reply
    try:
        return _decoded(send, reply.result(send.timeout + _MARGIN_S))
    except TimeoutError:
        return TIMED_OUT


def _submit(
    coordinator: Embedded, send: SendRequest, connector: Connector
) -> Future[Message | bytes] | RpcFailure | None:
    try:
        metadata = connector.metadata(token_metadata())
    except TokenFileUnreadable as error:
        return failure_from_error(error)
    reply = coordinator.submit(
        send.rpc.path, send.request, metadata, send.timeout, connector.on_headers
    )
    if reply is None and (problem := coordinator.problem):
        return RpcFailure("UNAVAILABLE", problem, unsent=True)
    return reply


def _decoded(send: SendRequest, reply: Message | bytes) -> Any:
    if isinstance(reply, status_pb2.Status):
        return failure_of_status(reply.SerializeToString())
    return send.rpc.response.FromString(reply) if isinstance(reply, bytes) else reply
