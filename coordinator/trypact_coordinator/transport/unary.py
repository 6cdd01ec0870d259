"""Unary gRPC calls to participants that do not serve CallStream."""

from typing import Any

from google.protobuf.message import DecodeError
from trypact.protocol.channels import AsyncChannel
from trypact.protocol.metadata import Metadata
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


class Unary:
    """The unary methods of one endpoint.

    Args:
        channel: the connection to the endpoint.
        metadata: sent with each call.
    """

    def __init__(self, channel: AsyncChannel, metadata: Metadata) -> None:
        self._metadata = metadata
        # `call` deserializes, because gRPC would log a traceback for each invalid response.
        self._methods = {
            operation: channel.unary_unary(
                f"/{wire.SERVICE}/{operation.name.capitalize()}",
                request_serializer=request.SerializeToString,
                response_deserializer=None,
            )
            for operation, (request, _) in _MESSAGES.items()
        }

    async def call(self, call: Call) -> Answer:
        """Send a call and return its answer. Raises AioRpcError."""
        request_type, response_type = _MESSAGES[call.operation]
        request = request_type()
        wire.write_call(request.call, call)
        if call.operation is Operation.DELIVER:
            request.decision = call.decision.value
        data = await self._methods[call.operation](
            request, timeout=call.timeout_ms / 1_000, metadata=self._metadata
        )
        try:
            answer = response_type.FromString(data).answer
        except DecodeError:
            return wire.undecodable(data, response_type.DESCRIPTOR.name)
        return wire.decode(answer)
