"""The Transport port over gRPC.

Each endpoint has one channel while it is used. Calls are sent over CallStream, or as unary calls if
the participant does not serve it. gRPC's retries are disabled, because the core decides about
retries. Every call has a timeout and gets exactly one answer; an invalid answer becomes Unknown.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from typing import Any

import grpc
from trypact._shared.protocol import health
from trypact._shared.protocol.certificate import ClientTls
from trypact._shared.protocol.channels import (
    AsyncChannel,
    Connector,
    OpenStream,
    Options,
    ping_options,
)
from trypact._shared.protocol.connection_faults import PARTICIPANT, Fault
from trypact._shared.protocol.metadata import PING, TLS_PREFIX, Metadata

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import AnswerCallback, Endpoint, FenceRequest
from trypact_coordinator.transport import fence_wire, wire
from trypact_coordinator.transport.call_stream import CallStream
from trypact_coordinator.transport.permitted_endpoints import (
    DEFAULT_ENDPOINTS,
    PermittedEndpoints,
    parse_endpoint,
)
from trypact_coordinator.transport.resolver import NoTarget, Resolver
from trypact_coordinator.transport.unary import call_unary

# Above this number, the idle connection that was unused for longest is closed. Connections with
# pending calls stay open; the participants' queues limit those.
CONNECTIONS_MAX = 1024
# The limit for a received message. It is far above the size of a batch, so that an oversized result
# is reported for its own call instead of breaking the stream.
ANSWER_BYTES_MAX = 4 * 1024 * 1024
# CallStream is tried again after this time, because the participant may have been updated.
STREAM_RETRY_SECONDS = 60.0
CHANNEL_OPTIONS: Options = (
    ("grpc.max_receive_message_length", ANSWER_BYTES_MAX),
    # By default, gRPC servers disconnect clients that ping more often than every five minutes.
    *ping_options(interval_ms=330_000, timeout_ms=10_000),
)
# Pings are too rare to detect a dead connection in time. So a health check probes the connection if
# calls are waiting and nothing has arrived for this long. A silent connection is then replaced
# within 4 s, before the default call timeout.
PROBE_INTERVAL_S = 1.0
PROBE_TIMEOUT_S = 2.0
# A replaced stream stays open for this time after its last timeout, for late answers.
LATE_ANSWERS_S = 60.0
# A registration waits so long for the addresses of a host name. Each connection checks them again.
_CHECK_TIMEOUT_S = 1.0
_CALL_STREAM = f"/{wire.SERVICE}/CallStream"
# The resolution of the event loop's clock, with a margin.
_TICK_S = 0.01

log = Logger(__name__)


class GrpcTransport:
    """Calls participants over gRPC.

    Args:
        connections_max: the maximum number of idle connections.
        authority: verifies participants with TLS; None for the authorities that gRPC knows.
        endpoints: the endpoints that may be called; see `PermittedEndpoints`.
        insecure: allow calls without TLS to other addresses than loopback ones.
        local: by their address, the participants of this process, whose calls need no socket.
    """

    def __init__(
        self,
        connections_max: int = CONNECTIONS_MAX,
        authority: ClientTls | None = None,
        endpoints: str = DEFAULT_ENDPOINTS,
        *,
        insecure: bool = False,
        local: Mapping[str, OpenStream] = frozendict(),
    ) -> None:
        self._local = local
        self._resolver = Resolver(PermittedEndpoints(endpoints), insecure=insecure)
        self._connections_max = connections_max
        verifying = authority or ClientTls("")

        def tls(address: str) -> ClientTls | None:
            return verifying if address.startswith(TLS_PREFIX) else None

        self._connector = Connector(log, CHANNEL_OPTIONS, peer=PARTICIPANT, tls=tls)
        # For deregistered instances, and for `ping` and `call_fence`, whose callers report errors.
        self._quiet_connector = Connector(None, CHANNEL_OPTIONS, peer=PARTICIPANT, tls=tls)
        self._connections: dict[Endpoint, ParticipantConnection] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._closed = False

    def send(self, call: Call, endpoint: Endpoint, done: AnswerCallback) -> None:
        """Send a call; `done` gets exactly one answer, in a later turn of the event loop."""
        if self._closed:
            asyncio.get_running_loop().call_soon(done, call, wire.CLOSED)
        else:
            self._connection(endpoint).send(call, done)

    async def check_endpoint(self, address: str) -> None:
        """Raise InvalidArgument unless an address is permitted, or has an unresolved host name."""
        parsed = parse_endpoint(address)
        if parsed is None:
            raise InvalidArgument(
                "endpoint",
                "must be HOST:PORT, dns:///HOST:PORT or unix:PATH, optionally after `tls:`, got "
                f"{address!r}",
            )
        remedy = "TLS (see docs/how-to/secure.md#tls)"
        self._resolver.require_tls("endpoint", address, parsed, remedy)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_TIMEOUT_S):
                    await self._resolver.target_of(Endpoint(address))
        except NoTarget as error:
            if error.fault is Fault.ENDPOINT_NOT_PERMITTED:
                why = f"{address!r} is not permitted; {PARTICIPANT.remedy(error.fault)}"
                raise InvalidArgument("endpoint", why) from None

    def disconnect(self, endpoint: Endpoint) -> None:
        """Close the connection to an endpoint; its calls in flight are soon answered Unknown."""
        if (connection := self._connections.pop(endpoint, None)) is not None:
            closing = asyncio.get_running_loop().create_task(connection.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    async def ping(self, endpoint: Endpoint, timeout_ms: int) -> Unknown | None:
        """Call the health service at an address; return the error, or None if it serves."""
        response = await self._call_once(
            endpoint,
            health.CHECK,
            b"",
            ((PING, "1"),),
            timeout_ms,
            health.Response.FromString,
        )
        if isinstance(response, Unknown):
            return response
        if response.value == health.Status.SERVING:
            return None
        return Unknown(health.Status(response.value).name, Failure.PARTICIPANT_ERROR)

    async def call_fence[AnswerT](
        self, request: FenceRequest[AnswerT], endpoint: Endpoint, timeout_ms: int
    ) -> AnswerT | Unknown:
        """Send a request to a participant's fence."""
        message = fence_wire.message_of(request).SerializeToString()
        metadata = wire.metadata_for(endpoint)
        data = await self._call_once(
            endpoint, fence_wire.path_of(request), message, metadata, timeout_ms, None
        )
        return data if isinstance(data, Unknown) else fence_wire.answer_of_message(request, data)

    async def _call_once(
        self,
        endpoint: Endpoint,
        path: str,
        request: bytes,
        metadata: Metadata,
        timeout_ms: int,
        parse: Callable[[bytes], Any] | None,
    ) -> Any:
        """Call a method on a connection of its own; return the response, or Unknown."""
        if self._closed:
            return wire.CLOSED
        loop = asyncio.get_running_loop()
        times_out_at = loop.time() + timeout_ms / 1_000
        try:
            async with asyncio.timeout_at(times_out_at):
                target = await self._resolver.target_of(endpoint)
            # This uses a new channel, because the channel for calls may be in its reconnect
            # back-off, and would return its last error without trying.
            async with AsyncChannel(
                self._quiet_connector, endpoint.address, target=target
            ) as channel:
                method = channel.unary_unary(path, None, parse)
                return await method(request, timeout=times_out_at - loop.time(), metadata=metadata)
        except Exception as error:  # a gRPC status, NoTarget, or an unreadable file of TLS
            return wire.from_exception(error)

    async def close(self) -> None:
        """Close all connections; pending calls are answered with Unknown."""
        self._closed = True
        connections = list(self._connections.values())
        self._connections.clear()
        for connection in connections:
            await connection.close()
        if self._closing:
            await asyncio.wait(self._closing)

    def _connection(self, endpoint: Endpoint) -> ParticipantConnection:
        connection = self._connections.get(endpoint)
        if connection is None:
            if len(self._connections) >= self._connections_max:
                self._close_idle()
            connector = self._quiet_connector if endpoint.is_deregistered else self._connector
            connection = ParticipantConnection(connector, self._resolver, endpoint, self._local)
            self._connections[endpoint] = connection
        return connection

    def _close_idle(self) -> None:
        """Close the idle connection that was unused for longest, if there is one."""
        idle = [
            (each.used_at, endpoint)
            for endpoint, each in self._connections.items()
            if not len(each)
        ]
        if idle:
            self.disconnect(min(idle)[1])


class ParticipantConnection:
    """The channel to one endpoint."""

    def __init__(
        self,
        connector: Connector,
        resolver: Resolver,
        endpoint: Endpoint,
        local: Mapping[str, OpenStream],
    ) -> None:
        self._local = local
        self._loop = asyncio.get_running_loop()
        # The time of the last call on the event loop's clock.
        self.used_at = self._loop.time()
        self._connector = connector
        self._resolver = resolver
        self._endpoint = endpoint
        # None until the address was resolved.
        self._channel: AsyncChannel | None = None
        self._metadata = wire.metadata_for(endpoint)
        # The stream for new calls.
        self._stream: CallStream | None = None
        # All open streams, including those of replaced connections.
        self._streams: dict[CallStream, asyncio.Task[None]] = {}
        self._probing: asyncio.Task[None] | None = None
        # Set when the participant does not serve CallStream.
        self._unary_until = 0.0
        self._unary_calls: set[asyncio.Task[Answer]] = set()

    def __len__(self) -> int:
        """Return the number of pending calls."""
        return sum(map(len, self._streams)) + len(self._unary_calls)

    def send(self, call: Call, done: AnswerCallback) -> None:
        """Send a call, over the stream if the participant serves it."""
        now = self.used_at = self._loop.time()
        if self._probing is None:
            self._probing = self._loop.create_task(self._probe_while_waiting())
        if self._stream is None:
            if now < self._unary_until:
                self._send_unary(call, done)
                return
            self._stream = CallStream()
            self._streams[self._stream] = self._loop.create_task(self._run_stream(self._stream))
        self._stream.send(call, done, now)

    async def close(self) -> None:
        """Close the channel; pending calls are answered with Unknown."""
        tasks = [*self._unary_calls, *self._streams.values()]
        if self._probing is not None:
            tasks.append(self._probing)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        for stream in list(self._streams):
            stream.fail_pending(wire.CLOSED)
        if self._channel is not None:
            await self._channel.close()

    async def _connect(self) -> AsyncChannel:
        """Return the channel, with current addresses for a new connection. Raises NoTarget."""
        if self._channel is not None and not self._channel.must_reconnect:
            return self._channel
        try:
            target = await self._resolver.target_of(self._endpoint)
        except NoTarget as error:
            self._connector.on_fault(self._endpoint.address, error.fault, str(error))
            raise
        if self._channel is None:
            self._channel = AsyncChannel(self._connector, self._endpoint.address, target=target)
        self._channel.target = target
        return self._channel

    async def _probe_while_waiting(self) -> None:
        """Probe the connection while calls wait, and once after calls that have timed out."""
        try:
            while True:
                await asyncio.sleep(PROBE_INTERVAL_S)
                if self._channel is not None:
                    await self._probe(self._channel)
                if not len(self):
                    return
        finally:
            self._probing = None

    async def _probe(self, channel: AsyncChannel) -> None:
        silent_s = time.monotonic() - channel.responded_at
        is_waiting = len(self) or silent_s > self._loop.time() - self.used_at + _TICK_S
        if is_waiting and silent_s >= PROBE_INTERVAL_S and not await channel.probe(PROBE_TIMEOUT_S):
            self._retire_stream()

    def _retire_stream(self) -> None:
        """Send new calls over a new stream. A busy participant may still answer the others."""
        stream, self._stream = self._stream, None
        if stream is not None:
            self._loop.call_at(stream.last_timeout_at + LATE_ANSWERS_S, self._end_stream, stream)

    def _end_stream(self, stream: CallStream) -> None:
        if task := self._streams.pop(stream, None):
            task.cancel()
            stream.fail_pending(wire.CLOSED)

    async def _run_stream(self, stream: CallStream) -> None:
        """Run a stream until it ends. Its pending calls then fail, or are resent as unary calls."""
        try:
            if open_local := self._local.get(self._endpoint.address):
                opened = open_local()
            else:
                channel = await self._connect()
                opened = channel.open_stream(_CALL_STREAM, self._metadata, is_optional=True)
            code, answer = await stream.run(opened)
        except NoTarget as error:
            code, answer = grpc.StatusCode.UNAVAILABLE, wire.from_exception(error)
        except Exception as error:  # a bug, which must not leave calls without an answer
            log.critical("call stream failed", exc_info=error)
            code, answer = grpc.StatusCode.UNKNOWN, wire.from_exception(error)
        del self._streams[stream]
        # The next call opens a new stream, even if an answer below causes it.
        if stream is self._stream:
            self._stream = None
        if code is grpc.StatusCode.UNIMPLEMENTED:
            self._unary_until = self._loop.time() + STREAM_RETRY_SECONDS
        elif code is not grpc.StatusCode.INTERNAL or stream.has_received:
            stream.fail_pending(answer)
            return
        # The participant does not serve the stream, or probably does not: gRPC reports INTERNAL
        # instead of UNIMPLEMENTED if it writes before it has read the status. The calls are resent
        # as unary calls at once. Duplicates are harmless, while the answer Unknown would delay each
        # Try by its back-off.
        for call, done in stream.take_pending():
            self._send_unary(call, done)

    def _send_unary(self, call: Call, done: AnswerCallback) -> None:
        def finish(task: asyncio.Task[Answer]) -> None:
            self._unary_calls.discard(task)
            done(call, _answer_of(task))

        task = self._loop.create_task(call_unary(self._connect, self._metadata, call))
        self._unary_calls.add(task)
        task.add_done_callback(finish)


def _answer_of(task: asyncio.Task[Answer]) -> Answer:
    if task.cancelled():
        return wire.CLOSED
    error = task.exception()
    return task.result() if error is None else wire.from_exception(error)
