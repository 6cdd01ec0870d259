"""Unary gRPC calls to participants that do not serve CallStream."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from google.protobuf.message import DecodeError
from trypact._shared.protocol.channels import AsyncChannel
from trypact._shared.protocol.metadata import Metadata
from trypact.v1 import participant_pb2

from trypact_coordinator.core.events import Answer
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.transport import wire

_MESSAGES: dict[Operation, tuple[Any, Any]] = {
    Operation.TRY: (participant_pb2.TryRequest, participant_pb2.TryResponse),
    Operation.CONFIRM: (participant_pb2.ConfirmRequest, participant_pb2.ConfirmResponse),
    Operation.CANCEL: (participant_pb2.CancelRequest, participant_pb2.CancelResponse),
    Operation.DELIVER: (participant_pb2.DeliverRequest, participant_pb2.DeliverResponse),
}


async def call_unary(
    connect: Callable[[], Awaitable[AsyncChannel]], metadata: Metadata, call: Call
) -> Answer:
    """Send a call and return its answer. Raises AioRpcError and TimeoutError.

    Args:
        connect: returns the channel to the endpoint.
        metadata: sent with the call.
        call: its timeout includes the time of `connect`.
    """
    request_type, response_type = _MESSAGES[call.operation]
    request = request_type()
    wire.write_call(request.call, call)
    if call.operation is Operation.DELIVER:
        request.decision = call.decision.value
    loop = asyncio.get_running_loop()
    times_out_at = loop.time() + call.timeout_ms / 1_000
    async with asyncio.timeout_at(times_out_at):
        channel = await connect()
    # Without a deserializer, because gRPC would log a traceback for each invalid response.
    path = f"/{wire.SERVICE}/{call.operation.name.capitalize()}"
    method = channel.unary_unary(path, request_type.SerializeToString, None)
    data = await method(request, timeout=times_out_at - loop.time(), metadata=metadata)
    try:
        answer = response_type.FromString(data).answer
    except DecodeError:
        return wire.undecodable(data, response_type.DESCRIPTOR.name)
    return wire.decode(answer)
