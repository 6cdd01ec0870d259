"""Calls the participant under test: over gRPC, or in this process."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

import grpc
import grpc.aio
from trypact_coordinator.core.events import Answer, Ok, Unknown
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.ports import FencePage, FenceQuery
from trypact_coordinator.transport import inspection, wire

from trypact.enums import Decision, Operation
from trypact.errors import TrypactError
from trypact.participant._answers import error_answer
from trypact.participant.participant import Participant
from trypact.testing.in_process_participant import InProcessParticipant
from trypact.v1 import participant_pb2, participant_pb2_grpc, transaction_pb2

# Time limit of one call.
CALL_TIMEOUT_S = 5.0
# Number of calls whose durations are kept, to choose the time of a kill.
_DURATIONS_KEPT = 5
# Time for the connection to a killed process to be reported as closed.
_DISCONNECT_S_MAX = 0.5
_OPTIONS = (
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    # Reconnects quickly after a restart.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
)

Restart = Callable[[], Awaitable[None]]
ResultT = TypeVar("ResultT")


class Unreachable(TrypactError):
    """The participant does not accept connections at its address."""


class Target(Protocol):
    """A participant that can be called like the coordinator does."""

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        """Send one call. Never raises: errors become Unknown."""
        ...

    async def inspect(self, query: FenceQuery) -> FencePage | Unknown:
        """Read rows of the fence. Never raises: errors become Unknown."""
        ...

    async def call_and_crash(
        self,
        operation: Operation,
        body: participant_pb2.BranchCall,
        restart: Restart,
        fraction: float,
    ) -> Answer:
        """Send one call, and kill and restart the participant while it runs.

        Args:
            operation: of the call.
            body: of the call.
            restart: kills and restarts the participant.
            fraction: of the usual duration of the call, from 0 to 1, after which to kill. Ignored
                in this process, where the crash is always between the handler and its commit.
        """
        ...

    async def run_restart(self, restart: Restart) -> None:
        """Kill and restart the participant."""
        ...

    async def wait_ready(self, seconds: float) -> None:
        """Wait until the participant accepts calls. Raises Unreachable."""
        ...

    async def close(self) -> None:
        """Close the connection."""
        ...


class ProcessTarget(ABC):
    """A participant in another process, whose kills are timed by the duration of its calls."""

    def __init__(self) -> None:
        # Durations of the last successful calls, and time between the last restart and the kill.
        self._durations_s: dict[Operation, deque[float]] = {}
        self._kill_delay_s = 0.0

    @abstractmethod
    async def _send(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        """Send one call. Never raises: errors become Unknown."""

    @abstractmethod
    async def _disconnected(self) -> None:
        """Return when the process closes its connections."""

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        answer = await self._send(operation, body)
        if isinstance(answer, Ok):
            durations = self._durations_s.setdefault(operation, deque(maxlen=_DURATIONS_KEPT))
            durations.append(loop.time() - started_at)
        return answer

    async def call_and_crash(
        self,
        operation: Operation,
        body: participant_pb2.BranchCall,
        restart: Restart,
        fraction: float,
    ) -> Answer:
        """Time the kill by the measured durations of calls and restarts."""
        # The longest call was not a duplicate, for which no handler runs.
        call_s = max(self._durations_s.get(operation, [0.0]))
        restart_after_s = fraction * call_s - self._kill_delay_s
        call = asyncio.create_task(_after(max(0.0, -restart_after_s), self.call(operation, body)))
        await _after(max(0.0, restart_after_s), self.run_restart(restart))
        return await call

    async def run_restart(self, restart: Restart) -> None:
        """Run the restart command, and measure how long it takes to kill the process."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        async def measure_kill() -> None:
            await self._disconnected()
            self._kill_delay_s = loop.time() - started_at

        measuring = asyncio.create_task(measure_kill())
        try:
            await restart()
            # The command may return before the disconnect is reported.
            await asyncio.wait([measuring], timeout=_DISCONNECT_S_MAX)
        finally:
            measuring.cancel()


class RemoteTarget(ProcessTarget):
    """A participant in any language at an address, called with the unary gRPC methods."""

    def __init__(self, endpoint: str) -> None:
        super().__init__()
        self.endpoint = endpoint
        self._channel = grpc.aio.insecure_channel(endpoint, options=_OPTIONS)
        self._stub: Any = participant_pb2_grpc.ParticipantServiceStub(self._channel)

    async def _send(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        name = operation.value.capitalize()
        request = getattr(participant_pb2, f"{name}Request")(call=body)
        if operation is Operation.DELIVER:
            request.decision = Decision.CONFIRM.wire
        try:
            reply = await getattr(self._stub, name)(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return wire.from_exception(error)
        return wire.decode(reply.answer)

    async def inspect(self, query: FenceQuery) -> FencePage | Unknown:
        method: Any = self._channel.unary_unary(inspection.PATH, None, None)
        request = inspection.request_of(query).SerializeToString()
        try:
            return inspection.page_of_message(query, await method(request, timeout=CALL_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            return wire.from_exception(error)

    async def _disconnected(self) -> None:
        await self._channel.wait_for_state_change(grpc.ChannelConnectivity.READY)

    async def wait_ready(self, seconds: float) -> None:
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
    """A participant in this process, without a socket.

    Args:
        make: returns the participant; called again for each restart.
    """

    def __init__(self, make: Callable[[], Participant]) -> None:
        self._make = make
        self._in_flight: set[asyncio.Future[transaction_pb2.Answer]] = set()
        self._start()

    def _start(self) -> None:
        self._process = InProcessParticipant(self._make(), instances=2)

    @property
    def participant(self) -> Participant:
        """The current participant."""
        return self._process.participant

    async def call(self, operation: Operation, body: participant_pb2.BranchCall) -> Answer:
        return await self._call(operation, body, crash=False)

    async def inspect(self, query: FenceQuery) -> FencePage | Unknown:
        response = await self._process.inspector.answer(inspection.request_of(query))
        return inspection.page_of_message(query, response.SerializeToString())

    async def call_and_crash(
        self,
        operation: Operation,
        body: participant_pb2.BranchCall,
        restart: Restart,
        fraction: float,
    ) -> Answer:
        """Crash between the handler and its commit."""
        answer = await self._call(operation, body, crash=True)
        await restart()
        return answer

    async def _call(
        self, operation: Operation, body: participant_pb2.BranchCall, *, crash: bool
    ) -> Answer:
        done: asyncio.Future[transaction_pb2.Answer] = asyncio.get_running_loop().create_future()

        def on_reply(reply: transaction_pb2.Answer) -> None:
            if not done.done():
                done.set_result(reply)

        decision = Decision.CONFIRM if operation is Operation.DELIVER else Decision.UNDECIDED
        self._process.handle_call(body, operation, decision.number, on_reply, crash=crash)
        self._in_flight.add(done)
        done.add_done_callback(self._in_flight.discard)
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                reply = await done
        except TimeoutError:
            return Unknown(f"no answer within {CALL_TIMEOUT_S:g} s", Failure.TIMED_OUT)
        return wire.decode(reply)

    async def run_restart(self, restart: Restart) -> None:
        await restart()

    async def wait_ready(self, seconds: float) -> None:
        """Return at once, because a participant in this process is ready after its restart."""

    async def restart(self) -> None:
        """Replace the participant by a new one, without the state of its memory.

        Running handlers cannot be stopped; their replies are dropped.
        """
        killed = error_answer(transaction_pb2.FAILURE_UNREACHABLE, "the participant was killed")
        for done in self._in_flight:
            if not done.done():
                done.set_result(killed)
        await self._process.close()
        self._start()

    async def close(self) -> None:
        await self._process.close()


async def _after(seconds: float, work: Awaitable[ResultT]) -> ResultT:
    await asyncio.sleep(seconds)
    return await work
