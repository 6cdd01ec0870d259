"""Calls a participant without a coordinator."""

from collections.abc import AsyncIterator
from typing import Any

import grpc
from trypact._participant.grpc import call_key
from trypact.v1 import (
    participant_pb2,
    participant_pb2_grpc,
    transaction_pb2,
)


async def call(endpoint: str, method: str, key: str | None) -> None:
    """Call a method of a participant as a stranger. Raises AioRpcError."""
    body = participant_pb2.BranchCall(
        xid="x",
        branch_id="b",
        kind=transaction_pb2.BRANCH_KIND_TCC,
        action="bank.freeze",
        payload=b'{"amount": 1}',
        attempt=1,
    )
    metadata = () if key is None else ((call_key.CALL_KEY, key),)

    async def requests() -> AsyncIterator[participant_pb2.CallStreamRequest]:
        item = participant_pb2.CallStreamRequest.Item(
            operation=transaction_pb2.OPERATION_CANCEL, call=body
        )
        yield participant_pb2.CallStreamRequest(items=[item])

    async with grpc.aio.insecure_channel(endpoint) as channel:
        stub: Any = participant_pb2_grpc.ParticipantServiceStub(channel)
        if method == "CallStream":
            async for _ in stub.CallStream(requests(), metadata=metadata):
                pass
        else:
            request = getattr(participant_pb2, f"{method}Request")()
            if hasattr(request, "call"):
                request.call.CopyFrom(body)
            await getattr(stub, method)(request, metadata=metadata)
