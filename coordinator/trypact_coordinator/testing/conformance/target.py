"""Calls the participant under test: over gRPC, or in this process."""

import asyncio
from collections.abc import Collection, Sequence
from enum import IntEnum
from typing import Any, NamedTuple, Protocol, runtime_checkable

import grpc
import grpc.aio
from trypact._shared.protocol.channels import connect_timeout
from trypact._shared.testing.calls import Call
from trypact._shared.testing.conformance import LocalParticipant
from trypact.v1 import participant_pb2, participant_pb2_grpc

from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.transaction import Decision, Failure, Kind, Operation
from trypact_coordinator.ports import FenceRequest
from trypact_coordinator.transport import fence_wire, wire

# Time limit of one call.
CALL_TIMEOUT_S = 5.0
_OPTIONS = (
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    # Otherwise a new channel could share a connection from before a restart.
    ("grpc.use_local_subchannel_pool", 1),
    # Reconnects quickly after a restart.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
    connect_timeout(round(CALL_TIMEOUT_S * 1000)),
)


class Unreachable(Exception):
    """The participant does not accept connections at its address."""


class Description(NamedTuple):
    """The facts that a participant in Python reports about an action."""

    # The operations whose handlers receive batches.
    batch_operations: Collection[Operation] = ()
    # The operations that change the row of a counter; none for other actions.
    counter_operations: Collection[Operation] = ()
    is_on_sqlite: bool = False
    # Why the request has failed, in which case the other fields are unknown.
    error: str = ""

    def is_empty(self, operation: Operation) -> bool:
        """Whether the action is a counter that writes nothing in an operation."""
        return bool(self.counter_operations) and operation not in self.counter_operations


def _description_of(response: participant_pb2.DescribeResponse) -> Description:
    return Description(
        [each for each in Operation if wire_number(each) in response.batch_operations],
        [each for each in Operation if wire_number(each) in response.counter_operations],
        response.is_on_sqlite,
    )


def missing_description(answer: Unknown) -> Description:
    """Convert the failure of Describe, which is no error if the participant lacks that method."""
    if answer.failure is not Failure.NO_HANDLER:
        return Description(error=answer.error or "no reason")
    return Description()


class Target(Protocol):
    """A participant that can be called like the coordinator does."""

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        """Send one call. Never raises: errors become Unknown."""
        ...

    async def call_fence[AnswerT](self, request: FenceRequest[AnswerT]) -> AnswerT | Unknown:
        """Send a request to the fence. Never raises: errors become Unknown."""
        ...

    async def describe(self, action: str, kind: Kind) -> Description:
        """Return the participant's description of an action. Never raises."""
        ...

    async def wait_ready(self, seconds: float) -> None:
        """Wait until the participant accepts calls. Raises Unreachable."""
        ...

    async def close(self) -> None:
        """Close the connection."""
        ...


@runtime_checkable
class StreamTarget(Protocol):
    """A participant that receives several calls in one message, and forms its own batches."""

    async def call_together(
        self, operation: Operation, bodies: Sequence[participant_pb2.BranchCall]
    ) -> list[Answer]:
        """Send calls of different transactions. Never raises: errors become Unknown."""
        ...


@runtime_checkable
class BatchTarget(Protocol):
    """A participant whose batches are formed by its caller."""

    def has_announced_batches(self, action: str, kind: Kind, operation: Operation) -> bool:
        """Whether the response to an earlier call has shown that its handler accepts batches."""
        ...

    async def call_batch(
        self, operation: Operation, bodies: Sequence[participant_pb2.BranchCall]
    ) -> list[Answer | None]:
        """Send a batch. Never raises: a call without a success or a refusal gets None."""
        ...


def wire_number(member: IntEnum) -> Any:
    """Return an enum of the core, typed as Any because each generated enum has its own type."""
    return member


def _decision_of(operation: Operation) -> Decision:
    return Decision.CONFIRM if operation is Operation.DELIVER else Decision.UNDECIDED


class RemoteTarget:
    """A participant in any language at an address, called over gRPC."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._open_channel()

    def _open_channel(self) -> None:
        self._channel = grpc.aio.insecure_channel(self.endpoint, options=_OPTIONS)
        self._stub: Any = participant_pb2_grpc.ParticipantServiceStub(self._channel)

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        name = operation.name.capitalize()
        request = getattr(participant_pb2, f"{name}Request")(call=body)
        if operation is Operation.DELIVER:
            request.decision = wire_number(Decision.CONFIRM)
        try:
            reply = await getattr(self._stub, name)(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return wire.from_exception(error)
        return wire.decode(reply.answer)

    async def call_together(
        self, operation: Operation, bodies: Sequence[participant_pb2.BranchCall]
    ) -> list[Answer]:
        request = participant_pb2.CallStreamRequest()
        decision = wire_number(_decision_of(operation))
        for body in bodies:
            request.items.add(operation=wire_number(operation), call=body, decision=decision)
        answers: dict[str, Answer] = {}
        try:
            async for reply in self._stub.CallStream([request], timeout=CALL_TIMEOUT_S):
                answers |= {item.xid: wire.decode(item.answer) for item in reply.items}
        except grpc.aio.AioRpcError as error:
            return [wire.from_exception(error)] * len(bodies)
        missing = Unknown("the stream has ended without a response", Failure.UNREACHABLE)
        return [answers.get(body.xid, missing) for body in bodies]

    async def call_fence[AnswerT](self, request: FenceRequest[AnswerT]) -> AnswerT | Unknown:
        method: Any = self._channel.unary_unary(fence_wire.path_of(request), None, None)
        data = fence_wire.message_of(request).SerializeToString()
        try:
            return fence_wire.answer_of_message(request, await method(data, timeout=CALL_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            return wire.from_exception(error)

    async def describe(self, action: str, kind: Kind) -> Description:
        request = participant_pb2.DescribeRequest(action=action, kind=wire_number(kind))
        try:
            response = await self._stub.Describe(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return missing_description(wire.from_exception(error))
        if response.HasField("error"):
            return missing_description(wire.from_error(response.error))
        return _description_of(response)

    async def wait_ready(self, seconds: float) -> None:
        """Wait for a new connection, because a channel stays READY until it notices a loss."""
        await self.close()
        self._open_channel()
        try:
            async with asyncio.timeout(seconds):
                await self._channel.channel_ready()
        except TimeoutError:
            raise Unreachable(
                f"no gRPC server accepts connections at {self.endpoint} within {seconds:g} s; "
                "start the participant, or pass the address that it listens on"
            ) from None

    async def close(self) -> None:
        await self._channel.close(None)


class LocalTarget:
    """A participant in this process, without a socket."""

    def __init__(self, participant: LocalParticipant) -> None:
        self._participant = participant

    async def call_fence[AnswerT](self, request: FenceRequest[AnswerT]) -> AnswerT | Unknown:
        response = await self._participant.call_fence(fence_wire.message_of(request))
        return fence_wire.answer_of_message(request, response.SerializeToString())

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        (answer,) = await self.call_together(operation, [body])
        return answer

    async def call_together(
        self, operation: Operation, bodies: Sequence[participant_pb2.BranchCall]
    ) -> list[Answer]:
        calls = [Call(operation.name.lower(), body, _decision_of(operation)) for body in bodies]
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return list(map(wire.decode, await self._participant.call_together(calls)))
        except TimeoutError:
            late = Unknown(f"no response within {CALL_TIMEOUT_S:g} s", Failure.TIMED_OUT)
            return [late] * len(bodies)

    async def describe(self, action: str, kind: Kind) -> Description:
        request = participant_pb2.DescribeRequest(action=action, kind=wire_number(kind))
        return _description_of(await self._participant.call_fence(request))

    async def wait_ready(self, seconds: float) -> None:
        """Return at once, because a participant in this process is ready after its restart."""

    async def close(self) -> None:
        await self._participant.close()
