"""The gRPC channels of all components, which recover from faults of their connection.

A channel of gRPC reconnects by itself, but with the certificates that it was created with, and
with the addresses that it resolved up to two minutes ago. It also keeps a working connection to the
wrong server. The channels here therefore replace gRPC's channel when calls have failed for a
second, and close the old one after its last call. They never retry a call.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol, Self

import grpc
import grpc.aio

from trypact._shared.protocol.certificate import ClientTls, coordinator_name, tls_of_environment
from trypact._shared.protocol.connection_faults import (
    COORDINATOR,
    NO_RESPONSE,
    Fault,
    Peer,
    Security,
    describe,
    fault_of,
    is_unsent,
)
from trypact._shared.protocol.metadata import (
    ANY_INSTALLATION,
    INSTALLATION,
    ONLY_INSTALLATION,
    REVISION_KEY,
    TLS_PREFIX,
    Metadata,
    reason_of,
)
from trypact._shared.protocol.revision import REVISION

Options = Sequence[tuple[str, Any]]

# Until then, gRPC's own attempts to connect may succeed, and calls fail at once.
REPLACE_AFTER_S = 1.0
_HEALTH_CHECK = "/grpc.health.v1.Health/Check"
# The number of addresses whose state a connector keeps.
_ADDRESSES_MAX = 1024
# Of a name with several addresses, each connection uses a random one that can be reached.
_SHUFFLE = '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'


def ping_options(interval_ms: int, timeout_ms: int) -> Options:
    """Return the options of a channel that closes a connection without a response to a ping.

    gRPC's own threads respond to pings, even while the event loop of their process is blocked.

    Args:
        interval_ms: the pause between two pings. More than one second for a server with
            `ACCEPTED_PINGS`, and more than five minutes for other gRPC servers.
        timeout_ms: the time for the response.
    """
    return (
        ("grpc.keepalive_time_ms", interval_ms),
        # Limits the time until the other kernel acknowledges data (TCP_USER_TIMEOUT).
        ("grpc.keepalive_timeout_ms", timeout_ms),
        # Limits the time until the other process responds. The default is a minute.
        ("grpc.http2.ping_timeout_ms", timeout_ms),
        ("grpc.http2.max_pings_without_data", 0),
    )


def connect_timeout(milliseconds: int) -> tuple[str, int]:
    """Return the option for the timeout of an attempt to connect, which gRPC calls a back-off."""
    return "grpc.min_reconnect_backoff_ms", milliseconds


# For servers of trypact: accept a ping every second, even without calls. After a pause, a process
# reads several pings at once, so 20 of them may arrive earlier.
ACCEPTED_PINGS: Options = (
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 20),
)

DEFAULT_OPTIONS: Options = (
    # Each caller has retries of its own, and must know whether a call was sent.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    # Otherwise a new channel would share the connection of the channel that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    connect_timeout(2_000),
    # Ends the attempts to connect of a channel that is not used any more.
    ("grpc.client_idle_timeout_ms", 5 * 60_000),
    # Detects within 6 s that the server is frozen or cut off.
    *ping_options(interval_ms=3_000, timeout_ms=3_000),
)


class Log(Protocol):
    """A logger of the standard library or of structlog."""

    def warning(self, message: str, /) -> object:
        """Log a fault."""
        ...

    def info(self, message: str, /) -> object:
        """Log the end of a fault."""
        ...


class ConnectionFailed(grpc.aio.AioRpcError):
    """A call has failed because of its connection. Synchronous calls raise it too.

    Attributes:
        fault: the kind of the fault.
        cause: its description, as a clause.
        remedy: what to do, as a clause.
        is_unsent: whether the server has certainly not processed the call.
    """

    def __init__(self, error: Any, fault: Fault, peer: Peer) -> None:
        message = error.details() or "no details"
        self.fault = fault
        self.cause = describe(fault, message)
        self.remedy = peer.remedy(fault)
        self.is_unsent = fault is Fault.OTHER_INSTALLATION or is_unsent(message)
        trailer = grpc.aio.Metadata(*error.trailing_metadata() or ())
        super().__init__(
            error.code(), grpc.aio.Metadata(), trailer, f"{self.cause}; {self.remedy}", ""
        )


class Target(NamedTuple):
    """The destination of a connection, for a caller that resolves host names itself."""

    # For gRPC: "ipv4:10.0.0.7:7000".
    uri: str
    # HOST:PORT, for which the server's certificate must be valid; "" for gRPC's default.
    authority: str = ""
    # The only certificates that the server may have, in PEM; "" to trust the authorities.
    pinned: str = ""


@dataclass
class _AddressState:
    """The history of one address, which outlasts its channels."""

    has_worked: bool = False
    # The faults that were logged since its last response.
    logged: set[Fault] = field(default_factory=set)
    # When its last outage has ended, in monotonic seconds.
    recovered_at: float = 0.0


class Connector:
    """The settings that the channels of one component share, and the state of their faults.

    Args:
        log: receives one line for each cause of an outage, and one at its end. None for no log.
        options: gRPC's channel options, which replace those of `DEFAULT_OPTIONS`.
        peer: the kind of the servers.
        tls: returns the files for an address; None for a connection without TLS.
        installation: the id of the only installation whose coordinators may process calls. If it
            is "", the first coordinator that responds sets it.
    """

    def __init__(
        self,
        log: Log | None,
        options: Options = (),
        *,
        peer: Peer = COORDINATOR,
        tls: Callable[[str], ClientTls | None] = tls_of_environment,
        installation: str = "",
    ) -> None:
        self.peer = peer
        self.installation = installation
        self._log = log
        self._options = tuple(dict((*DEFAULT_OPTIONS, *options)).items())
        self._tls = tls
        self._addresses: dict[str, _AddressState] = {}
        self._lock = threading.Lock()

    def open(
        self, address: str, module: Any, resolved: Target | None, **arguments: Any
    ) -> _Connection:
        """Open a channel of the module `grpc` or `grpc.aio`. Raises OSError for invalid files."""
        tls, target = self._tls(address), address.removeprefix(TLS_PREFIX)
        options = self._options
        if resolved is not None:
            target = resolved.uri
            if resolved.authority:
                options += (("grpc.default_authority", resolved.authority),)
        # gRPC reports the error of the last address only. For localhost, that must not be the
        # refusal of ::1, because it would hide an error of TLS.
        if self.peer is COORDINATOR and not target.startswith("localhost:"):
            options += (("grpc.service_config", _SHUFFLE),)
        if tls is None:
            channel = module.insecure_channel(target, options, **arguments)
            return _Connection(channel, Security.PLAINTEXT)
        if self.peer is COORDINATOR and (name := coordinator_name()):
            options += (("grpc.default_authority", name),)
        if resolved is not None and resolved.pinned:
            credentials = grpc.ssl_channel_credentials(resolved.pinned.encode())
        else:
            credentials = tls.credentials(self._warn)
        channel = module.secure_channel(target, credentials, options, **arguments)
        security = Security.CLIENT_CERTIFICATE if tls.has_certificate else Security.TLS
        return _Connection(channel, security)

    @property
    def needs_installation(self) -> bool:
        """Whether the next response may set `installation`."""
        return self.peer is COORDINATOR and not self.installation

    def metadata(self, others: Iterable[tuple[str, str]]) -> Metadata:
        """Return the metadata of a call. A forwarded call has its sender's revision in `others`."""
        if self.peer is not COORDINATOR:
            return tuple(others)
        allowed = ONLY_INSTALLATION + self.installation if self.installation else ANY_INSTALLATION
        return tuple({REVISION_KEY: str(REVISION), INSTALLATION: allowed, **dict(others)}.items())

    def on_headers(self, headers: Any) -> None:
        """Keep the installation that the first response names."""
        for key, value in headers or ():
            if key == INSTALLATION and not self.installation:
                self.installation = value

    def on_fault(self, address: str, fault: Fault, cause: str) -> None:
        """Log a fault, unless it was logged since the last response of the address."""
        logged = self.state(address).logged
        with self._lock:
            if fault in logged or (logged and fault is Fault.CONNECTION_LOST):
                return
            logged.add(fault)
        remedy = self.peer.remedy(fault)
        self._warn(f"{self.peer.name} at {address} cannot be reached: {cause}; {remedy}")

    def on_response(self, address: str) -> None:
        """Log the end of an outage, if there was one."""
        state = self.state(address)
        state.has_worked = True
        if state.logged:
            state.logged.clear()
            state.recovered_at = time.monotonic()
            if self._log is not None:
                self._log.info(f"{self.peer.name} at {address} responds again")

    def state(self, address: str) -> _AddressState:
        """Return the history of an address."""
        state = self._addresses.get(address)
        if state is None:
            with self._lock:
                if len(self._addresses) >= _ADDRESSES_MAX:
                    del self._addresses[next(iter(self._addresses))]
                state = self._addresses.setdefault(address, _AddressState())
        return state

    def _warn(self, message: str) -> None:
        if self._log is not None:
            self._log.warning(message)


class _Connection:
    """One channel of gRPC."""

    def __init__(self, channel: Any, security: Security) -> None:
        self.channel = channel
        self.security = security
        self.calls_in_flight = 0
        self.opened_at = time.monotonic()
        # Monotonic seconds; None before the first response.
        self.responded_at: float | None = None
        # Monotonic seconds; None unless a call has failed since the last response.
        self.replace_at: float | None = None
        self._methods: dict[tuple[Any, ...], Any] = {}

    def unary_method(self, key: tuple[Any, ...]) -> Any:
        """Return the method for a path, a serializer and a deserializer."""
        method = self._methods.get(key)
        if method is None:
            method = self._methods[key] = self.channel.unary_unary(*key)
        return method


class _ReplacedChannel:
    """Selects the connection of each call, for both kinds of channels. Thread-safe."""

    def __init__(
        self,
        connector: Connector,
        address: str,
        module: Any,
        target: Target | None = None,
        **arguments: Any,
    ) -> None:
        self.address = address
        # Of the next connection; None lets gRPC resolve the address.
        self.target = target
        self._connector = connector
        self._open = partial(connector.open, address, module, **arguments)
        self._lock = threading.Lock()
        self._current = self._open(resolved=self.target)
        # Replaced connections with calls in flight.
        self._replaced: set[_Connection] = set()
        self._is_closed = False

    def reconnect(self) -> None:
        """Use a new connection from the next call on, which may lead to another server."""
        self._current.replace_at = time.monotonic()

    @property
    def must_reconnect(self) -> bool:
        """Whether the next call uses a new connection."""
        replace_at = self._current.replace_at
        return replace_at is not None and time.monotonic() >= replace_at and not self._is_closed

    def _discard(self, connection: _Connection) -> None:
        """Close a connection without calls. gRPC's destructor can deadlock if it has to do so."""
        raise NotImplementedError

    def _acquire(self) -> _Connection:
        with self._lock:
            old = self._current
            if self.must_reconnect:
                self._current = self._open(resolved=self.target)
                if old.calls_in_flight:
                    self._replaced.add(old)
                else:
                    self._discard(old)
            self._current.calls_in_flight += 1
            return self._current

    def _release(self, connection: _Connection) -> None:
        with self._lock:
            connection.calls_in_flight -= 1
            if not connection.calls_in_flight and connection in self._replaced:
                self._replaced.remove(connection)
                self._discard(connection)

    def _take_all(self) -> list[_Connection]:
        with self._lock:
            self._is_closed = True
            return [self._current, *self._replaced]

    def _on_response(self, connection: _Connection) -> None:
        connection.responded_at, connection.replace_at = time.monotonic(), None
        self._connector.on_response(self.address)

    def _on_error(self, connection: _Connection, error: Any) -> Exception:
        """Process the error of a call; return the exception for its caller."""
        self._connector.on_headers(error.initial_metadata())
        fault = self._fault_of(error, connection.security)
        if fault is None:
            # gRPC itself reports these statuses too.
            if error.code().name not in ("DEADLINE_EXCEEDED", "INTERNAL"):
                self._on_response(connection)
            return error  # type: ignore[no-any-return]
        failed = ConnectionFailed(error, fault, self._connector.peer)
        if connection.replace_at is None:
            connection.replace_at = time.monotonic() + REPLACE_AFTER_S
        # After the end of a working connection, the next call shows whether there is an outage.
        has_ended = fault is Fault.CONNECTION_LOST and connection.responded_at is not None
        # A connection from the last outage may still lead to the wrong server, although another
        # channel of the component works again. Its replacement shows whether there is a new outage.
        last_good_at = connection.responded_at or connection.opened_at
        is_outdated = self._connector.state(self.address).recovered_at > last_good_at
        if connection is self._current and not (has_ended or is_outdated or self._is_closed):
            self._connector.on_fault(self.address, fault, failed.cause)
        return failed

    def _fault_of(self, error: Any, security: Security) -> Fault | None:
        """Return the fault of the connection; None for an error of this call only."""
        reason = reason_of(error.trailing_metadata())
        if error.code().name in NO_RESPONSE:
            if reason is None:
                has_worked = self._connector.state(self.address).has_worked
                return fault_of(error.details() or "", security, has_worked=has_worked)
            return Fault.OTHER_INSTALLATION if reason == "OTHER_INSTALLATION" else None
        if reason == "UNSUPPORTED_REVISION":
            return None
        return self._connector.peer.rejections.get(error.code().name)


class Channel(_ReplacedChannel):
    """A channel for synchronous calls. Raises OSError if the TLS files are invalid."""

    def __init__(self, connector: Connector, address: str) -> None:
        super().__init__(connector, address, grpc)

    def unary_unary(
        self, path: str, request_serializer: Any, response_deserializer: Any, **_: Any
    ) -> Callable[..., Any]:
        """Return a method, like `grpc.Channel.unary_unary`. It may raise ConnectionFailed."""
        key = (path, request_serializer, response_deserializer)

        def call(request: Any, timeout: float | None = None, metadata: Metadata = ()) -> Any:
            connection = self._acquire()
            try:
                response, finished = connection.unary_method(key).with_call(
                    request, timeout=timeout, metadata=self._connector.metadata(metadata)
                )
            except grpc.RpcError as error:
                raise self._on_error(connection, error) from None
            finally:
                self._release(connection)
            if self._connector.needs_installation:
                self._connector.on_headers(finished.initial_metadata())
            self._on_response(connection)
            return response

        return call

    def stream(self, path: str, requests: Iterator[bytes], metadata: Metadata) -> Generator[bytes]:
        """Yield the responses of a stream, while a thread of gRPC sends the requests.

        Closing the generator cancels the stream. It may raise ConnectionFailed.
        """
        connection = self._acquire()
        call = None
        try:
            method = connection.channel.stream_stream(path, None, None)
            call = method(requests, metadata=self._connector.metadata(metadata))
            for data in call:
                if self._connector.needs_installation:
                    self._connector.on_headers(call.initial_metadata())
                self._on_response(connection)
                yield data
        except grpc.RpcError as error:
            raise self._on_error(connection, error) from None
        finally:
            if call is not None:
                call.cancel()
            self._release(connection)

    def close(self) -> None:
        """Disconnect, and cancel the calls in flight."""
        for connection in self._take_all():
            connection.channel.close()

    def _discard(self, connection: _Connection) -> None:
        connection.channel.close()


class AsyncChannel(_ReplacedChannel):
    """A channel for the running event loop. Raises OSError if the TLS files are invalid."""

    def __init__(
        self,
        connector: Connector,
        address: str,
        interceptors: Sequence[Any] = (),
        target: Target | None = None,
    ) -> None:
        super().__init__(connector, address, grpc.aio, target, interceptors=interceptors)
        self._closing: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def responded_at(self) -> float:
        """The time of the current connection's last response, in monotonic seconds; 0 if none."""
        return self._current.responded_at or 0.0

    def unary_unary(
        self, path: str, request_serializer: Any, response_deserializer: Any, **_: Any
    ) -> Callable[..., Awaitable[Any]]:
        """Return a method, like `grpc.aio.Channel.unary_unary`. It may raise ConnectionFailed."""
        key = (path, request_serializer, response_deserializer)

        async def call(request: Any, timeout: float | None = None, metadata: Metadata = ()) -> Any:
            connection = self._acquire()
            try:
                running = connection.unary_method(key)(
                    request, timeout=timeout, metadata=self._connector.metadata(metadata)
                )
                response = await running
                if self._connector.needs_installation:
                    self._connector.on_headers(await running.initial_metadata())
            except grpc.aio.AioRpcError as error:
                raise self._on_error(connection, error) from None
            finally:
                self._release(connection)
            self._on_response(connection)
            return response

        return call

    def open_stream(
        self,
        path: str,
        metadata: Metadata,
        *,
        is_optional: bool = False,
        timeout: float | None = None,
    ) -> Stream:
        """Open a stream of bytes in both directions.

        Args:
            path: the full name of the method.
            metadata: of the call.
            is_optional: the right server may return UNIMPLEMENTED too.
            timeout: seconds for the whole call; None for no limit.
        """
        connection = self._acquire()
        try:
            method = connection.channel.stream_stream(path, None, None)
            call = method(timeout=timeout, metadata=self._connector.metadata(metadata))
        except BaseException:
            self._release(connection)
            raise
        call.add_done_callback(lambda _: self._release(connection))

        async def read() -> Any:
            try:
                data = await call.read()
            except grpc.aio.AioRpcError as error:
                if is_optional and error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    raise
                raise self._on_error(connection, error) from None
            if self._connector.needs_installation:
                self._connector.on_headers(await call.initial_metadata())
            self._on_response(connection)
            return data

        return Stream(read, call.write, call.done_writing, call.cancel)

    async def probe(self, timeout_s: float) -> bool:
        """Send a health check, for servers that may not accept pings. Any response counts.

        Returns False if the connection is silent. New calls then use a new connection, and the
        calls in flight continue, because the server may only be busy.
        """
        connection = self._current
        responded_at = connection.responded_at
        if connection.replace_at is not None:
            return True
        try:
            await connection.unary_method((_HEALTH_CHECK, None, None))(b"", timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            is_silent = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            if (
                is_silent
                and connection is self._current
                and connection.responded_at == responded_at
            ):
                self.reconnect()
                self._connector.on_fault(self.address, Fault.SILENT, describe(Fault.SILENT, ""))
                return False
        return True

    async def process_events(self) -> None:
        """Return after the events that gRPC has queued: a known state change is queued last."""
        await self._current.channel.wait_for_state_change(grpc.ChannelConnectivity.SHUTDOWN)

    async def close(self, grace_s: float | None = None) -> None:
        """Disconnect, and cancel the calls that are still in flight after `grace_s`."""
        for connection in self._take_all():
            await connection.channel.close(grace_s)
        if self._closing:
            await asyncio.wait(self._closing)

    def _discard(self, connection: _Connection) -> None:
        closing = asyncio.ensure_future(connection.channel.close(None))
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)


class Stream(NamedTuple):
    """The methods of a stream of `grpc.aio`. `read` may raise ConnectionFailed."""

    read: Callable[[], Awaitable[Any]]
    write: Callable[[bytes], Awaitable[None]]
    done_writing: Callable[[], Awaitable[None]]
    cancel: Callable[[], bool]


# Opens a participant's CallStream within its own process, for the running event loop.
type OpenStream = Callable[[], Stream]
