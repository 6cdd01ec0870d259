"""The Transport port over gRPC.

Each endpoint has one channel while it is used. Calls are sent over CallStream, or as unary calls if
the participant does not serve it. gRPC's retries are disabled, because the core decides about
retries. Every call has a timeout and gets exactly one answer; an invalid answer becomes Unknown.
"""

import asyncio
from typing import Any

import grpc
import structlog
from grpc_health.v1 import health_pb2, health_pb2_grpc
from trypact.protocol.channels import TLS_PREFIX, ping_options
from trypact.v1 import participant_pb2

from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.ports import AnswerCallback, Endpoint
from trypact_coordinator.transport import wire
from trypact_coordinator.transport.call_stream import CallStream
from trypact_coordinator.transport.unary import Unary

# Above this number, the idle connection that was unused for longest is closed. Connections with
# pending calls stay open; the participants' queues limit those.
CONNECTIONS_MAX = 1024
# Idle connections are closed after this time.
IDLE_MS = 5 * 60_000
# Far above the size of a batch, so that a result above its limit gets an error of its own.
ANSWER_BYTES_MAX = 4 * 1024 * 1024
# CallStream is tried again after this time, because the participant may have been updated.
STREAM_RETRY_SECONDS = 60.0
CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", ANSWER_BYTES_MAX),
    # By default, gRPC servers disconnect clients that ping more often than every five minutes. A
    # broken connection is detected sooner, because gRPC sets TCP_USER_TIMEOUT to the keepalive
    # timeout, and every call has a timeout.
    *ping_options(interval_ms=330_000, timeout_ms=10_000),
    ("grpc.client_idle_timeout_ms", IDLE_MS),
    # The core has its own back-off, so the connection is retried quickly.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Despite its name, the timeout of an attempt to connect. A busy participant needs some time.
    ("grpc.min_reconnect_backoff_ms", 2_000),
)

log = structlog.get_logger(__name__)


class GrpcTransport:
    """Calls participants over gRPC.

    Args:
        connections_max: the maximum number of idle connections.
        authority: the PEM certificates that verify participants with TLS; None for those that gRPC
            knows.
    """

    def __init__(
        self, connections_max: int = CONNECTIONS_MAX, authority: bytes | None = None
    ) -> None:
        self._connections_max = connections_max
        self._credentials = grpc.ssl_channel_credentials(authority)
        self._connections: dict[Endpoint, ParticipantConnection] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._closed = False

    def send(self, call: Call, endpoint: Endpoint, done: AnswerCallback) -> None:
        """Send a call; `done` gets exactly one answer, in a later turn of the event loop."""
        if self._closed:
            asyncio.get_running_loop().call_soon(done, call, wire.CLOSED)
        else:
            self._connection(endpoint).send(call, done)

    async def ping(self, address: str, timeout_ms: int) -> Unknown | None:
        """Call the health service at an address; return the error, or None if it serves."""
        if self._closed:
            return wire.CLOSED
        request = health_pb2.HealthCheckRequest()
        try:
            # The connection for calls may be in back-off, and would then return its last error.
            async with self._open_channel(address) as channel:
                check = health_pb2_grpc.HealthStub(channel).Check
                response = await check(request, timeout=timeout_ms / 1_000)
        except Exception as error:  # a gRPC status, or any error of a malformed endpoint
            return wire.from_exception(error)
        if response.status == health_pb2.HealthCheckResponse.SERVING:
            return None
        name = health_pb2.HealthCheckResponse.ServingStatus.Name(response.status)
        return Unknown(name, Failure.PARTICIPANT_ERROR)

    async def close(self) -> None:
        """Close all connections; pending calls are answered with Unknown."""
        self._closed = True
        connections = list(self._connections.values())
        self._connections.clear()
        for connection in connections:
            await connection.close()
        if self._closing:
            await asyncio.wait(self._closing)

    def _connection(self, endpoint: Endpoint) -> "ParticipantConnection":
        connection = self._connections.get(endpoint)
        if connection is None:
            if len(self._connections) >= self._connections_max:
                self._close_idle()
            connection = ParticipantConnection(self._open_channel(endpoint.address), endpoint)
            self._connections[endpoint] = connection
        return connection

    def _open_channel(self, address: str) -> grpc.aio.Channel:
        if address.startswith(TLS_PREFIX):
            target = address.removeprefix(TLS_PREFIX)
            return grpc.aio.secure_channel(target, self._credentials, CHANNEL_OPTIONS)
        return grpc.aio.insecure_channel(address, CHANNEL_OPTIONS)

    def _close_idle(self) -> None:
        """Close the idle connection that was unused for longest, if there is one."""
        idle = [
            (each.used_at, endpoint)
            for endpoint, each in self._connections.items()
            if not len(each)
        ]
        if idle:
            connection = self._connections.pop(min(idle)[1])
            closing = asyncio.get_running_loop().create_task(connection.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)


class ParticipantConnection:
    """The channel to one endpoint."""

    def __init__(self, channel: grpc.aio.Channel, endpoint: Endpoint) -> None:
        self._loop = asyncio.get_running_loop()
        # The time of the last call on the event loop's clock.
        self.used_at = self._loop.time()
        self._channel = channel
        self._metadata = wire.metadata_for(endpoint)
        self._unary = Unary(self._channel, self._metadata)
        self._open_stream: Any = self._channel.stream_stream(
            f"/{wire.SERVICE}/CallStream",
            request_serializer=participant_pb2.CallStreamRequest.SerializeToString,
            response_deserializer=None,
        )
        self._stream: CallStream | None = None
        # Set when the participant does not serve CallStream.
        self._unary_until = 0.0
        self._stream_task: asyncio.Task[None] | None = None
        self._unary_calls: set[asyncio.Task[Answer]] = set()

    def __len__(self) -> int:
        """Return the number of pending calls."""
        streamed = len(self._stream) if self._stream is not None else 0
        return streamed + len(self._unary_calls)

    def send(self, call: Call, done: AnswerCallback) -> None:
        """Send a call, over the stream if the participant serves it."""
        now = self.used_at = self._loop.time()
        if self._stream is None:
            if now < self._unary_until:
                self._send_unary(call, done)
                return
            self._stream = CallStream()
            self._stream_task = self._loop.create_task(self._run_stream(self._stream))
        self._stream.send(call, done, now)

    async def close(self) -> None:
        """Close the channel; pending calls are answered with Unknown."""
        tasks = [*self._unary_calls, *([self._stream_task] if self._stream_task else ())]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        if self._stream is not None:
            self._stream.fail_pending(wire.CLOSED)
        await self._channel.close(None)

    async def _run_stream(self, stream: CallStream) -> None:
        """Run a stream until it ends, then answer or repeat its pending calls."""
        try:
            code, answer = await stream.run(self._open_stream(metadata=self._metadata))
        except Exception as error:  # a bug, which must not leave calls without an answer
            log.critical("call stream failed", exc_info=error)
            code, answer = grpc.StatusCode.UNKNOWN, wire.from_exception(error)
        # The next call opens a new stream, even if an answer below causes it.
        self._stream = None
        if code is grpc.StatusCode.UNIMPLEMENTED:
            self._unary_until = self._loop.time() + STREAM_RETRY_SECONDS
        elif code is not grpc.StatusCode.INTERNAL or stream.has_received:
            stream.fail_pending(answer)
            return
        # gRPC reports INTERNAL instead of UNIMPLEMENTED if it writes before it has read the status.
        # Repeating the calls is harmless, and Unknown would delay a Try by its back-off.
        for call, done in stream.take_pending():
            self._send_unary(call, done)

    def _send_unary(self, call: Call, done: AnswerCallback) -> None:
        def finish(task: asyncio.Task[Answer]) -> None:
            self._unary_calls.discard(task)
            done(call, _answer_of(task))

        task = self._loop.create_task(self._unary.call(call))
        self._unary_calls.add(task)
        task.add_done_callback(finish)


def _answer_of(task: asyncio.Task[Answer]) -> Answer:
    if task.cancelled():
        return wire.CLOSED
    error = task.exception()
    return task.result() if error is None else wire.from_exception(error)
